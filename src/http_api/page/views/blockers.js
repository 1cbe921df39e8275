// Tells which holders wait for another key themselves, so that a list does not blame the wrong client.

import { call } from "../api.js";
import { note } from "../elements.js";
import { keyLink } from "./parts.js";

/** Each key needs a request of its own, so only the first ones are checked. */
const KEYS_CHECKED = 5;

/** Returns links to the keys for which the holders certainly wait, or nothing. `why` is the response of the server for their key. */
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

/** Returns a map from some of these keys to the reasons of their waits. */
export async function loadBlockers(keys) {
  const load = async (key) => [key, await call("why", { key })];
  return new Map(await Promise.all(keys.slice(0, KEYS_CHECKED).map(load)));
}

export function blockerNote(blockers, key) {
  const awaited = awaitedKeys(blockers?.get(key));
  return awaited && note(["(its holder is waiting for ", awaited, ")"]);
}
