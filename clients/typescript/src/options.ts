// Lock options, and runtime validation of all arguments, since plain JavaScript callers can pass anything.

import { inspect, types } from "node:util";

import type { LockRequest, Outcome } from "./api.js";
import type { ReleaseRequest, Request } from "./ticket.js";
import { TicketlockError } from "./errors.js";
import type { WaitDetails } from "./info.js";
import { LOCK_OPTIONS, UNLOCK_OPTIONS } from "./option-names.js";

/** The longest duration that Protocol Buffers allow: 10,000 years. */
const DURATION_MAX_MS = 315_576_000_000_000;
/** An upper bound on the encoded size of a call, excluding its key and metadata. */
const CALL_BYTES = 128;
/** An upper bound on the encoded size of the job options, excluding the job ID. */
const JOB_BYTES = 20;
/** An upper bound on the encoded size of a metadata entry, excluding its key and value. */
const ENTRY_BYTES = 12;
/** Strings that people use to mean "no", but that are truthy in JavaScript. */
const NEGATIVE_TEXT = /^\s*(0|f|false|n|no|none|null|off|undefined)\s*$/i;
/** The strings that count as true in a flag. */
const POSITIVE_TEXT = /^\s*(1|on|t|true|y|yes)\s*$/i;
/** A job ID that a shell, a template engine or `strftime` should have expanded. Before a hexadecimal digit, `%F` is percent-encoding. */
const TEMPLATE =
  /\$\(date|\$\{.*\}|\{\{.*\}\}|%Y|%F(?![0-9A-Fa-f])|^\{[A-Za-z_]\w*\}$/;

export interface LockOptions {
  /**
   * How long to wait in the queue before the call throws `NotAcquired`. With 0, the request never waits. Default: no limit (`Infinity`).
   */
  waitTimeoutMs?: number;
  /** The lease duration. If this process crashes or becomes unreachable, the lock expires within this time. Default: 30 s. */
  ttlMs?: number;
  /** Key-value pairs visible to anyone who can inspect the lock. */
  metadata?: Record<string, string>;
  /** Abort this signal to stop waiting for the lock. If the callback of `run` has already started, its own signal is aborted too. */
  signal?: AbortSignal;
  /** Reports progress while you wait. Called with the number of requests ahead of yours when it joins the queue, and as the queue moves. */
  onQueued?: (ahead: number) => void;
  /**
   * Tells you how an operator has affected your wait, for example so that you can log the cause of a delay. Called when:
   *
   * - a freeze (an operator's temporary block on new grants) holds up your request;
   * - the freeze ends while your request is still waiting;
   * - an operator moves a request to the front of the queue.
   */
  onWaitDetails?: (details: WaitDetails) => void;
  /** Whether to renew the lease automatically. If false, the lock expires with its lease unless you call `extend`. Default: true. */
  autoRenew?: boolean;
  /** Requests a shared (read) lock, which other shared requests can hold at the same time. */
  shared?: boolean;
  /**
   * Makes the key a semaphore with this many permits. All current holders and waiters must use the same capacity, so changing it in a
   * rolling deploy makes requests fail with `CAPACITY_MISMATCH`.
   */
  capacity?: number;
  /**
   * The number of semaphore permits to acquire. Default: 1.
   *
   * Also set `capacity`, unless the key is a pool: a list of named resources defined on the server, such as staging environments. In a
   * pool, each permit reserves one resource, whose name you get in `Lock.members`.
   */
  permits?: number;
  /** Keeps other requests blocked for at least this long after the grant, even if the lock is released earlier. */
  minHoldMs?: number;
  /** Limits how long the lock can be held. After this time it is lost, regardless of renewals. `run` aborts its signal one margin earlier. */
  maxHoldMs?: number;
  /** Keeps other requests blocked for this long after the lock is lost, which gives the former holder time to stop. */
  lockDelayMs?: number;
  /**
   * Drops this request from the queue when a newer one arrives for the same key. Use it when only the latest request matters, as with
   * deployments. Both requests must set this option. The dropped request throws `NotAcquired` with reason `REPLACED`.
   */
  newest?: boolean;
  /**
   * An ID that prevents a job from running again after it has succeeded, such as the date for a daily job. If a holder of this key has
   * already reported success with the same ID, the call throws `AlreadyDone` instead of acquiring the lock.
   */
  once?: string;
  /**
   * A version number, such as a build number, that keeps an older deployment from overwriting a newer one.
   *
   * The call throws `NotAcquired` if a request for this key with a higher number is waiting, holds the lock or has reported success. A
   * higher-numbered request that failed does not count. Setting this option also enables `newest`.
   */
  sequence?: number;
  /**
   * Makes the server record in the key's history whether your code succeeded or failed under this lock. Always on if you set `once` or
   * `sequence`.
   */
  recordRun?: boolean;
  /**
   * Tells you that others are waiting for the lock you hold, so that you can release it early. Called with the number of waiters when they
   * start waiting, and then at most once a second. Setting it keeps the Node.js event loop alive while you hold the lock.
   */
  onContended?: (waiters: number) => void;
  /** Called when an operator asks the holder to release the lock (`ticketlock revoke`). Setting it keeps the Node.js event loop alive. */
  onReleaseRequested?: (request: ReleaseRequest) => void;
}

export interface WithLockOptions extends LockOptions {
  /**
   * Lets nested calls lock the same key without deadlocking. If an enclosing `run` or `withLock` call on this client already holds the key,
   * your callback runs immediately under that lock.
   */
  reentrant?: boolean;
}

/** Options for `lead`. There is no `waitTimeoutMs`, because a candidate for leadership waits indefinitely. */
export type LeadOptions = Omit<WithLockOptions, "waitTimeoutMs">;

/** The outcome to report to the next holder when you unlock. */
export interface UnlockOptions {
  /**
   * Whether your critical section succeeded, as reported to the next holder. Default: true.
   *
   * If you acquired the lock with `once`, `sequence` or `recordRun`, `unlock` and `release` do not apply this default. They report neither
   * success nor failure unless you set this option. `Client.unlockToken` requires it for `once` and `sequence`.
   */
  success?: boolean;
  note?: string;
}

/** With `try`, a request never waits, regardless of its options. */
export type WaitMode = "wait" | "try";

/** Validates lock options and converts them to a request. Throws on the first invalid option. */
export function toRequest(
  key: string,
  options: WithLockOptions,
  now: number,
  waitMode: WaitMode,
): Request {
  if (options instanceof AbortSignal) {
    throw new TypeError(
      "options: expected an object, got an AbortSignal; pass { signal }",
    );
  }
  LOCK_OPTIONS.check(options);
  const permits = toCount("permits", options.permits);
  const capacity = toCount("capacity", options.capacity);
  const isShared = toFlag("shared", options.shared);
  const hasPermits = permits !== undefined || capacity !== undefined;
  if (isShared && hasPermits) {
    throw new TypeError(
      "shared cannot be combined with permits or capacity; remove either shared or the semaphore options",
    );
  }
  const once = toOnce(options.once);
  const sequence = toSequence(options.sequence);
  const recordRun = toFlag("recordRun", options.recordRun);
  // The option, if any, that makes the grant conditional on earlier runs of the job.
  let condition: "once" | "sequence" | undefined;
  if (once !== undefined) {
    condition = "once";
  } else if (sequence !== undefined) {
    condition = "sequence";
  }
  if (condition && (isShared || hasPermits)) {
    throw new TypeError(
      `${condition}: requires an exclusive lock; remove \`shared\`, \`permits\` and \`capacity\``,
    );
  }
  if ((condition || recordRun) && options.reentrant) {
    throw new TypeError(
      `${condition ?? "recordRun"}: has no effect because the client handles a reentrant acquisition locally; remove \`reentrant\``,
    );
  }
  const { signal, onQueued, onWaitDetails, onContended } = options;
  if (signal && typeof signal.addEventListener !== "function") {
    throw wrongType(
      "signal",
      signal,
      "an AbortSignal, such as `controller.signal`",
    );
  }
  checkCallback("onQueued", onQueued);
  checkCallback("onWaitDetails", onWaitDetails);
  checkCallback("onContended", onContended);
  checkCallback("onReleaseRequested", options.onReleaseRequested);
  const waitMs = toWaitMs(options.waitTimeoutMs);
  const metadata = toEntries(options.metadata);
  const queueUpdates = Boolean(onQueued || onWaitDetails);
  let mode: LockRequest["mode"];
  if (hasPermits) {
    mode = "PERMITS";
  } else if (isShared) {
    mode = "SHARED";
  }
  const message: LockRequest = {
    key,
    requestId: undefined,
    attach: undefined,
    mode,
    permits: hasPermits ? (permits ?? 1) : undefined,
    capacity,
    ttl: toDuration("ttlMs", options.ttlMs, "INVALID_TTL") ?? 30_000,
    waitTimeout: undefined,
    onDisconnect: "GRACE",
    lockDelay: toDuration(
      "lockDelayMs",
      withoutNaN(options.lockDelayMs),
      "INVALID_LOCK_DELAY",
    ),
    maxHold: toLimit("maxHoldMs", options.maxHoldMs, "INVALID_MAX_HOLD"),
    metadata,
    events:
      queueUpdates || onContended
        ? { queueUpdates, contended: Boolean(onContended) }
        : undefined,
    minHold: toDuration(
      "minHoldMs",
      withoutNaN(options.minHoldMs),
      "INVALID_MIN_HOLD",
    ),
    newest:
      toFlag("newest", options.newest) || sequence !== undefined || undefined,
    clientRenews: true,
    reportsDetach: true,
    once,
    sequence,
    recordRun,
    enclosing: undefined,
    queuesAgain: undefined,
    ifGranted: undefined,
  };
  let bytes = CALL_BYTES + Buffer.byteLength(key);
  if (condition || recordRun) {
    bytes += JOB_BYTES + Buffer.byteLength(once ?? "");
  }
  if (metadata) {
    bytes += entriesBytes(metadata);
  }
  return {
    key,
    message,
    bytes,
    waitEnd: waitMode === "wait" && waitMs > 0 ? now + waitMs : -Infinity,
    autoRenew: toFlag("autoRenew", options.autoRenew) ?? true,
    isForWork: false,
  };
}

/** Returns an upper bound on the encoded size of metadata entries. */
export function entriesBytes(
  entries: { key: string; value: string }[],
): number {
  let bytes = 0;
  for (const { key, value } of entries) {
    bytes += ENTRY_BYTES + Buffer.byteLength(key + value);
  }
  return bytes;
}

/**
 * Converts unlock options to an outcome. A job succeeds only if the caller says so, because a plain `unlock` is often in a `finally` block.
 */
export function toOutcome(
  options: UnlockOptions | undefined,
  isJob = false,
): Outcome {
  // `unlock(true)` means the default options. For a job, the default is not success, so the call is rejected, as `unlock(false)` always is.
  const isDefault = !isJob && (options as unknown) === true;
  const checked = toObject("options", isDefault ? undefined : options);
  if (isError(checked)) {
    throw new TypeError(
      "options: expected an object, got an error; pass { success: false }",
    );
  }
  UNLOCK_OPTIONS.check(checked);
  const { success, note } = checked;
  const isSuccess = toSuccess(success, isJob);
  let status: Outcome["status"];
  if (isSuccess !== undefined) {
    status = isSuccess ? "SUCCESS" : "FAILURE";
  } else if (!isJob) {
    status = "SUCCESS";
  }
  return { status, note: note ? String(note) : undefined };
}

/**
 * Converts the `success` option. A job needs a boolean, because an error, a message or a nonzero exit status would mark it as done. For
 * other locks, JavaScript callers may pass their operation's result, such as a row count or an object.
 */
function toSuccess(value: unknown, isJob: boolean): boolean | undefined {
  if (value === undefined || typeof value === "boolean") {
    return value;
  }
  const isNegative = typeof value === "string" && NEGATIVE_TEXT.test(value);
  const isNoResult =
    isError(value) || types.isPromise(value) || typeof value === "function";
  if (value !== null && (isJob || isNegative || isNoResult)) {
    const type = isError(value) ? "an error" : typeof value;
    throw new TypeError(
      `success: expected true or false, got ${type}; pass a condition, such as { success: error === undefined }`,
    );
  }
  return Boolean(value);
}

function isError(value: unknown): boolean {
  return value instanceof Error || types.isNativeError(value);
}

export function toObject<T extends object>(
  name: string,
  value: T | undefined | null,
): Partial<T> {
  if (typeof (value ?? {}) !== "object" || Array.isArray(value)) {
    throw wrongType(name, value, "an object");
  }
  return value ?? {};
}

export function toText(name: string, value: unknown): string {
  if (typeof value === "string") {
    return value;
  }
  if (value === undefined || value === null || typeof value === "function") {
    throw wrongType(name, value, "a string");
  }
  // Accept objects with their own string form, such as URLs and IDs.
  const text = String(value);
  if (text.startsWith("[object ")) {
    throw wrongType(name, value, "a string");
  }
  return text;
}

/** Converts a key to a string. Accepts integers and ID objects, but nothing whose string form could differ from the intended key. */
export function toKey(value: unknown): string {
  if (typeof value === "string") {
    return value;
  }
  if (Array.isArray(value) || types.isSet(value)) {
    throw new TypeError(
      "key: expected a string, got a list; use runMany to lock several keys",
    );
  }
  const isInteger = Number.isSafeInteger(value) || typeof value === "bigint";
  const isId =
    typeof value === "object" &&
    !types.isDate(value) &&
    !types.isNativeError(value);
  if (!isInteger && !isId) {
    throw wrongType("key", value, "a string");
  }
  return toText("key", value);
}

/**
 * Converts a boolean option. Flags often come from environment variables, so numbers and strings such as "true" are accepted, and an empty
 * string means unset. Other strings, such as "false" or "exclusive", are rejected because they would be truthy.
 */
export function toFlag(name: string, value: unknown): boolean | undefined {
  if (value === undefined || value === null || value === "") {
    return undefined;
  }
  const isPositive = typeof value === "string" && POSITIVE_TEXT.test(value);
  if (!isPositive && typeof value !== "boolean" && typeof value !== "number") {
    throw wrongType(name, value, "true or false");
  }
  return Boolean(value);
}

export function toFencingToken(value: unknown): number {
  return toInteger(
    "fencingToken",
    value ?? NaN,
    Number.MAX_SAFE_INTEGER,
    "INVALID_TOKEN",
  );
}

/** Validates an optional duration in milliseconds. An out-of-range value fails with `reason`, the same code that the server would use. */
export function toDuration(
  name: string,
  value: unknown,
  reason: string,
): number | undefined {
  if (value === undefined || value === null) {
    return undefined;
  }
  const milliseconds = toNumber(name, value, "a number of milliseconds");
  if (!(milliseconds >= 0 && milliseconds <= DURATION_MAX_MS)) {
    throw outOfRange(
      name,
      value,
      reason,
      "a finite, non-negative number of milliseconds",
    );
  }
  return milliseconds;
}

/** Like `toDuration`, for an optional limit. A value above the maximum duration, such as `Infinity`, means no limit. */
export function toLimit(
  name: string,
  value: unknown,
  reason: string,
): number | undefined {
  return typeof value === "number" && value > DURATION_MAX_MS
    ? undefined
    : toDuration(name, value, reason);
}

export function checkCallback(name: string, value: unknown): void {
  if (value && typeof value !== "function") {
    throw wrongType(name, value, "a function");
  }
}

/** Converts the `waitTimeoutMs` option. The default is `Infinity`. */
export function toWaitMs(value: unknown): number {
  // JavaScript callers can pass `null` for a request that never waits.
  if (value === null) {
    return 0;
  }
  return toLimit("waitTimeoutMs", value, "INVALID_WAIT_TIMEOUT") ?? Infinity;
}

function toOnce(value: unknown): string | undefined {
  if (value === undefined || value === null) {
    return undefined;
  } else if (typeof value !== "string" || value === "") {
    // Do not coerce to a string: the string form of a `Date` depends on the host's time zone.
    throw wrongType(
      "once",
      value,
      'the job ID as a non-empty string, such as "2026-12-24"',
    );
  }
  if (TEMPLATE.test(value)) {
    throw new TypeError(
      `once: the ID ${JSON.stringify(value)} is an unexpanded template, so the job would be skipped forever after its first success; ` +
        'pass the actual value, such as "2026-12-24"',
    );
  }
  return value;
}

function toSequence(value: unknown): number | undefined {
  if (value === undefined || value === null) {
    return undefined;
  }
  const number = toNumber(
    "sequence",
    value,
    "an integer, such as the build number",
  );
  if (!Number.isSafeInteger(number) || number < 0) {
    throw outOfRange(
      "sequence",
      value,
      "INVALID_JOB",
      "an integer from 0 to 2^53 - 1",
    );
  }
  return number;
}

/** Validates `permits` or `capacity`. Rounds down, because a count is often the result of a division. */
function toCount(name: string, value: unknown): number | undefined {
  if (value === undefined || value === null) {
    return undefined;
  }
  const count = Math.floor(toNumber(name, value, "an integer"));
  return toInteger(name, count, 2 ** 32 - 1, "INVALID_PERMITS");
}

/** Treats NaN as unset, because `Number(process.env.NAME)` is NaN if the variable is missing. */
function withoutNaN(value: unknown): unknown {
  return Number.isNaN(value) ? undefined : value;
}

function toInteger(
  name: string,
  value: unknown,
  max: number,
  reason: string,
): number {
  const number = toNumber(name, value, "an integer");
  if (!Number.isInteger(number) || number < 1 || number > max) {
    throw outOfRange(name, value, reason, "a positive integer");
  }
  return number;
}

/** Converts a value to a number. Accepts numeric strings, which often come from environment variables or JSON. */
function toNumber(name: string, value: unknown, expected: string): number {
  const isNumericText =
    typeof value === "string" &&
    value.trim() !== "" &&
    !Number.isNaN(Number(value));
  if (
    typeof value !== "number" &&
    typeof value !== "bigint" &&
    !isNumericText
  ) {
    throw wrongType(name, value, expected);
  }
  return Number(value);
}

function toEntries(
  metadata: object | undefined,
): { key: string; value: string }[] | undefined {
  if (!metadata) {
    return undefined;
  } else if (Symbol.iterator in toObject("metadata", metadata)) {
    throw wrongType(
      "metadata",
      metadata,
      "a plain object, such as the result of Object.fromEntries",
    );
  }
  return Object.entries(metadata).map(([key, value]) => ({
    key,
    value: toText(`metadata.${key}`, value ?? ""),
  }));
}

export function wrongType(
  name: string,
  value: unknown,
  expected: string,
): TypeError {
  return new TypeError(
    `${name}: expected ${expected}, got ${inspect(value, { depth: -1, maxStringLength: 40 })}`,
  );
}

function outOfRange(
  name: string,
  value: unknown,
  reason: string,
  expected: string,
): TicketlockError {
  return new TicketlockError(
    reason,
    `${name}: ${value} is out of range; expected ${expected}`,
    { metadata: { field: name } },
  );
}
