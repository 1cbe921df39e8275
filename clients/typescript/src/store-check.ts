// Detects servers that a session must not use: those that are too old, and independent servers in one endpoint list, which would each grant
// the same lock. A server with a file or memory store cannot have standbys, so every other endpoint must be another address of that server.

import type { OutgoingHttpHeaders } from "node:http2";

import { GET_SERVER_INFO, type SessionResponse } from "./api.js";
import { sleep } from "./clock.js";
import { TicketlockError } from "./errors.js";
import type { Servers } from "./servers.js";
import { hostAndPort } from "./settings.js";

/**
 * The other endpoints have 400 ms to report their store ID, so a hung endpoint delays the first connection that long. Counting steps keeps
 * a blocked event loop from using up this time.
 */
const STEP_MS = 50;
const STEP_COUNT = 8;

export type Welcome = NonNullable<SessionResponse["welcome"]>;

/** Returns the endpoints to ask before a session may see this `Welcome` from `current`. There are none after the first connection. */
export function endpointsToCheck(
  servers: Servers,
  current: URL,
  { store }: Welcome,
): string[] {
  if (servers.hasConnected || (store !== "file" && store !== "memory")) {
    return [];
  }
  return servers.endpoints.filter(
    (url) => addressOf(new URL(url)) !== addressOf(current),
  );
}

/** Returns an error if one of the `others` reports a different store ID than `current`. Ignores endpoints that fail or respond too late. */
export async function compareStores(
  servers: Servers,
  current: URL,
  { storeId }: Welcome,
  others: string[],
  headers: OutgoingHttpHeaders,
): Promise<TicketlockError | undefined> {
  const transports = others.map((url) => servers.connect(url));
  const done = new AbortController();
  let conflict: TicketlockError | undefined;
  const answers = transports.map(async (transport) => {
    const info = await transport.call(GET_SERVER_INFO, headers, {});
    if (storeId && info.storeId?.equals(storeId) === false) {
      conflict ??= differentStores(current, transport.endpoint);
      done.abort();
    }
  });
  void Promise.allSettled(answers).then(() => done.abort());

  for (let step = 0; step < STEP_COUNT; step++) {
    await sleep(STEP_MS, done.signal);
  }
  transports.forEach((transport) => transport.close());
  return conflict;
}

export function serverTooOld(endpoint: URL): TicketlockError {
  return new TicketlockError(
    "SERVER_TOO_OLD",
    `the server at ${addressOf(endpoint)} is too old for this client; upgrade the server to 0.12.0 or later`,
  );
}

function differentStores(first: URL, second: URL): TicketlockError {
  return new TicketlockError(
    "DIFFERENT_STORES",
    `the servers at ${addressOf(first)} and ${addressOf(second)} use different stores, so both could grant the same lock; configure ` +
      "only one of these endpoints, or give the servers a shared PostgreSQL or etcd store",
  );
}

/** Returns `HOST:PORT`, which is the same for all spellings of a URL. */
function addressOf(url: URL): string {
  return `${url.hostname}:${hostAndPort(url).port}`;
}
