// Signs the user in and out, and keeps the token across a reload.
//
// Other applications on the same host can read cookies and `sessionStorage`, but not the state of our history entries.
// So the token is split in two: `sessionStorage` holds it XORed with a random pad, and `history.state` holds the pad.
// Signing out deletes the stored half, which invalidates the pad in all history entries at once.
//
// Tabs can also share the token over a `BroadcastChannel`. Any page of the same origin can listen to it, so under a
// path prefix the user must opt in. A shared token is stored with its pad, because hiding that would protect nothing,
// and opening a bookmark creates a history entry without state.

/* global BroadcastChannel */

import { base, call } from "./api.js";
import { $ } from "./elements.js";
import { readInvitation } from "./invitation.js";
import { visible } from "./names.js";
import { request, state } from "./state.js";
import { forgetVisits } from "./visits.js";

const STORAGE_KEY = `ticketlock ${base}`;
/** The random bytes with which the stored token is XORed. */
let pad;
/** True if the token may be shared with the user's other tabs. */
let isShared = false;
const otherTabs = openChannel();

/** Returns the channel to the other tabs of this page, or nothing if the browser allows none. */
function openChannel() {
  try {
    return new BroadcastChannel(STORAGE_KEY);
  } catch {
    return undefined;
  }
}

/** Answers a new tab that asks for the token, and follows another tab that signs in or out. */
function hearOtherTab({ data }) {
  if (data.asks && state.token && isShared) {
    otherTabs.postMessage({ token: state.token });
  } else if (typeof data.token === "string" && !state.token) {
    acceptToken(data.token, true);
  } else if (data.signsOut && state.token && isShared) {
    signOut("");
  }
}

/**
 * Calls `use` with `sessionStorage`. Returns undefined if the browser blocks storage, in which case the token only
 * lasts until a reload.
 */
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}

const xor = (bytes) => bytes.map((byte, index) => byte ^ pad[index]);

/** Returns the stored record, if any: the XORed token `bytes`, the random `id` of that sign-in, and its `sharedPad`. */
const storedToken = () =>
  withStorage((storage) => JSON.parse(storage.getItem(STORAGE_KEY)));

/** Restores the token after a reload if both of its halves are available. Otherwise, asks the other tabs for it. */
export function restoreToken() {
  const stored = storedToken();
  // Compare the IDs, because this history entry's pad may belong to an earlier sign-in.
  const isEntryCurrent = stored && stored.id === history.state?.id;
  pad = isEntryCurrent ? history.state.pad : stored?.sharedPad;
  if (pad) {
    state.token = String.fromCharCode(...xor(stored.bytes));
    isShared = Boolean(stored.sharedPad);
  } else {
    otherTabs?.postMessage({ asks: true });
  }
}

/** Saves the pad in the current history entry, so that a reload finds it. Call this for each new entry. */
export function keepToken() {
  if (!state.token) return;
  history.replaceState({ ...history.state, pad, id: storedToken()?.id }, "");
}

export function openSignIn() {
  $("sign-in-problem").textContent = "";
  if ($("sign-in").open) {
    $("token").focus();
  } else {
    $("sign-in").showModal();
  }
}

/** Shows the form in place of a view that needs a token. */
export function renderSignIn() {
  if (!$("sign-in").matches(":modal")) $("sign-in").open = state.needsToken;
}

/** Returns the `token` of what the user has pasted, and the summary of the `server`, if that accepts it. */
async function checkedToken(text) {
  const invitation = readInvitation(text);
  const token = invitation?.token ?? text.trim();
  if (!/^[ -~]+$/.test(token))
    throw new Error(
      "This is not a valid access token. Expected printable ASCII characters.",
    );
  try {
    return { token, server: await call("server", {}, { token }) };
  } catch (error) {
    if (invitation && error.status === 401)
      error.message += ` This invitation is for ${visible(invitation.endpoints.join(", "))}. If that address is this server, ask for a new invitation.`;
    throw error;
  }
}

async function signIn(event) {
  event.preventDefault();
  const text = $("token").value;
  const { token, server, error } = await checkedToken(text).catch((error) => ({
    error,
  }));
  // Ignore a late response if the user has changed the field, or has closed the dialog, which clears it.
  if ($("token").value !== text) return;
  if (error) {
    $("sign-in-problem").textContent = error.message;
    return;
  }
  state.server = server;
  acceptToken(token, $("share").checked);
  if (isShared) otherTabs?.postMessage({ token });
}

function acceptToken(token, mayShare) {
  state.token = token;
  state.signedOut = "";
  state.needsToken = false;
  isShared = mayShare;
  pad = [...crypto.getRandomValues(new Uint8Array(token.length))];
  const bytes = xor([...token].map((letter) => letter.charCodeAt(0)));
  withStorage((storage) =>
    storage.setItem(
      STORAGE_KEY,
      JSON.stringify({ id: Math.random(), bytes, sharedPad: isShared && pad }),
    ),
  );
  keepToken();
  $("sign-in").close();
  $("action-problem").textContent = "";
  request("load");
}

/**
 * Discards the token and the data loaded with it. `cause` is the message to show, and is empty if the user signed out.
 */
export function signOut(cause) {
  withStorage((storage) => storage.removeItem(STORAGE_KEY));
  state.token = "";
  state.signedOut = cause;
  state.data = null;
  state.info = null;
  forgetVisits();
  $("result").textContent = "";
  if (state.server) {
    state.server = { ...state.server, identity: "", permissions: [] };
  }
  request("load");
}

$("account").addEventListener("click", () => {
  if (state.token) {
    if (isShared) otherTabs?.postMessage({ signsOut: true });
    signOut("");
  } else {
    openSignIn();
  }
});
otherTabs?.addEventListener("message", hearOtherTab);
$("share").checked = base === location.origin;
$("share-risk").hidden = base === location.origin;
// Opening a bookmark of the current URL replaces the history entry without a `hashchange` event.
addEventListener("popstate", keepToken);
$("sign-in").addEventListener("submit", signIn);
$("token").addEventListener("input", () => {
  $("sign-in-problem").textContent = "";
});
$("sign-in").addEventListener("close", () => {
  $("token").value = "";
});
