// Formats API values for display.

import { shownKey } from "./names.js";
import { endTime } from "./times.js";

/** Converts a duration such as "75.5s" into a number. A missing one is zero. */
export const seconds = (duration) => parseFloat(duration ?? 0);

/** Converts seconds into a text such as "1m 15s". */
export function age(length) {
  if (length < 0.9995) return `${Math.round(length * 1000)}ms`;
  const whole = Math.round(length);
  const parts = [
    { amount: Math.floor(whole / 86400), unit: "d" },
    { amount: Math.floor(whole / 3600) % 24, unit: "h" },
    { amount: Math.floor(whole / 60) % 60, unit: "m" },
    { amount: whole % 60, unit: "s" },
  ];
  // Only the largest unit and the one after it are shown.
  const first = parts.findIndex(({ amount }) => amount > 0);
  return parts
    .slice(first, first + 2)
    .filter(({ amount }) => amount > 0)
    .map(({ amount, unit }) => amount + unit)
    .join(" ");
}

export const count = (number) => Number(number).toLocaleString();

export const counted = (number, noun) =>
  `${count(number)} ${noun}${Number(number) === 1 ? "" : "s"}`;

/** True for a manual hold, whether granted or queued. Only the server can set this address. */
export const isManual = (client) => client.address === "by hand";

export function modeText({ mode, permits }) {
  if (mode === "LOCK_MODE_PERMITS")
    return permits === 1 ? "1 permit" : `${permits} permits`;
  return mode === "LOCK_MODE_SHARED" ? "shared" : "exclusive";
}

/** Names the members of a pool that a holder or a run has. */
export function membersText(members) {
  if (!members.length) return "";
  return `${members.length === 1 ? "member" : "members"} ${members.join(", ")}`;
}

/** Joins the first names of a list that has `total` entries. */
export function listText(names, total = names.length) {
  const hidden = total - names.length;
  return names.join(", ") + (hidden > 0 ? ` and ${count(hidden)} more` : "");
}

export const isFree = ({ availability }) =>
  availability === "AVAILABILITY_FREE";

const OBSTACLES = {
  AVAILABILITY_HELD:
    "A new request would wait for a holder to release the lock.",
  AVAILABILITY_WAITERS: "A new request would queue behind other waiters.",
  AVAILABILITY_LOCK_DELAY:
    "A new request would wait for a previous holder's lock delay to expire.",
  AVAILABILITY_FROZEN: "A new request would wait until the freeze ends.",
  AVAILABILITY_TOO_FEW_MEMBERS:
    "A new request would wait because too few pool members are in service.",
  AVAILABILITY_MOVING:
    "A new request would wait until the key has moved to another partition.",
  AVAILABILITY_PAUSED: "A new request would wait because grants are paused.",
};

/** Says why a request for a key or a pool would not be granted now. The text is empty if it would be. */
export const obstacleText = ({ availability }) => OBSTACLES[availability] ?? "";

/** Names a key's lock delay, if it has one. On a semaphore or a shared lock, it applies beside the current holders. */
export const lockDelayText = ({ lock_delay_left }) =>
  lock_delay_left
    ? `An earlier holder's lock delay lasts for another ${age(seconds(lock_delay_left))}.`
    : "";

/** Describes the keys to which a freeze applies. */
export function scopeText(prefix, isExact) {
  if (isExact) return shownKey(prefix);
  if (prefix) return `all keys that start with ${shownKey(prefix)}`;
  return "all keys";
}

/** True if a freeze applies to a key. */
export const covers = ({ prefix, is_exact }, key) =>
  is_exact ? key === prefix : key.startsWith(prefix);

export const freezeText = ({ by, reason, until }) =>
  `by ${by || "an operator"} until ${endTime(until)}: ${reason}`;

export const promotionText = ({ owner, by, reason }) =>
  `${owner} was promoted by ${by || "an operator"}: ${reason}`;

/** Returns a manual hold's reason and end time. */
export const manualPurpose = ({ metadata }) =>
  `${metadata.reason}, until ${endTime(metadata.until)}`;
