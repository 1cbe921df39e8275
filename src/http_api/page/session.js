// Signs the user in and out, and keeps the token across a reload.
//
// Other applications below the same host name can read cookies and the storage of the tab, but not the state of our history entries. So the
// storage only has the token XOR random bytes, and those are in the history. Signing out deletes the first half, for all entries at once.

import { base, call } from "./api.js";
import { $ } from "./elements.js";
import { request, state } from "./state.js";

const STORAGE_KEY = `ticketlock ${base}`;
/** The random bytes that hide the stored token. */
let pad = history.state?.pad;

/** Calls `use` with the storage of the tab. Returns nothing if the browser allows no storage. The token then lasts until a reload. */
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}

const xor = (bytes) => bytes.map((byte, index) => byte ^ pad[index]);

/** Returns the hidden `bytes` of the token and the `id` of their sign-in, if they are stored. */
const storedToken = () =>
  withStorage((storage) => JSON.parse(storage.getItem(STORAGE_KEY)));

/** Signs the user in again after a reload, if the storage and the history have the two halves of a token. */
export function restoreToken() {
  const stored = storedToken();
  // The history may be that of an earlier sign-in.
  if (pad && stored?.id === history.state.id)
    state.token = String.fromCharCode(...xor(stored.bytes));
}

/** Puts the random bytes into the current entry of the history, so that a reload finds them. Call this for each new entry. */
export function keepToken() {
  if (!state.token) return;
  history.replaceState({ pad, id: storedToken()?.id }, "");
}

export function openSignIn() {
  $("sign-in-problem").textContent = "";
  $("sign-in").showModal();
}

async function signIn(event) {
  event.preventDefault();
  const token = $("token").value.trim();
  try {
    if (!/^[ -~]+$/.test(token))
      throw new Error(
        "This is not a token: it contains other characters than ASCII.",
      );
    state.server = await call("server", {}, { token });
    state.token = token;
    state.signedOut = "";
  } catch (error) {
    $("sign-in-problem").textContent = error.message;
    return;
  }
  pad = [...crypto.getRandomValues(new Uint8Array(token.length))];
  const bytes = xor([...token].map((letter) => letter.charCodeAt(0)));
  withStorage((storage) =>
    storage.setItem(STORAGE_KEY, JSON.stringify({ id: Math.random(), bytes })),
  );
  keepToken();
  $("sign-in").close();
  $("action-problem").textContent = "";
  request("load");
}

/** Forgets the token and all that it has shown. `cause` is the message for the user, and is empty if the user has asked for this. */
export function signOut(cause) {
  withStorage((storage) => storage.removeItem(STORAGE_KEY));
  state.token = "";
  state.signedOut = cause;
  state.data = null;
  if (state.server) {
    state.server = { ...state.server, identity: "", permissions: [] };
  }
  request("load");
}

$("account").addEventListener("click", () => {
  if (state.token) {
    signOut("");
  } else {
    openSignIn();
  }
});
$("sign-in").addEventListener("submit", signIn);
$("sign-in").addEventListener("close", () => {
  $("token").value = "";
});
