// Reads what an action would affect: when its dialog opens, and again before it is sent.
//
// A `verify` function returns a `problem` if the user has to decide again, or `isGone` if the action no longer applies.
// It can also return new `facts` about the subject.

import { call, listPermitted } from "./api.js";
import { isOwn } from "./state.js";
import { covers, isManual, seconds } from "./text.js";
import { hasDeployments } from "./versions.js";

/** The maximum number of keys whose waiters are listed in the thaw dialog. */
const QUEUES_SHOWN = 10;

/** Returns the verdict for a subject that someone has changed since the dialog showed it. */
const changedSince = (what, facts) => ({
  facts,
  problem: `Nothing was changed because ${what} has changed in the meantime. Review it above, then confirm again.`,
});

const isSameData = (one, other) =>
  JSON.stringify(one) === JSON.stringify(other);

const hasScope = (freeze, { key, is_exact = false }) =>
  freeze.prefix === key && freeze.is_exact === is_exact;

/** Looks up the `freezes` of exactly the subject's keys. */
export async function findFreezes(subject) {
  const { freezes } = await listPermitted("freezes", { prefix: subject.key });
  return { freezes: freezes.filter((freeze) => hasScope(freeze, subject)) };
}

/** Returns the one of `freezes` that a new freeze would update. The server adds any other beside the existing ones. */
export const ownFreeze = ({ freezes, reason }) =>
  freezes?.find((freeze) => isOwn(freeze.by) && freeze.reason === reason);

export function otherFreezes(subject) {
  const own = ownFreeze(subject);
  return (subject.freezes ?? []).filter((freeze) => freeze !== own);
}

/** Checks that the freeze to shorten is still as the dialog shows it. Colleagues can share an identity. */
export async function verifyShortening(subject) {
  const facts = await findFreezes(subject);
  const own = ownFreeze({ ...subject, ...facts });
  if (!own) return { isGone: true };
  if (isSameData(own, ownFreeze(subject))) return { facts };
  return changedSince("your freeze", facts);
}

/** Checks that the freeze to thaw has not been extended since the user saw it. */
export async function verifyThaw(subject) {
  const { freezes } = await findFreezes(subject);
  const freeze = freezes.find(({ id }) => id === subject.freeze.id);
  if (!freeze || freeze.until === subject.freeze.until) return {};
  return changedSince("this freeze", { freeze });
}

/**
 * Looks up the freezes that would be `remaining` after a thaw, and up to `QUEUES_SHOWN` of its `queues`. For a prefix,
 * omits keys that another freeze also covers.
 */
