// Explains what a freeze, a thaw or a promotion has done. Each function returns the notes below the result of its action.

import { note } from "./elements.js";
import {
  counted,
  freezeText,
  isManual,
  listText,
  scopeText,
  shownKey,
} from "./text.js";
import { endTime } from "./times.js";
import { describe } from "./versions.js";

const warning = (text) => note(text, "bad");
const keysText = (keys) => listText(keys.map(shownKey));

/** Names the waiters of a key in the order of its queue, without requests by hand and the one with the ticket `except`. */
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
  return [
    replaced && warning(`This has replaced the freeze ${freezeText(replaced)}`),
    covered && coverageNotes(covered),
  ];
}

/** Says how many keys a freeze covers, and names those that its operator may not have thought of. */
function coverageNotes(covered) {
  const { longer_keys, permanent_prefixes, held_keys, nested_waits } = covered;
  const notes = [coverageTotal(covered)];
  if (longer_keys.length)
    notes.push(
      warning(
        `It also covers keys with longer names: ${keysText(longer_keys)}.`,
      ),
    );
  if (permanent_prefixes.length)
    notes.push(
      warning(
        `It covers the leaders below ${keysText(permanent_prefixes)}. If one of them fails, no other can take over during the freeze.`,
      ),
    );
  if (held_keys.length)
    notes.push(
      note(
        `The holders of ${keysText(held_keys)} go on, but have to wait if they request another frozen key.`,
      ),
    );
  for (const { owner, key, held_key } of nested_waits) {
    const held = held_key ? shownKey(held_key) : "another lock";
    notes.push(
      warning(
        `${owner} keeps ${held} while it waits for ${shownKey(key)}. To let it finish, promote that request.`,
      ),
    );
  }
  return notes;
}

function coverageTotal({ keys_total, is_total_exact }) {
  if (!is_total_exact)
    return note(`It covers at least ${counted(keys_total, "known key")}.`);
  if (keys_total > 0)
    return note(`It covers ${counted(keys_total, "known key")}.`);
  return note(
    "It covers no known key, but also applies to idle and new ones. Check the spelling: upper and lower case differ, and a comma, a space or a * only stands for itself.",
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
      ? `${counted(waiters_total, "waiting client")} of ${counted(keys_total, "key")} can go on, in the order of the queue.`
      : "No waiting client goes on because of this.";
  const stillFrozen = (freeze) =>
    warning(
      `Still frozen: ${scopeText(freeze.prefix, freeze.is_exact)}, ${freezeText(freeze)}`,
    );
  return [
    note(waiters),
    nextSentences(queues).map((text) => note(text)),
    remaining.map(stillFrozen),
  ];
}

export function promoteConsequences({
  promotion,
  lock,
  key_freeze,
  skipped_total,
}) {
  const skipped =
    skipped_total > 0 && note(`Skipped: ${counted(skipped_total, "request")}.`);
  const following = lock && queueText(lock, promotion.ticket);
  if (!key_freeze)
    return [
      skipped,
      following && warning(`These get the lock after it: ${following}.`),
    ];
  return [
    skipped,
    note(
      `This key stays frozen until ${endTime(key_freeze.until)}. After a hotfix or a rollback, thaw it when the main branch has the fix.`,
    ),
    following && note(`These wait for that: ${following}.`),
  ];
}
