// Explains what a freeze, a thaw or a promotion has done. Each function returns the notes below the result of its action.

import { note } from "./elements.js";
import { shownKey } from "./names.js";
import { counted, freezeText, isManual, listText, scopeText } from "./text.js";
import { endTime } from "./times.js";
import { describe } from "./versions.js";

const warning = (text) => note(text, "bad");
/** The server truncates each list in the response to a freeze or a thaw to this length. */
const LISTED_MAX = 20;

const mayBeTruncated = (list) => list.length >= LISTED_MAX;
const keysText = (keys) =>
  listText(keys.map(shownKey)) +
  (mayBeTruncated(keys) ? " and possibly more" : "");

const replacedNote = (replaced) =>
  replaced && warning(`This replaced the freeze set ${freezeText(replaced)}`);

/** Lists a key's waiters in queue order, except for manual holds and the waiter whose ticket is `except`. */
function queueText({ waiters, waiters_total }, except) {
  const jobs = waiters.filter(
    (waiter) => waiter.ticket !== except && !isManual(waiter),
  );
  const unlisted = waiters_total - waiters.length;
  return listText(jobs.map(describe), jobs.length + unlisted);
}

/** Returns a sentence for each of these keys that has waiting jobs. */
export const nextSentences = (queues) =>
  queues
    .filter((lock) => queueText(lock))
    .map((lock) => `Next for ${shownKey(lock.key)}: ${queueText(lock)}.`);

export function freezeConsequences({ replaced, covered }) {
  return [replacedNote(replaced), covered && coverageNotes(covered)];
}

/** Says how many keys a freeze covers, and points out those that the operator may not have intended to freeze. */
function coverageNotes(covered) {
  const { longer_keys, permanent_prefixes, held_keys, nested_waits } = covered;
  const notes = [coverageTotal(covered)];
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
      ? `${counted(waiters_total, "waiter")} on ${counted(keys_total, "key")} can now proceed in queue order.`
      : "No waiters were unblocked.";
  const stillFrozen = (freeze) =>
    warning(
      `Still frozen: ${scopeText(freeze.prefix, freeze.is_exact)}, ${freezeText(freeze)}`,
    );
  return [
    note(waiters),
    nextSentences(queues).map((text) => note(text)),
    queues.length > 0 &&
      keys_total > queues.length &&
      note(`Not listed: ${counted(keys_total - queues.length, "more key")}.`),
    remaining.map(stillFrozen),
    mayBeTruncated(remaining) &&
      warning("More freezes may still apply. See the Freezes view."),
  ];
}

export function promoteConsequences({
  promotion,
  lock,
  key_freeze,
  replaced,
  skipped_total,
}) {
  const skipped =
    skipped_total > 0 &&
    note(`Cancelled ${counted(skipped_total, "earlier request")}.`);
  const following = lock && queueText(lock, promotion.ticket);
  if (!key_freeze)
    return [
      skipped,
      following &&
        warning(`These requests get the lock afterwards: ${following}.`),
    ];
  return [
    skipped,
    replacedNote(replaced),
    note(
      `This key stays frozen until ${endTime(key_freeze.until)}. After a hotfix or rollback, thaw the key once the fix is on the main branch.`,
    ),
    following && note(`These requests wait for the thaw: ${following}.`),
  ];
}
