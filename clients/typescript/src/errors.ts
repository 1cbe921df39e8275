// The client's error classes. `reason` is a machine-readable code; docs/reference/errors.md in the Ticketlock repository lists them.

import { inspect } from "node:util";

import {
  toRecord,
  type HolderMessage,
  type Refused,
  type SessionEvent,
} from "./api.js";
import { toHolder, type Holder } from "./info.js";
import { tokenRemedy } from "./remedies.js";

/** The gRPC status code names, indexed by code. */
const CODES = [
  "OK",
  "CANCELLED",
  "UNKNOWN",
  "INVALID_ARGUMENT",
  "DEADLINE_EXCEEDED",
  "NOT_FOUND",
  "ALREADY_EXISTS",
  "PERMISSION_DENIED",
  "RESOURCE_EXHAUSTED",
  "FAILED_PRECONDITION",
  "ABORTED",
  "OUT_OF_RANGE",
  "UNIMPLEMENTED",
  "INTERNAL",
  "UNAVAILABLE",
  "DATA_LOSS",
  "UNAUTHENTICATED",
];
const TRANSIENT_CODES = [
  "UNAVAILABLE",
  "DEADLINE_EXCEEDED",
  "INTERNAL",
  "CANCELLED",
];

/** Error messages truncate a key to this length, because an invalid key can be arbitrarily long. */
const KEY_LENGTH_MAX = 200;

