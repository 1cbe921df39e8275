// Knows which locks the current task holds. JavaScript has no identity for a task, so it is the callback of `run` or `withLock`, with all
// that it starts.

import { AsyncLocalStorage } from "node:async_hooks";

import type { LockRequest } from "./api.js";
import type { Hold } from "./holds.js";

/** Bound: the number of enclosing locks that the server accepts, and the bytes of their keys. */
const ENCLOSING_KEYS_MAX = 100;
const ENCLOSING_BYTES_MAX = 6 * 1024;

/** The locks that one call has acquired for its callback. */
export class Scope {
  /** In the order in which they were acquired. */
  readonly holds: Hold[] = [];
  /** The stop signal, while the work of the safe form runs. */
  signal: AbortSignal | undefined;
  outer = currentScope();
  /** Only created if the callback makes a request, by which time the scope has all its locks. */
  private holdsByKey: Map<string, Hold> | undefined;

  constructor(readonly client: object) {
    dropEndedScopes(this);
  }

  get hasEnded(): boolean {
    return !this.signal && this.holds.every(({ users }) => users === 0);
  }

  add(hold: Hold): void {
    this.holds.push(hold);
  }

  find(key: string): Hold | undefined {
    this.holdsByKey ??= new Map(
      this.holds.map((hold) => [hold.lock.key, hold]),
    );
    return this.holdsByKey.get(key);
  }

  clear(): void {
    this.holds.length = 0;
    this.holdsByKey = undefined;
  }
}

const scopes = new AsyncLocalStorage<Scope | undefined>();

export function currentScope(): Scope | undefined {
  return scopes.getStore();
}

/** Returns the innermost hold of this key under which a callback still runs. */
export function findHold(client: object, key: string): Hold | undefined {
  for (let scope = currentScope(); scope; scope = scope.outer) {
    const hold = scope.find(key);
    if (scope.client === client && hold && hold.users > 0) {
      return hold;
    }
  }
  return undefined;
}

/** Returns the last keys that are still held through this client in the scope and around it, the innermost last. */
export function enclosingKeys(client: object, scope: Scope): string[] {
  if (scope.holds.length === 0 && !scope.outer) {
    return [];
  }
  return innermostKeys(heldKeysOutwards(client, scope));
}

/** Returns what `enclosingKeys` will return instead of `keys` once the task also holds `key`. */
export function withInnerKey(keys: string[], key: string): string[] {
  return innermostKeys([...keys, key].reverse());
}

/** An empty list would promise that the task holds nothing, but the locks of `lock` and `tryLock` are in no scope. */
export function toEnclosing(keys: string[]): LockRequest["enclosing"] {
  return keys.length > 0 ? { keys } : undefined;
}

/** Returns as many of the keys as a request may name, the innermost last. */
function innermostKeys(keysOutwards: Iterable<string>): string[] {
  const keys: string[] = [];
  let bytes = 0;
  for (const key of keysOutwards) {
    bytes += Buffer.byteLength(key);
    if (keys.length === ENCLOSING_KEYS_MAX || bytes > ENCLOSING_BYTES_MAX) {
      break;
    }
    keys.push(key);
  }
  return keys.reverse();
}

function* heldKeysOutwards(client: object, innermost: Scope): Iterable<string> {
  for (let scope: Scope | undefined = innermost; scope; scope = scope.outer) {
    if (scope.client !== client) {
      continue;
    }
    for (let index = scope.holds.length - 1; index >= 0; index--) {
      const { lock } = scope.holds[index]!;
      if (lock.isHeld) {
        yield lock.key;
      }
    }
  }
}

/** Returns the stop signals of all enclosing work that still runs, whatever its client. */
export function enclosingSignals(): AbortSignal[] {
  const signals: AbortSignal[] = [];
  for (let scope = currentScope(); scope; scope = scope.outer) {
    if (scope.signal) {
      signals.push(scope.signal);
    }
  }
  return signals;
}

/** Runs `work` so that `currentScope` returns this scope for it, and for all that it starts. */
export function inScope<T>(scope: Scope | undefined, work: () => T): T {
  return scope === currentScope() ? work() : scopes.run(scope, work);
}

/** A connection inherits the scope of the task that has opened it, but the callbacks that it runs belong to no task. */
export function outsideOfScopes<T>(work: () => T): T {
  return inScope(undefined, work);
}

/** Without this, a callback that schedules its own next run would keep the scopes of all earlier runs. */
function dropEndedScopes(scope: Scope): void {
  while (scope.outer) {
    if (scope.outer.hasEnded) {
      // The promises of a lock refer to the scope of its request, which would be a second chain.
      scope.outer.clear();
      scope.outer = scope.outer.outer;
    } else {
      scope = scope.outer;
    }
  }
}
