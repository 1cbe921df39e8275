// Acquires the lock with the TypeScript client, and decides whether a rejection skips or fails the job.

import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";

import {
  AlreadyDone,
  Client,
  TicketlockError,
  Unavailable,
  type Holder,
  type Lock,
  type LockOptions,
  type WaitDetails,
} from "../../../clients/typescript/src/index.js";
import { describeVersion } from "./checkout.js";
import { followIdTokens } from "./id-token.js";
import { input, invalid, type Inputs } from "./inputs.js";
import type { Order, Report } from "./messages.js";

const { GITHUB_SERVER_URL, GITHUB_REPOSITORY, GITHUB_RUN_ID } = process.env;
/** The owner prefix that all jobs in this workflow run share. */
const RUN = `github/${GITHUB_REPOSITORY}/${GITHUB_RUN_ID}/`;
const RUN_URL = `${GITHUB_SERVER_URL}/${GITHUB_REPOSITORY}/actions/runs/${GITHUB_RUN_ID}`;
const LEASE_POLL_MS = 250;

/** Maps a server error reason to the action input that causes it. */
const INPUTS_BY_REASON: Record<string, string> = {
  UNAUTHENTICATED: "token",
  PERMISSION_DENIED: "token",
  INVALID_KEY: "key",
  INVALID_JOB: "once",
  INVALID_TTL: "ttl",
  INVALID_WAIT_TIMEOUT: "wait",
  INVALID_PERMITS: "pool-member",
};

export async function newClient({ inputs, folder }: Order): Promise<Client> {
  let ca: string | undefined;
  if (inputs.ca) {
    // Pass the CA as a file. Unlike the client's `tls` option, that keeps the environment variables for a client
    // certificate in effect.
    ca = join(folder, "ca.pem");
    writeFileSync(ca, inputs.ca);
  }
  // Add a random suffix, because all jobs in a matrix have the same name.
  const job = `${process.env.GITHUB_JOB}-${randomBytes(3).toString("hex")}`;
  const tokenFunction = inputs.audience
    ? await followIdTokens(inputs.audience)
    : undefined;
  return new Client(inputs.endpoint, {
    owner: RUN + job,
    token: inputs.token,
    tokenFunction,
    ca,
    followPartitions: true,
  });
}

/** A lock while the job holds it. */
export interface Held {
  lock: Lock;
  /** Aborted when the lock is lost. If the client can foresee that, it does so one margin earlier. */
  lost: AbortSignal;
  /** Returns the time from `performance.now` at which the next holder can start, as last known before `lost`. */
  leaseEnd: () => number;
}

/** Acquires the lock, and holds it until `work` has finished. `signal` cancels the request. */
export function runLocked(
  client: Client,
  inputs: Inputs,
  signal: AbortSignal,
  show: (text: string) => void,
  work: (held: Held) => Promise<void>,
): Promise<void> {
  const { key, sequence } = inputs;
  const number =
    sequence === undefined ? "" : ` with sequence number ${sequence}`;
  show(`requesting ${key}${number} as ${client.owner}`);
  // Chain the holder lookups, so that lines are printed in the order of the events.
  let shown = Promise.resolve();
  let revokedAt = Infinity;
  const options: LockOptions = {
    signal,
    sequence,
    once: inputs.once,
    waitTimeoutMs: inputs.waitMs,
    ttlMs: inputs.ttlMs,
    permits: inputs.takesMember ? 1 : undefined,
    recordRun: true,
    metadata: { url: RUN_URL, ...describeVersion() },
    onQueued(ahead) {
      shown = shown.then(async () => {
        const holders = await describeHolders(client, key);
        show(`waiting for ${key} at position ${ahead + 1}${holders}`);
      });
    },
    onWaitDetails(details) {
      describeDetails(key, details).forEach(show);
    },
    onReleaseRequested({ withinMs }) {
      revokedAt = Math.min(revokedAt, performance.now() + withinMs);
    },
  };

  return client.run(key, options, (lock, lost) => {
    // Sample the lease, because `validForMs` is 0 once the lock has been given up.
    let validUntil = performance.now() + lock.validForMs;
    setInterval(() => {
      if (lock.isHeld) {
        validUntil = performance.now() + lock.validForMs;
      }
    }, LEASE_POLL_MS);
    const leaseEnd = () => Math.min(validUntil, revokedAt);
    return work({ lock, lost, leaseEnd });
  });
}

/** Returns the report for a request that has ended without a lock. */
export function toRefusal(error: Error): Report {
  if (error instanceof AlreadyDone) {
    return { kind: "skipped", text: error.message };
  }
  if (!(error instanceof TicketlockError)) {
    return { kind: "failed", text: error.message };
  }
  if (error.reason === "REPLACED") {
    // Skip only if the winner is from another workflow run: a job in this run is not a newer version. Use `includes`,
    // because the server may prefix the winner's owner with its identity.
    if (!error.metadata.winner?.includes(RUN)) {
      return { kind: "skipped", text: error.message };
    }
    const problem = `this job was superseded by another job in the same workflow run; give each job in a matrix its own key (${error.message})`;
    return { kind: "failed", text: invalid("key", problem).message };
  }
  if (error instanceof Unavailable) {
    const text = `no server is available; check that the server is running, and check the \`invitation\` input, or \`endpoint\` and \`ca\` (${error.message})`;
    return { kind: "failed", text };
  }
  let name = INPUTS_BY_REASON[error.reason];
  if (name === "token" && !input("token")) {
    name = ["invitation", "audience"].find(input) ?? name;
  }
  const named = name ? invalid(name, error.message) : error;
  return { kind: "failed", text: named.message };
}

async function describeHolders(client: Client, key: string): Promise<string> {
  let holders: Holder[];
  try {
    ({ holders } = await client.get(key));
  } catch (error) {
    // Not fatal: waiting for a lock does not require the `inspect` permission.
    return `; failed to look up the holder (${(error as Error).message})`;
  }
  const names = holders.map(({ owner, metadata }) =>
    metadata.url ? `${owner} (${metadata.url})` : owner,
  );
  return names.length > 0 ? `; held by ${names.join(", ")}` : "";
}

function describeDetails(
  key: string,
  { freeze, promotion }: WaitDetails,
): string[] {
  const lines = [];
  if (freeze) {
    const until = freeze.until.toISOString();
    lines.push(
      `${key} is frozen until ${until} by ${freeze.by}: ${freeze.reason}`,
    );
  }
  if (promotion) {
    const owner = promotion.owner || "a request";
    lines.push(`${promotion.by} promoted ${owner}: ${promotion.reason}`);
  }
  return lines;
}
