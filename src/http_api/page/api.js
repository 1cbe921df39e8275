// Calls the HTTP API of the server.

import { state } from "./state.js";
import { visible } from "./text.js";

const TIMEOUT_MS = 5000;
// A proxy can serve this page below a prefix, with or without a slash at its end.
export const base = location.origin + location.pathname.replace(/\/+$/, "");

/** The header for the token, as soon as it is known. */
let tokenHeader;

/** Returns the header for the token. A proxy with Basic authentication needs the usual one for its own password. */
async function findTokenHeader() {
  if (tokenHeader) return tokenHeader;
  // Without credentials, the browser returns the challenge of a proxy instead of asking the user.
  const options = {
    credentials: "omit",
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  };
  const response = await fetch(`${base}/v1/server`, options).catch(() => null);
  if (/^basic\b/i.test(response?.headers.get("www-authenticate"))) {
    tokenHeader = "ticketlock-authorization";
  } else if (response?.ok) {
    tokenHeader = "authorization";
  }
  return tokenHeader ?? "authorization";
}

/**
 * Returns the response for a path below `/v1`. With a `body`, the request is a POST. Empty parameters of `query` are left out. An error has
 * a message for people, and a `status` if the server itself has answered.
 */
export async function call(path, query, { body, token = state.token } = {}) {
  const headers = token ? { [await findTokenHeader()]: `Bearer ${token}` } : {};
  const options = {
    headers,
    method: body ? "POST" : "GET",
    body: JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  };
  const parameters = new URLSearchParams(
    Object.entries(query).filter(([, value]) => value),
  );
  const url = `${base}/v1/${path}?${parameters}`;
  const response = await fetch(url, options).catch(() => null);
  if (!response) throw new Error("The server is not responding.");
  const answer = await response.json().catch(() => null);
  if (response.ok && answer) return answer;
  if (!answer?.detail)
    throw new Error(
      `Received an unexpected response (HTTP ${response.status}), possibly from a proxy.`,
    );
  const error = new Error(
    `The server returned an error: ${visible(answer.detail)}.`,
  );
  error.status = response.status;
  throw error;
}

/** As `call`, for a list. It has those keys with the prefix that the user may inspect. */
export const listPermitted = (path, query) =>
  call(path, { ...query, only_permitted: true });
