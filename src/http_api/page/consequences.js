// Explains what a freeze, a thaw or a promotion has done. Each function returns the notes below the result of its action.

import { note } from "./elements.js";
import {
  counted,
  describe,
  freezeText,
  listText,
  scopeText,
  shownKey,
} from "./text.js";

const warning = (text) => note(text, "bad");
const keysText = (keys) => listText(keys.map(shownKey));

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
  return warning(
    "It covers no known key: none is held or awaited, or has runs or a pool. Check the spelling: upper and lower case differ, and a comma, a space or a * only stands for itself.",
  );
}

export function thawConsequences({ waiters_total, keys_total, remaining }) {
  const waiters =
    waiters_total > 0
      ? `${counted(waiters_total, "waiting client")} of ${counted(keys_total, "key")} can go on, in the order of the queue.`
      : "No waiting client goes on because of this.";
  const stillFrozen = (freeze) =>
    warning(
      `Still frozen: ${scopeText(freeze.prefix, freeze.is_exact)}, ${freezeText(freeze)}`,
    );
  return [note(waiters), remaining.map(stillFrozen)];
}

export function promoteConsequences({
  overtaken,
  overtaken_total,
  skipped_total,
}) {
  if (!overtaken.length) return [];
  // The owners are empty if the user may not inspect the key.
  const names = overtaken.map(
    (waiter) => describe(waiter) || `ticket ${waiter.ticket}`,
  );
  const left = overtaken_total - skipped_total;
  return [
    note(`It has overtaken ${listText(names, overtaken_total)}.`),
    skipped_total > 0 && note(`Skipped: ${counted(skipped_total, "request")}.`),
    left > 0 &&
      warning(
        `${counted(left, "overtaken request")} will get the lock after it.`,
      ),
  ];
}
