// Calls the HTTP API of the server.

import { visible } from "./names.js";
import { state } from "./state.js";

const TIMEOUT_MS = 5000;
// A proxy can serve this page under a path prefix, with or without a trailing slash.
export const base = location.origin + location.pathname.replace(/\/+$/, "");

/** The cached result of `findTokenHeader`. */
let tokenHeader;

/**
 * Returns the name of the header in which to send the token. Behind a proxy with Basic authentication, `authorization`
 * is needed for the proxy's own password.
 */
async function findTokenHeader() {
  if (tokenHeader) return tokenHeader;
  // With credentials omitted, the browser returns a proxy's challenge to us instead of prompting the user.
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
 * Calls a path under `/v1` and returns the parsed response. With a `body`, the request is a POST. Empty `query`
 * parameters are omitted. Errors have a user-facing message, and a `status` and `reason` if the server itself
 * answered.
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
  error.reason = answer.title;
  throw error;
}

/** Like `call`, for a list that should contain only the keys that the user may inspect. */
export const listPermitted = (path, query) =>
  call(path, { ...query, only_permitted: true });
