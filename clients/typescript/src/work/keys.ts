// Puts several keys into the order in which all clients lock them, so that their calls cannot wait for each other in a circle.

import { TicketlockError } from "../errors.js";
import { toKey, wrongType } from "../options.js";

export type Keys = readonly string[] | ReadonlySet<string>;

/** Sorts by the bytes in UTF-8, and removes duplicates. JavaScript's own order is that of UTF-16, which differs. */
export function toSortedKeys(keys: Keys): string[] {
  const isList =
    typeof keys === "object" && keys !== null && Symbol.iterator in keys;
  if (!isList) {
    throw wrongType("keys", keys, "an array of keys");
  }
  const encoded = Array.from(keys, (key) => Buffer.from(toKey(key)));
  if (encoded.length === 0) {
    throw new TicketlockError(
      "INVALID_KEY",
      "keys: the list is empty; pass at least one key",
      { metadata: { field: "keys" } },
    );
  }

  encoded.sort(Buffer.compare);
  return [...new Set(encoded.map((bytes) => bytes.toString()))];
}