/** Control characters, line separators and bidirectional controls, with which a holder's name or metadata could forge a log line. */
const CONTROLS = /[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;

/** The text for each reason code in an error message. All clients use the same words. */
const LOSS_CAUSES: Record<string, string> = {
  EXPIRED: "the lease expired",
  DISCONNECTED:
    "the server no longer has this lock, for example after a disconnect or data loss in its store",
  REVOKED: "revoked by an operator",
  MAX_HOLD: "its maximum hold time was reached",
  NOT_ACKED: "the grant was not acknowledged in time",
  STORE_CHANGED: "the server now uses a different store",
  UNLOCKED: "another process released it",
};
const REFUSAL_CAUSES: Record<string, string> = {
  WOULD_WAIT: "the lock is not free",
  WAIT_TIMEOUT: "the wait timed out",
  CANCELLED: "the request was cancelled",
  DEADLOCK: "waiting would cause a deadlock",
  REVOKED: "an operator cancelled the request",
  DISCONNECTED:
    "the request lost its queue position, for example after a disconnect",
  REPLACED: "superseded by another request",
  ALREADY_DONE: "a job with this ID has already succeeded",
};

/**
 * Errors caused by a server limit that may have room again later. This is not a field of the error, because a field would appear in
 * applications' logs and JSON.
 */
const fullLimits = new WeakSet<TicketlockError>();

/** Structured details that the server sent with an error. */
export interface ErrorDetails {
  metadata?: Record<string, string>;
  retryAfterMs?: number;
}

/** The base class of Ticketlock errors. `reason` is a machine-readable code, such as `WAIT_TIMEOUT`. */
export class TicketlockError extends Error {
  /**
   * Additional details, which depend on `reason`. For example:
   *
   * - `WRONG_PARTITION`: `partition` and `endpoints` identify the servers that own the key.
   * - `REPLACED`: `winner` is the owner name of the request that superseded yours.
   * - `ALREADY_DONE`: `winner` is the owner name of the job that already succeeded.
   *
   * `winner` is present only if this client has permission to see it.
   */
  readonly metadata: Readonly<Record<string, string>>;
  /** How long to wait before retrying, if the server specified a delay. */
  readonly retryAfterMs: number | undefined;

  constructor(
    readonly reason: string,
    message: string,
    { metadata = {}, retryAfterMs }: ErrorDetails = {},
  ) {
    super(message ? `${reason}: ${message}` : reason);
    this.name = new.target.name;
    this.metadata = metadata;
    this.retryAfterMs = retryAfterMs;
  }
}

/** No server accepted the request before the timeout. */
export class Unavailable extends TicketlockError {}

/** The lock could not be acquired, for example because another client holds it. */
export class NotAcquired extends TicketlockError {
  /**
   * For `WAIT_TIMEOUT` and `WOULD_WAIT`: the holder that the message names, if any. Its owner and metadata are empty if this client lacks
   * permission to inspect the key.
   *
   * The property is not enumerable, which keeps it out of logs: the metadata can contain a command line.
   */
  declare readonly holder?: Holder;
}

/** A job with the same key and `once` ID has already succeeded, so this one is skipped. */
export class AlreadyDone extends NotAcquired {}

/** The lock was lost before it was released, for example because its lease expired. Another client may now hold it. */
export class LockLost extends TicketlockError {}

/**
 * The callback of `run`, `runMany` or `lead` started, but may not have completed.
 *
 * `cause` is the callback's error if it threw, and the `LockLost` error otherwise. `reason` is one of:
 *
 * - the reason why the lock was lost;
 * - `CANCELLED` or `CLOSED`, if the callback threw after it was cancelled;
 * - the reason of a Ticketlock error that the callback threw.
 */
export class WorkInterrupted extends TicketlockError {
  readonly cause: unknown;

  constructor(
    reason: string,
    message: string,
    details: ErrorDetails & { cause?: unknown } = {},
  ) {
    super(reason, message, details);
    this.cause = details.cause;
  }
}

/**
 * Your callback succeeded, but the server may not have recorded that, so the same job may run again. `value` has the callback's result.
 *
 * Thrown when no server acknowledges the success of a lock acquired with `once`, `sequence` or `recordRun`.
 */
export class WorkUnconfirmed extends TicketlockError {
  readonly cause: unknown;
  /** The callback's return value. */
  readonly value: unknown;

  constructor(
    reason: string,
    message: string,
    details: ErrorDetails & { cause?: unknown; value?: unknown } = {},
  ) {
    super(reason, message, details);
    this.cause = details.cause;
    this.value = details.value;
  }
}

identify(TicketlockError, "TicketlockError");
identify(Unavailable, "Unavailable");
identify(NotAcquired, "NotAcquired");
identify(AlreadyDone, "AlreadyDone");
identify(LockLost, "LockLost");
identify(WorkInterrupted, "WorkInterrupted");
identify(WorkUnconfirmed, "WorkUnconfirmed");

/**
 * Makes `instanceof` and `name` work with bundlers, which rename classes and can load the package several times. All copies of a class tag
 * their errors with the same global symbol.
 */
function identify(kind: typeof TicketlockError, name: string): void {
  const mark = Symbol.for(`ticketlock.${name}`);
  function hasInstance(this: unknown, value: unknown): boolean {
    // An application's subclasses inherit this function but have no symbol of their own, so use the default check for them.
    if (this !== kind) {
      return Function.prototype[Symbol.hasInstance].call(this, value);
    }
    return typeof value === "object" && value !== null && mark in value;
  }
  Object.defineProperty(kind, "name", { value: name });
  Object.defineProperty(kind, Symbol.hasInstance, { value: hasInstance });
  Object.defineProperty(kind.prototype, mark, { value: true });
}

/** Describes any thrown value, for use in another error's message. Omits the reason prefix. */
export function messageOf(error: unknown): string {
  if (error instanceof TicketlockError) {
    return error.message.replace(`${error.reason}: `, "");
  }
  return error instanceof Error ? error.message : inspect(error, { depth: -1 });
}

export function messageWithKey(error: TicketlockError, key: string): string {
  return `${messageOf(error)} (for key "${key.slice(0, KEY_LENGTH_MAX)}")`;
}

export function closed(): TicketlockError {
  return new TicketlockError("CLOSED", "the client is closed");
}

/** Converts a gRPC status to an error. Returns `Unavailable` if the same request may succeed later or on another server. */
export function fromStatus({
  code = 2,
  reason,
  message = "",
  metadata,
  retryAfter,
}: NonNullable<SessionEvent["error"]>): TicketlockError {
  const name = CODES[code] ?? "UNKNOWN";
  // A status without a reason comes from a proxy or the network, whatever its code.
  const kind =
    !reason || TRANSIENT_CODES.includes(name) ? Unavailable : TicketlockError;
  const remedy = tokenRemedy(reason, message);
  const error = new kind(
    reason || name,
    remedy ? `${message}; ${remedy}` : message,
    {
      metadata: toRecord(metadata),
      retryAfterMs: retryAfter,
    },
  );
  if (name === "RESOURCE_EXHAUSTED" && reason !== "MESSAGE_TOO_LARGE") {
    fullLimits.add(error);
  }
  return error;
}

/** Returns true if retrying the same call may succeed. */
export function isTemporary(error: TicketlockError): boolean {
  return error instanceof Unavailable || error.retryAfterMs !== undefined;
}

/** Returns true if a new lock request may succeed after the previous one ended with this error. */
export function isRetryable(error: unknown): boolean {
  if (error instanceof NotAcquired) {
    return !isSkip(error);
  }
  if (error instanceof TicketlockError) {
    return (
      error instanceof LockLost || isTemporary(error) || fullLimits.has(error)
    );
  }
  return false;
}

/** Returns true if the job was skipped because another run made it unnecessary. */
export function isSkip({ reason }: NotAcquired): boolean {
  return reason === "ALREADY_DONE" || reason === "REPLACED";
}

/** Returns the message for a lost lock. `cause` replaces the reason's usual text. */
export function lossText(key: string, reason: string, cause?: string): string {
  const detail = cause ?? LOSS_CAUSES[reason];
  return `lock ${key} was lost${detail ? `: ${detail}` : ""}`;
}

/** Returns the message for a request that did not get its lock. */
export function refusalText(key: string, reason: string): string {
  const cause = REFUSAL_CAUSES[reason];
  return `lock ${key} was not acquired${cause ? `: ${cause}` : ""}`;
}

/**
 * Returns the error for a rejected lock request. The message says who is blocking the key, if the server reported that.
 * `queuedBehind` is the holder in the request's last queue update.
 */
export function notAcquired(
  key: string,
  { reason = "UNSPECIFIED", obstacle, freeze, winner }: Refused,
  queuedBehind?: HolderMessage,
): NotAcquired {
  const owner = winner?.owner;
  const details = owner ? { metadata: { winner: owner } } : {};

  if (reason === "ALREADY_DONE") {
    return new AlreadyDone(reason, refusalText(key, reason), details);
  }
  if (reason === "NOT_HELD") {
    return new NotAcquired("DISCONNECTED", refusalText(key, "DISCONNECTED"));
  }
  let text = refusalText(key, reason);
  let holder: Holder | undefined;
  if (freeze) {
    const until = new Date(freeze.until ?? 0)
      .toISOString()
      .replace(".000Z", "Z");
    text += `: frozen until ${until} by ${freeze.by}: ${freeze.reason ?? ""}`;
  } else if (obstacle?.holder) {
    holder = toHolder(obstacle.holder);
    text += `: ${describeHolder(holder)}`;
  } else if (obstacle?.operator) {
    text += `: ${obstacle.operator.by}: ${obstacle.operator.message ?? ""}`;
  } else if (queuedBehind && reason === "WAIT_TIMEOUT") {
    holder = toHolder(queuedBehind);
    text += `: ${describeHolder(holder)} when the request was queued or last updated`;
  }
  const error = new NotAcquired(reason, text, details);
  return Object.defineProperty(error, "holder", { value: holder });
}

/** Describes a holder in an error message. Omits the `command` entry of its metadata, because a command line can contain secrets. */
function describeHolder({
  owner,
  heldMs,
  fencingToken,
  metadata,
}: Holder): string {
  const time =
    heldMs < 1000
      ? `${Math.floor(heldMs)}ms`
      : `${(heldMs / 1000).toFixed(1)}s`;
  let text = `held by ${owner || "another client"} for ${time} with fencing token ${fencingToken}`;
  const names = Object.keys(metadata).filter((name) => name !== "command");
  if (names.length > 0) {
    const entries = names.sort().map((name) => `${name}=${metadata[name]}`);
    text += ` (${entries.join(", ")})`;
  }
  return text.replace(
    CONTROLS,
    (control) => `\\u${control.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

export function invalidTtl(ttlMs: number | undefined): TicketlockError {
  return new TicketlockError(
    "INVALID_TTL",
    `ttlMs: ${ttlMs} is out of range; by default, the server allows 100 ms to 24 h`,
  );
}

export function noResponse(details = ""): Unavailable {
  const text = "the server is not responding";
  return new Unavailable(
    "DEADLINE_EXCEEDED",
    details ? `${text} (${details})` : text,
  );
}
