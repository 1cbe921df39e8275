// Reads what an action would affect: when its dialog opens, and again before it is sent.
//
// A `verify` function returns a `problem` if the user has to decide again, or `isGone` if the action no longer applies.
// It can also return new `facts` about the subject.

import { call, listPermitted } from "./api.js";
import { covers, seconds } from "./text.js";

/** The maximum number of keys whose waiters are listed in the thaw dialog. */
const QUEUES_SHOWN = 10;

const hasScope = (freeze, { key, is_exact = false }) =>
  freeze.prefix === key && freeze.is_exact === is_exact;

/** Looks up the existing freeze with exactly the subject's scope, and returns it as `present`. */
export async function findFreeze(subject) {
  const { freezes } = await listPermitted("freezes", { prefix: subject.key });
  return { present: freezes.find((freeze) => hasScope(freeze, subject)) };
}

/** Checks that the freeze to shorten or thaw is still the one that the dialog shows. */
export async function verifyFreeze(subject) {
  const { present } = await findFreeze(subject);
  if (!present) return { facts: { shortens: false } };
  if (JSON.stringify(present) === JSON.stringify(subject.present)) return {};
  return {
    facts: { present },
    problem:
      "Nothing was changed because these keys have a freeze that you have not seen yet. Review it above, then confirm again.",
  };
}

/**
 * Looks up the `queues` that a thaw would unblock, up to `QUEUES_SHOWN`. For a prefix, omits keys that another freeze
 * also covers.
 */
export async function findQueues(subject) {
  const { key: prefix, is_exact } = subject;
  const [{ locks }, { freezes }] = await Promise.all([
    is_exact
      ? { locks: [{ key: prefix }] }
      : call("locks", { prefix, most_contended: true, waiters_limit: 1 }),
    call("freezes", { prefix }),
  ]);
  const remaining = freezes.filter((freeze) => !hasScope(freeze, subject));
  const thawed = locks.filter(
    ({ key }) => is_exact || !remaining.some((freeze) => covers(freeze, key)),
  );

  const reads = thawed
    .slice(0, QUEUES_SHOWN)
    .map(({ key }) => call("report", { key }));
  const reports = await Promise.all(reads);
  return {
    queues: reports.map(({ lock }) => lock),
    hasMoreQueues: thawed.length > QUEUES_SHOWN,
  };
}

/** Looks up the holder's `pendingRevoke`, if any: who has requested it, and its `deadline`. */
export async function findRevoke({ key, fencing_token }) {
  const { revokes } = await call("report", { key });
  const found = revokes.find((other) => other.fencing_token === fencing_token);
  if (!found) return {};
  const deadline = Date.now() + 1000 * seconds(found.left);
  return { pendingRevoke: { by: found.by, deadline } };
}

/** True if a list of holders or waiters is complete, and lacks the ticket. */
const lacksTicket = (clients, total, ticket) =>
  clients.length === Number(total) &&
  !clients.some((client) => client.ticket === ticket);

/** Checks that the holder still has the lock. Otherwise, the same request would clear its lock delay instead. */
export async function verifyHolder({ key, ticket }) {
  const { lock } = await call("report", { key });
  return { isGone: lacksTicket(lock.holders, lock.holders_total, ticket) };
}

/** Checks that the waiter is still in the queue, and finds the `freeze` that blocks its key. */
export async function verifyWaiter({ key, ticket }) {
  const { lock } = await call("report", { key });
  return {
    isGone: lacksTicket(lock.waiters, lock.waiters_total, ticket),
    facts: { freeze: lock.freeze },
  };
}

/** Looks up the key's pool, and returns it as `unseenPool`. Sets `isUnreadable` if the user may not inspect the key. */
export async function findPool({ key }) {
  try {
    const { pool } = await call("pool", { key });
    return { unseenPool: pool };
  } catch (error) {
    if (error.status !== 403) throw error;
    return { isUnreadable: true };
  }
}

/** Checks that the key of a new pool has none yet, because the request would replace it. */
export async function verifyNoPool(subject) {
  const facts = await findPool(subject);
  const problem =
    facts.unseenPool &&
    "Nothing was changed because this key already has a pool.";
  return { facts, problem };
}

/** Returns the names of a pool's listed members, without those that were removed but are still in use. */
export const listedMembers = ({ members }) =>
  members.filter((member) => !member.is_removed).map((member) => member.name);

/** Checks that the pool to edit still has the members that the user has seen. */
export async function verifyMembers({ key, pool: seen }) {
  const { pool } = await call("pool", { key });
  if (!pool) return { isGone: true };

  const names = listedMembers(pool);
  const lacksMember =
    names.length === pool.capacity &&
    listedMembers(seen).some((name) => !names.includes(name));
  if (pool.capacity === seen.capacity && !lacksMember) return {};
  return {
    facts: { pool, unseenPool: pool },
    problem:
      "Nothing was changed because someone else has edited this pool. Review its members above, then confirm again.",
  };
}
