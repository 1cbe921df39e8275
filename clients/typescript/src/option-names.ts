// Rejects options with unknown names, which the client would otherwise ignore. Type checks miss them in plain JavaScript, and in any object
// that is not a literal.

import type { ClientOptions } from "./client.js";
import type { UnlockOptions, WithLockOptions } from "./options.js";

class OptionNames<Options> {
  constructor(
    private readonly known: Record<keyof Options, true>,
    /** What to use instead of names from other libraries, by their `stem`. */
    private readonly hints: ReadonlyMap<string, string>,
    /** True if a plain object may have unrelated properties. A class instance always may. */
    private readonly allowsOthers = false,
  ) {}

  check(options: object): void {
    for (const name in options) {
      if (!Object.hasOwn(this.known, name)) {
        this.checkUnknown(name, options);
      }
    }
  }

  private checkUnknown(name: string, options: object): void {
    if (Reflect.get(options, name) === undefined) {
      return;
    }
    const names = Object.keys(this.known);
    const meant =
      names.find((known) => stem(known) === stem(name)) ??
      this.hints.get(stem(name));
    if (meant) {
      throw new TypeError(`${name}: unknown option; use ${meant}`);
    }
    if (!this.allowsOthers && isPlainObject(options)) {
      throw new TypeError(
        `${name}: unknown option; expected one of ${names.join(", ")}`,
      );
    }
  }
}

export const LOCK_OPTIONS = new OptionNames<WithLockOptions>(
  {
    waitTimeoutMs: true,
    ttlMs: true,
    metadata: true,
    signal: true,
    onQueued: true,
    onWaitDetails: true,
    autoRenew: true,
    shared: true,
    capacity: true,
    permits: true,
    minHoldMs: true,
    maxHoldMs: true,
    lockDelayMs: true,
    newest: true,
    once: true,
    sequence: true,
    recordRun: true,
    onContended: true,
    onReleaseRequested: true,
    reentrant: true,
  },
  new Map([
    ["wait", "waitTimeoutMs"],
    [
      "timeout",
      "waitTimeoutMs, or `signal: AbortSignal.timeout(ms)` for the whole call",
    ],
    ["onlost", "`lock.signal`, which is aborted when the lock is lost"],
  ]),
);

export const UNLOCK_OPTIONS = new OptionNames<UnlockOptions>(
  { success: true, note: true },
  new Map(),
);

const FIRST_ARGUMENT = "the first argument, as in `new Client(url, options)`";

/** Allows other properties, because a subclass of `Client` may pass on its own options. */
export const CLIENT_OPTIONS = new OptionNames<ClientOptions>(
  {
    owner: true,
    timeoutMs: true,
    followPartitions: true,
    token: true,
    tokenFile: true,
    ca: true,
    cert: true,
    certKey: true,
    tokenFunction: true,
    tls: true,
    headers: true,
    observer: true,
  },
  new Map([
    ["endpoint", FIRST_ARGUMENT],
    ["endpoints", FIRST_ARGUMENT],
    ["url", FIRST_ARGUMENT],
    ["ttl", "the ttlMs option of each lock"],
    ["waittimeout", "the waitTimeoutMs option of each lock"],
  ]),
  true,
);

/** Returns the part of a name that does not depend on its case, its separators or its time unit. */
function stem(name: string): string {
  return name
    .toLowerCase()
    .replace(/[-_]/g, "")
    .replace(/(ms|millis|seconds|secs?)$/, "");
}

/** Also true for a plain object from another realm, as in Jest. */
function isPlainObject(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}
