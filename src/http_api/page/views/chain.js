// The picture of why a key waits: its holders, the keys for which they wait, and so on.

import { actionButton } from "../dialog.js";
import { element, note } from "../elements.js";
import { age, count, freezeText, isManual, seconds } from "../text.js";
import { buttons, clientLink, keyLink, thawButton } from "./parts.js";

const HOLDERS_SHOWN = 3;

export function holderButtons(key, holder) {
  const names = isManual(holder)
    ? ["extend", "release"]
    : ["revoke", "force-unlock"];
  return buttons(names.map((name) => actionButton(name, key, holder)));
}

const box = (kind, ...children) =>
  element("div", { class: `box ${kind}` }, children);
const arrow = (label, ...following) =>
  element("li", {}, element("span", { class: "arrow" }, label), following);
const branches = (items) => items.some(Boolean) && element("ul", {}, items);

/**
 * Converts the steps, which the server lists depth first, into a tree, and returns its root. Each step has one key, and `following` gets
 * the steps of the keys for which its holders wait.
 */
function toTree(steps) {
  // The latest node at each depth.
  const path = [];
  for (const step of steps) {
    const node = { ...step, following: [] };
    path[step.depth - 1]?.following.push(node);
    path[step.depth] = node;
  }
  return path[0];
}

/** Returns the picture of one holder, and of the keys for which it waits. `why` has the `steps` and the `cycle` of the server. */
function holderBranch(step, holder, why) {
  const { key } = step.lock;
  const awaited = step.following.filter((next) => next.owner === holder.owner);
  const requestOf = ({ lock }) =>
    lock.waiters.find((waiter) => waiter.owner === holder.owner);
  // The server lists each key once. If the holder also waits for a key that is elsewhere in the picture, that key is only named here.
  const repeated = why.steps.filter(
    (other) =>
      other.lock.key !== key &&
      requestOf(other) &&
      !awaited.some((next) => next.lock.key === other.lock.key),
  );
  const repeatedBox = (other) => {
    const otherKey = other.lock.key;
    const isDeadlock = why.cycle.includes(key) && why.cycle.includes(otherKey);
    if (!isDeadlock) return box("", keyLink(otherKey));
    return box(
      "cause",
      keyLink(otherKey),
      note("deadlock", "bad"),
      note(`request of ${holder.owner}`),
      buttons(actionButton("cancel", otherKey, requestOf(other))),
    );
  };
  const isCause = !awaited.length && !repeated.length;
  const facts = [
    clientLink(holder.owner),
    note(`for ${age(seconds(holder.held))}`),
    note(holder.metadata.command ?? holder.metadata.reason ?? ""),
  ];
  return arrow(
    "held by",
    box(isCause ? "cause" : "", facts, isCause && holderButtons(key, holder)),
    branches([
      ...awaited.map((next) => arrow("waits for", keyNode(next, why))),
      ...repeated.map((other) => arrow("waits for", repeatedBox(other))),
    ]),
  );
}

/** Returns the picture of a step's key, and of all that blocks it: a freeze, its holders, and a lock delay. */
function keyNode(step, why) {
  const {
    key,
    holders,
    holders_total,
    waiters_total,
    freeze,
    lock_delay_left,
  } = step.lock;
  const waits = (holder) =>
    step.following.some((next) => next.owner === holder.owner);
  // Holders that wait themselves come first, because the chain continues with them.
  const shown = holders
    .toSorted((a, b) => Number(waits(b)) - Number(waits(a)))
    .slice(0, HOLDERS_SHOWN);
  const hidden = holders_total - shown.length;
  return [
    box("lock", keyLink(key), note(`${count(waiters_total)} waiting`)),
    branches([
      freeze &&
        arrow(
          "frozen",
          box("cause", freezeText(freeze), buttons(thawButton(freeze))),
        ),
      ...shown.map((holder) => holderBranch(step, holder, why)),
      hidden > 0 && arrow("held by", box("", `${count(hidden)} more`)),
      lock_delay_left &&
        arrow(
          "blocked",
          box(
            "cause",
            `by its last holder, for another ${age(seconds(lock_delay_left))}`,
          ),
        ),
    ]),
  ];
}

/** Returns the section with the picture. If no holder waits, it returns nothing, because the rest of the view already says everything. */
export function chain(why) {
  if (!why || why.steps.length < 2) return null;
  const title = why.cycle.length ? "Deadlock" : "Why it waits";
  const advice =
    "The holders wait for each other, so none of them can continue. Cancel one of their requests, and its client can release what it holds.";
  return element(
    "section",
    { "data-id": "chain", "aria-label": title },
    element("h2", { class: why.cycle.length > 0 && "bad" }, title),
    why.cycle.length > 0 && element("p", {}, advice),
    element("div", { class: "chain" }, keyNode(toTree(why.steps), why)),
  );
}
