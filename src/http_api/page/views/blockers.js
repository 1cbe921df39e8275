// Shows which holders are themselves waiting for another key, so that a list does not blame the wrong client.

import { call } from "../api.js";
import { note } from "../elements.js";
import { keyLink } from "./parts.js";

/** Each key needs a request of its own, so only the first ones are checked. */
const KEYS_CHECKED = 5;

/**
 * Returns links to the keys that a key's holders are definitely waiting for, or null. `why` is the `/v1/why` response
 * for that key.
 */
export function awaitedKeys(why) {
  const steps = why?.steps?.filter(
    (step) => step.depth === 1 && !step.is_guessed,
  );
  if (!steps?.length) return null;
  return steps.flatMap(({ lock }, index) => [
    index > 0 && ", ",
    keyLink(lock.key),
  ]);
}

/** Returns a map from the first `KEYS_CHECKED` of these keys to their `/v1/why` responses. */
export async function loadBlockers(keys) {
  const load = async (key) => [key, await call("why", { key })];
  return new Map(await Promise.all(keys.slice(0, KEYS_CHECKED).map(load)));
}

/**
 * Returns the `/v1/why` response for a key. The first `KEYS_CHECKED` keys that its holders wait for also get their
 * pending `revokes`.
 */
export async function loadChain(key) {
  const why = await call("why", { key });
  const addRevokes = async (step) => {
    const { revokes } = await call("report", { key: step.lock.key });
    step.revokes = revokes;
  };
  await Promise.all(why.steps.slice(1, 1 + KEYS_CHECKED).map(addRevokes));
  return why;
}

export function blockerNote(blockers, key) {
  const awaited = awaitedKeys(blockers?.get(key));
  return awaited && note(["(its holder is waiting for ", awaited, ")"]);
}
