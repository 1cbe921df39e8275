// Tracks which locks the current task holds. JavaScript has no task identity, so a task here is the async context of a `run` or `withLock`
// callback: the callback and everything it starts.

import { AsyncLocalStorage } from "node:async_hooks";

import type { LockRequest } from "./api.js";
import type { Hold } from "./holds.js";
import type { Lock } from "./lock.js";

/** Bound: the number of enclosing locks that the server accepts, and the bytes of their keys. */
const ENCLOSING_KEYS_MAX = 100;
const ENCLOSING_BYTES_MAX = 6 * 1024;

/** The locks that one call has acquired for its callback. */
export class Scope {
  /** The locks, in acquisition order. */
  readonly holds: Hold[] = [];
  /** The callback's cancellation signal. Only set while a `run`, `runMany` or `lead` callback is running. */
  signal: AbortSignal | undefined;
  outer = currentScope();
  /** An index of `holds`, built lazily when the callback makes a nested request. By then, the scope has all its locks. */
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

/** The locks of the `await using` blocks around the current code, and of some that have ended. Blocks have no scope: they cannot be re-entered. */
const blocks = new AsyncLocalStorage<Lock[]>({ defaultValue: [] });

/** Marks the rest of the current async function, and everything it starts, as inside the block of `lock`. */
export function enterUsingBlock(lock: Lock): void {
  blocks.enterWith([...enclosingBlocks(), lock]);
}

/** Returns the locks of the `await using` blocks around the current code, including those of other clients. */
export function enclosingBlocks(): Lock[] {
  return blocks.getStore()!.filter((lock) => lock.isInBlock);
}

export function currentScope(): Scope | undefined {
  return scopes.getStore();
}

/** Returns the innermost enclosing hold of `key` that a callback is still using. */
export function findHold(client: object, key: string): Hold | undefined {
  for (let scope = currentScope(); scope; scope = scope.outer) {
    const hold = scope.find(key);
    if (scope.client === client && hold && hold.users > 0) {
      return hold;
    }
  }
  return undefined;
}

/** Returns the locks that the enclosing callbacks are still using through `client`. */
export function enclosingLocks(client: object): Lock[] {
  let holds: Hold[] = [];
  for (let scope = currentScope(); scope; scope = scope.outer) {
    if (scope.client === client) {
      holds = holds.concat(scope.holds.filter(({ users }) => users > 0));
    }
  }
  return holds.map(({ lock }) => lock);
}

/**
 * Returns the keys that `scope` and its outer scopes still hold through `client`, innermost last. Drops the outermost keys if there are too
 * many.
 */
export function enclosingKeys(client: object, scope: Scope): string[] {
  if (scope.holds.length === 0 && !scope.outer) {
    return [];
  }
  return innermostKeys(heldKeysOutwards(client, scope));
}

/** Given a result of `enclosingKeys`, returns what that result will be once the task also holds `key`. */
export function withInnerKey(keys: string[], key: string): string[] {
  return innermostKeys([...keys, key].reverse());
}

/**
 * Builds a request's `enclosing` field, and omits it if there are no keys. An empty list would assert that the task holds nothing, but
 * scopes do not track locks from `lock` and `tryLock`.
 */
export function toEnclosing(keys: string[]): LockRequest["enclosing"] {
  return keys.length > 0 ? { keys } : undefined;
}

/** Takes keys from the innermost outwards, up to the limits for `enclosing`, and returns them innermost last. */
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

/** Returns the cancellation signals of all enclosing callbacks that are still running, including those of other clients. */
export function enclosingSignals(): AbortSignal[] {
  const signals: AbortSignal[] = [];
  for (let scope = currentScope(); scope; scope = scope.outer) {
    if (scope.signal) {
      signals.push(scope.signal);
    }
  }
  return signals;
}

/** Runs `work` with `scope` as the current scope, which everything it starts inherits. */
export function inScope<T>(scope: Scope | undefined, work: () => T): T {
  return scope === currentScope() ? work() : scopes.run(scope, work);
}

/**
 * Runs `work` with no current scope or block. A connection inherits the scope of the task that opened it, but the listeners that it invokes belong
 * to no task.
 */
export function outsideOfScopes<T>(work: () => T): T {
  return blocks.run([], () => inScope(undefined, work));
}

/**
 * Unlinks the outer scopes that have ended. Otherwise, a callback that schedules its own next run would leak the scopes of all earlier
 * runs.
 */
function dropEndedScopes(scope: Scope): void {
  while (scope.outer) {
    if (scope.outer.hasEnded) {
      // Drop the holds too: a lock's promises reference the scope it was requested in, which would also keep the earlier scopes alive.
      scope.outer.clear();
      scope.outer = scope.outer.outer;
    } else {
      scope = scope.outer;
    }
  }
}
