// Explains what an action has done, and what still blocks its keys. Each function returns the notes below the result of its action.

import { waitingJobs } from "./checks.js";
import { note } from "./elements.js";
import { shownKey } from "./names.js";
import {
  counted,
  freezeText,
  listText,
  lockDelayText,
  scopeText,
} from "./text.js";
import { endTime } from "./times.js";
import { describe } from "./versions.js";

const warning = (text) => note(text, "bad");
/** The server truncates each list in the response to a freeze or a thaw to this length. */
const LISTED_MAX = 20;

const mayBeTruncated = (list) => list.length >= LISTED_MAX;
const keysText = (keys) =>
  listText(keys.map(shownKey)) +
  (mayBeTruncated(keys) ? " and possibly more" : "");

export const stillFrozenText = (freeze) =>
  `Still frozen: ${scopeText(freeze.prefix, freeze.is_exact)}, ${freezeText(freeze)}`;

/** Names some of a key's `waiters`, and counts those that the server has not listed. */
function queueText(waiters, lock) {
  const unlisted = lock.waiters_total - lock.waiters.length;
  return listText(waiters.map(describe), waiters.length + unlisted);
}

/** Names a key's holders and its lock delay, for which a waiter may have to wait whether or not the key is frozen. */
function occupancyText(lock) {
  const owners = lock.holders.slice(0, 1).map((holder) => holder.owner);
  const holders = listText(owners, lock.holders_total);
  const held = holders && `The lock is still held by ${holders}.`;
  return `${held} ${lockDelayText(lock)}`.trim();
}

/** Says who is next for each of these keys that has waiting jobs, and who is still in the way. */
export function nextSentences(queues) {
  return queues.flatMap((lock) => {
    const names = queueText(waitingJobs(lock), lock);
    const next = `Next for ${shownKey(lock.key)}: ${names}.`;
    return names ? `${next} ${occupancyText(lock)}`.trim() : [];
  });
}

/** For an action after which the user may expect the next waiter to get the `lock`. */
export const releaseConsequences = ({ lock }) =>
  lock?.freeze && warning(stillFrozenText(lock.freeze));

/** Says what a queued manual hold is waiting for. */
export function holdConsequences({ is_held, lock }) {
  if (is_held || !lock) return null;
  return [warning(occupancyText(lock)), releaseConsequences({ lock })];
}

export function freezeConsequences({ others, covered }) {
  const alsoFrozen = (freeze) =>
    note(
      `Also frozen: ${scopeText(freeze.prefix, freeze.is_exact)}, ${freezeText(freeze)}`,
    );
  return [covered && coverageNotes(covered), others.map(alsoFrozen)];
}

/** Says how many keys a freeze covers, and points out those that the operator may not have intended to freeze. */
function coverageNotes(covered) {
  const { longer_keys, permanent_prefixes, held_keys, nested_waits } = covered;
  const notes = [coverageTotal(covered)];
  if (covered.promoted_keys.length)
    notes.push(
      warning(
        `Promoted requests bypass the freeze, and will still get the lock for ${keysText(covered.promoted_keys)}. To stop one, open its key and cancel it.`,
      ),
    );
  if (longer_keys.length)
    notes.push(
      warning(
        `The prefix also matches keys with longer names: ${keysText(longer_keys)}.`,
      ),
    );
  if (permanent_prefixes.length)
    notes.push(
      warning(
        `The freeze covers leader election keys under ${keysText(permanent_prefixes)}. If a leader fails, no new one can be elected during the freeze.`,
      ),
    );
  if (held_keys.length)
    notes.push(
      note(
        `The holders of ${keysText(held_keys)} keep their locks, but must wait if they request another frozen key.`,
      ),
    );
  for (const { owner, key, held_key } of nested_waits) {
    const held = held_key ? shownKey(held_key) : "another lock";
    notes.push(
      warning(
        `${owner} is holding ${held} while waiting for ${shownKey(key)}. To let the job finish, promote its waiting request.`,
      ),
    );
  }
  if (mayBeTruncated(nested_waits))
    notes.push(warning("More holders may be waiting for a frozen key."));
  return notes;
}

function coverageTotal({ keys_total, is_total_exact }) {
  if (!is_total_exact)
    return note(
      `The freeze covers at least ${counted(keys_total, "known key")}.`,
    );
  if (keys_total > 0)
    return note(`The freeze covers ${counted(keys_total, "known key")}.`);
  return note(
    "The freeze covers no known keys, so check the spelling: keys are case-sensitive, and commas, spaces and * match literally. The freeze still applies to any matching key that is used later.",
  );
}

export function thawConsequences({
  waiters_total,
  keys_total,
  remaining,
  queues,
}) {
  const waiters =
    waiters_total > 0
      ? `No freeze blocks ${counted(waiters_total, "waiter")} on ${counted(keys_total, "key")} any more.`
      : "No waiters were unblocked.";
  return [
    note(waiters),
    nextSentences(queues).map((text) => note(text)),
    queues.length > 0 &&
      keys_total > queues.length &&
      note(`Not listed: ${counted(keys_total - queues.length, "more key")}.`),
    remaining.map((freeze) => warning(stillFrozenText(freeze))),
    mayBeTruncated(remaining) &&
      warning("More freezes may still apply. See the Freezes view."),
  ];
}

/** Says which requests get the lock after a promoted one, and when. */
function followingNotes({ promotion, lock, key_freeze }, { isDeployment }) {
  const following = waitingJobs(lock, promotion.ticket);
  if (!key_freeze) {
    const names = queueText(following, lock);
    const text = `These requests get the lock afterwards: ${names}.`;
    return names && note(text, isDeployment ? "bad" : "");
  }

  const promoted = following.filter((waiter) => waiter.promotion);
  const blocked = following.filter((waiter) => !waiter.promotion);
  const names = queueText(blocked, lock);
  return [
    promoted.length > 0 &&
      warning(
        `These requests were also promoted, so they get the lock afterwards despite the freeze: ${listText(promoted.map(describe))}.`,
      ),
    names && note(`These requests wait for the thaw: ${names}.`),
  ];
}

export function promoteConsequences(response, subject) {
  const { lock, key_freeze, skipped_total } = response;
  const frozen =
    key_freeze &&
    (subject.keepsVersion
      ? `This key stays frozen until ${endTime(key_freeze.until)}. After a hotfix or rollback, thaw the key once the fix is on the main branch.`
      : `This key stays frozen ${freezeText(key_freeze)}`);
  return [
    skipped_total > 0 &&
      note(`Cancelled ${counted(skipped_total, "earlier request")}.`),
    frozen && note(frozen),
    lock && followingNotes(response, subject),
  ];
}
