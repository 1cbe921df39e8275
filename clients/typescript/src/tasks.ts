// Knows which locks the current task holds. JavaScript has no identity for a task, so it is the callback of `withLock`, with all that it starts.

import { AsyncLocalStorage } from "node:async_hooks";

import type { LockRequest } from "./api.js";
import type { Lock } from "./lock.js";

/** A lock that `withLock` has acquired. */
export interface Scope {
  client: object;
  lock: Lock;
  mode: LockRequest["mode"];
  permits: number | undefined;
  capacity: number | undefined;
  /** The number of callbacks that run under the lock. The last one releases it. */
  users: number;
  hasWarned: boolean;
  outer: Scope | undefined;
}

const scopes = new AsyncLocalStorage<Scope | undefined>();

export function currentScope(): Scope | undefined {
  return scopes.getStore();
}

/** Returns the enclosing scope that still has this key. */
export function findScope(client: object, key: string): Scope | undefined {
  for (let scope = currentScope(); scope; scope = scope.outer) {
    if (scope.client === client && scope.lock.key === key && scope.users > 0) {
      return scope;
    }
  }
  return undefined;
}

/** Runs `work` so that `currentScope` returns this scope for it, and for all that it starts. */
export function inScope<T>(scope: Scope | undefined, work: () => T): T {
  return scope === currentScope() ? work() : scopes.run(scope, work);
}

/** A connection inherits the scope of the task that has opened it, but the callbacks that it runs belong to no task. */
export function outsideOfScopes<T>(work: () => T): T {
  return inScope(undefined, work);
}
