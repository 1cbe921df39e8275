// Components that several views share.

import { actionButton } from "../dialog.js";
import { element, moment, note } from "../elements.js";
import { shownKey } from "../names.js";
import {
  homePrefix,
  isOwn,
  link,
  rootPrefixes,
  splitOwner,
  state,
} from "../state.js";
import { age, count, modeText, scopeText, seconds } from "../text.js";
import { timeText } from "../times.js";

/** The largest page offset that the server accepts. */
const OFFSET_MAX = 10000;
/** The server truncates the lists of the overview to this length. */
const ROWS_MAX = 50;

export const mayBeCutOff = (rows) => rows.length >= ROWS_MAX;

export const buttons = (...children) =>
  element("div", { class: "buttons" }, children);

export const keyLink = (key, label = key) =>
  element(
    "a",
    { class: "key", href: link({ key }), "data-id": `key ${key}` },
    shownKey(label),
  );

/** Renders an owner. On a server with an access file, the owner starts with an identity, which is shown as a label. */
export function clientName(owner) {
  const { identity, name } = splitOwner(owner);
  if (!identity) return name;
  return [
    element(
      "span",
      { class: "identity", title: "Identity of the client's access token" },
      identity,
    ),
    // Hide the slash, which would make the name look like a key, but keep it for screen readers and for copying.
    element("span", { class: "unseen" }, "/"),
    name,
  ];
}

/** Returns a link to all locks of an owner or a host. */
export function clientLink(client) {
  return element(
    "a",
    {
      class: "client",
      href: link({
        view: "locks",
        prefix: homePrefix(),
        client,
      }),
    },
    clientName(client),
  );
}

/** Returns a view's heading, with breadcrumbs that link to each folder of its prefix or key. */
export function heading(title, { view, prefix, key }, ...controls) {
  const path = key || prefix;
  // "a/b/c" has the parts "a/", "b/" and "c". The last part of a key is not a folder.
  const parts = path.match(/[^/]*\/|[^/]+$/g) ?? [];
  const folders = key ? parts.slice(0, -1) : parts;
  const crumb = (label, target) => {
    const isCurrent = target === path && !key;
    if (isCurrent || !target.startsWith(homePrefix()))
      return element("span", {}, label);
    return element("a", { href: link({ view, prefix: target }) }, label);
  };
  const crumbs = folders.map((name, index) => {
    const target = folders.slice(0, index + 1).join("");
    return crumb(shownKey(name), target);
  });
  const roots = rootPrefixes();
  const hasSeveralRoots = roots.length > 1;
  return element(
    "div",
    { class: "heading" },
    element("h1", {}, title),
    path &&
      element(
        "nav",
        { class: "crumbs", "aria-label": "Key prefixes" },
        crumb(hasSeveralRoots ? "your keys" : "all keys", ""),
        crumbs,
      ),
    !path &&
      hasSeveralRoots &&
      element(
        "nav",
        { class: "roots muted", "aria-label": "Your keys" },
        "Your keys: ",
        roots.map((root, index) => [
          index > 0 && ", ",
          crumb(shownKey(root), root),
        ]),
      ),
    buttons(controls),
  );
}

/** Names the partition of the server, and the others whose keys are missing here. */
export function scopeBanner(scope) {
  if (!scope) return null;
  const others =
    scope.other_partitions.length > 0 &&
    ` Keys in other partitions (${scope.other_partitions.join(", ")}) are not shown and may be held there.`;
  return element(
    "p",
    { id: "scope", class: "banner" },
    `Showing keys in partition ${scope.partition}.`,
    others,
  );
}

/** Returns the links to other pages of a list. `next` is the offset of the next page, if there is one. */
export function pageLinks(place, next) {
  const page = (label, offset) =>
    element("a", { href: link({ ...place, offset }), "data-id": label }, label);
  if (!place.offset && !next) return null;
  const links = [];
  if (place.offset) links.push(page("First page", ""));
  if (next > OFFSET_MAX) {
    links.push("Use a longer prefix to see the remaining rows.");
  } else if (next > 0) {
    links.push(page("Next page", next));
  }
  return element("p", { class: "buttons" }, links);
}

/** Returns the offset of the page that follows `rows`, or 0 if this is the last page. */
export function nextOffset({ offset }, rows, total) {
  const next = Number(offset) + rows.length;
  return next < total ? next : 0;
}

/** Describes how a key is used, for example "shared" or "2 of 5 permits". */
export function keyMode({ holder, waiter, capacity, permits_in_use }) {
  if (capacity && (!holder || holder.mode === "LOCK_MODE_PERMITS"))
    return `${count(permits_in_use)} of ${count(capacity)} permits`;
  const client = holder ?? waiter;
  return client ? modeText(client) : "";
}

/** Returns the time at which something began that had lasted this long when the data was loaded. */
export const startTime = (duration) =>
  moment(state.loadedAt - 1000 * seconds(duration));

/**
 * Renders the duration of a hold or wait in progress. Its exact start time is in the tooltip, or shown below it in
 * exact-times mode.
 */
export function timeSince(duration) {
  const start = startTime(duration);
  const length = age(seconds(duration));
  if (state.showsExactTimes) return [length, note(["since ", start])];
  start.textContent = length;
  return start;
}

/** Says why a monitored job is overdue. */
export function overdueText({ last_success, success_within }) {
  const last = last_success
    ? `The last success was ${timeText(last_success)}`
    : "This job has no recorded success";
  return `${last}, but a successful run is expected every ${age(seconds(success_within))}.`;
}

/** Returns a link to the keys of a freeze. */
export const frozenKeys = ({ prefix, is_exact }) =>
  is_exact
    ? keyLink(prefix)
    : element(
        "a",
        { href: link({ view: "locks", prefix }) },
        scopeText(prefix),
      );

/** Returns the buttons for one freeze. Anyone with the permission can thaw it, but only its operator can change it. */
export function freezeButtons(freeze) {
  const { prefix, is_exact, reason, by } = freeze;
  const title = `${prefix || "all keys"}: ${reason}`;
  const subject = { is_exact, title, freeze };
  return [
    isOwn(by) &&
      actionButton("freeze", prefix, { ...subject, label: "Change freeze" }),
    actionButton("thaw", prefix, subject),
  ];
}

/** Says when a holder loses its lock. `revoke` is an entry of a key report's `revokes`. */
export const revokeText = ({ by, left }) =>
  `asked by ${by || "an operator"} to release the lock, and will lose it in ${age(seconds(left))}`;

/** Says when the server withdraws a holder's grant. Returns nothing if the holder owes no acknowledgment. */
export const unacknowledgedNote = ({ withdrawn_in }) =>
  withdrawn_in &&
  note(
    `unacknowledged grant, will be withdrawn within ${age(seconds(withdrawn_in))}`,
  );