export async function findQueues({ key: prefix, is_exact, freeze }) {
  const [{ locks }, { freezes }] = await Promise.all([
    is_exact
      ? { locks: [{ key: prefix }] }
      : call("locks", { prefix, most_contended: true, waiters_limit: 1 }),
    call("freezes", { prefix }),
  ]);
  const remaining = freezes.filter(
    (other) => other.id !== freeze.id && (!is_exact || covers(other, prefix)),
  );
  const thawed = locks.filter(
    ({ key }) => is_exact || !remaining.some((other) => covers(other, key)),
  );

  const reads = thawed
    .slice(0, QUEUES_SHOWN)
    .map(({ key }) => call("report", { key }));
  const reports = await Promise.all(reads);
  return {
    remaining,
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

/** Checks that a manual hold has been neither extended nor granted since the user saw it. */
export async function verifyManualHold(seen) {
  const { lock } = await call("report", { key: seen.key });
  const hold = [...lock.holders, ...lock.waiters].find(
    ({ ticket }) => ticket === seen.ticket,
  );
  if (!hold) return {};

  const { fencing_token, metadata } = hold;
  const isUnchanged =
    fencing_token === seen.fencing_token &&
    metadata.until === seen.metadata.until &&
    metadata.reason === seen.metadata.reason;
  if (isUnchanged) return {};
  return changedSince("this hold", { fencing_token, metadata });
}

/** Returns a key's waiters except for manual holds and the ticket `except`, each with its `promotion` if it has one. */
export const waitingJobs = ({ waiters, promotions }, except) =>
  waiters
    .filter((waiter) => waiter.ticket !== except && !isManual(waiter))
    .map((waiter) => ({
      ...waiter,
      promotion: promotions.find(({ ticket }) => ticket === waiter.ticket),
    }));

/** Returns the facts about a key that matter for promoting one of its waiters. */
export function promotionFacts(lock, ticket) {
  const others = waitingJobs(lock, ticket);
  return {
    freeze: lock.freeze,
    isDeployment: hasDeployments(lock),
    others,
    // Tickets are numbered in the order of their requests, and can be too large for a Number.
    overtaken: others.filter((other) => BigInt(other.ticket) < BigInt(ticket)),
    unlisted: lock.waiters_total - lock.waiters.length,
  };
}

/** Returns the promoted waiters that would run after the subject despite the freeze that is to keep its version. */
export function promotedRivals(subject) {
  const { others, overtaken, skipsOvertaken, keepsVersion } = subject;
  if (!keepsVersion) return [];
  const skipped = skipsOvertaken ? overtaken : [];
  return others.filter((other) => other.promotion && !skipped.includes(other));
}

/** Checks that the waiter is still queued, that its version can be kept, and that no one else was promoted unseen. */
export async function verifyPromotion(subject) {
  const { key, ticket } = subject;
  const { lock } = await call("report", { key });
  if (lacksTicket(lock.waiters, lock.waiters_total, ticket))
    return { isGone: true };

  const facts = promotionFacts(lock, ticket);
  if (promotedRivals({ ...subject, ...facts }).length)
    return {
      facts,
      problem:
        "Nothing was changed because another promoted request would overwrite this version. Cancel that request first.",
    };
  const isSeen = ({ ticket }) =>
    subject.others.some((seen) => seen.ticket === ticket && seen.promotion);
  const hasUnseen =
    facts.others.some((other) => other.promotion && !isSeen(other)) ||
    (facts.freeze && facts.freeze.id !== subject.freeze?.id);
  return hasUnseen ? changedSince("this key", facts) : {};
}

/** Checks that no deployment has succeeded since the user saw the key's highest sequence number. */
export async function verifySequence(subject) {
  const { lock } = await call("report", { key: subject.key });
  const highest = lock.jobs?.highest?.sequence;
  if (highest == null || highest === subject.highest) return {};
  return changedSince("the highest sequence number", { highest });
}

/**
 * Looks up what a new pool would replace: the key's `unseenPool`, or the `semaphore` as which it is in use. Sets
 * `isUnreadable` if the user may not inspect the key.
 */
export async function findCapacity({ key }) {
  try {
    const [{ pool }, { lock }] = await Promise.all([
      call("pool", { key }),
      call("report", { key }),
    ]);
    return { unseenPool: pool, semaphore: lock.capacity > 0 ? lock : null };
  } catch (error) {
    if (error.status !== 403) throw error;
    return { isUnreadable: true };
  }
}

/** Checks that the key of a new pool has none yet, and that the user has seen the capacity that it replaces. */
export async function verifyNewPool(subject) {
  const facts = await findCapacity(subject);
  if (facts.unseenPool)
    return {
      facts,
      problem: "Nothing was changed because this key already has a pool.",
    };
  const { semaphore } = facts;
  if (!semaphore || semaphore.capacity === subject.semaphore?.capacity)
    return {};
  return {
    facts,
    problem:
      "Nothing was changed because this key is in use as a semaphore. Review it above, then confirm again.",
  };
}

/** Returns the names of a pool's listed members, without those that were removed but are still in use. */
export const listedMembers = ({ members }) =>
  members.filter((member) => !member.is_removed).map((member) => member.name);

/** Checks that the pool to edit or remove is still as the user has seen it. */
export async function verifyPool({ key, pool: seen }) {
  const { pool } = await call("pool", { key });
  if (!pool) return { isGone: true };
  if (pool.version === seen.version) return {};
  return changedSince("this pool", { pool, unseenPool: pool });
}

/**
 * Checks that a member is still in or out of service as the user has seen it. Changes to other members do not matter,
 * so the action then applies to the pool's current version.
 */
export async function verifyMember(subject, takesOut) {
  const { pool } = await call("pool", { key: subject.key });
  if (!pool) return { isGone: true };
  const member = pool.members.find(({ name }) => name === subject.member);
  if (!member) return { isGone: pool.members.length === pool.members_total };

  const { out } = member;
  if (isSameData(out, subject.out)) return { facts: { pool } };
  if (!out && !takesOut) return { isGone: true };
  return changedSince("this member", { pool, out });
}
