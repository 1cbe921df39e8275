// Signs the user in and out, and keeps the token across a reload.
//
// Other applications below the same host name can read cookies and the storage of the tab, but not the state of our history entries. So the
// storage only has the token XOR random bytes, and those are in the history. Signing out deletes the first half, for all entries at once.

import { base, call } from "./api.js";
import { $ } from "./elements.js";
import { request, state } from "./state.js";

const STORAGE_KEY = `ticketlock ${base}`;
let pad = history.state?.pad;

/** Returns nothing if the browser allows no storage. The token then lasts until a reload. */
function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}

const xor = (bytes) => bytes.map((byte, index) => byte ^ pad[index]);

export function restoreToken() {
  const stored = withStorage((it) => JSON.parse(it.getItem(STORAGE_KEY)));
  // The history may be that of an earlier sign-in.
  if (pad && stored?.id === history.state.id)
    state.token = String.fromCharCode(...xor(stored.bytes));
}

/** Call this for each new entry of the history. */
export function keepToken() {
  if (state.token)
    history.replaceState(
      { pad, id: withStorage((it) => JSON.parse(it.getItem(STORAGE_KEY)).id) },
      "",
    );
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
    Object.assign(state, {
      server: await call("server", {}, undefined, token),
      token,
      signedOut: "",
    });
  } catch (error) {
    $("sign-in-problem").textContent = error.message;
    return;
  }
  pad = [...crypto.getRandomValues(new Uint8Array(token.length))];
  const bytes = xor([...token].map((letter) => letter.charCodeAt(0)));
  withStorage((it) =>
    it.setItem(STORAGE_KEY, JSON.stringify({ id: Math.random(), bytes })),
  );
  keepToken();
  $("sign-in").close();
  $("action-problem").textContent = "";
  request("load");
}

export function signOut(cause) {
  withStorage((it) => it.removeItem(STORAGE_KEY));
  Object.assign(state, {
    token: "",
    signedOut: cause,
    data: null,
    server: state.server && { ...state.server, identity: "", permissions: [] },
  });
  request("load");
}

$("account").addEventListener("click", () =>
  state.token ? signOut("") : openSignIn(),
);
$("sign-in").addEventListener("submit", signIn);
$("sign-in").addEventListener("close", () => {
  $("token").value = "";
});
