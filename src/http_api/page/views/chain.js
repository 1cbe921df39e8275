// The picture of why a key waits: its holders, the keys for which they wait, and so on.

import { actionButton } from "../dialog.js";
import { element, note } from "../elements.js";
import { age, count, freezeText, isManual, seconds } from "../text.js";
import { buttons, clientLink, keyLink, thawButton } from "./parts.js";

const HOLDERS_SHOWN = 3;

export function holderButtons(key, holder) {
  return buttons(
    (isManual(holder) ? ["extend", "release"] : ["revoke", "force-unlock"]).map(
      (name) => actionButton(name, key, holder),
    ),
  );
}

const box = (kind, ...children) =>
  element("div", { class: `box ${kind}` }, children);
const arrow = (label, ...following) =>
  element("li", {}, element("span", { class: "arrow" }, label), following);
const branches = (items) => items.some(Boolean) && element("ul", {}, items);

/** Gives each step the list of those for which its holders wait, and returns the first. */
function toTree(steps) {
  const path = [];
  for (const step of steps.map((it) => ({ ...it, following: [] }))) {
    path[step.depth - 1]?.following.push(step);
    path[step.depth] = step;
  }
  return path[0];
}

/** `why` has the `steps` and the `cycle` of the server. */
function holderBranch(step, holder, why) {
  const {
      lock: { key },
      following,
    } = step,
    awaited = following.filter((it) => it.owner === holder.owner);
  // The server lists each key once, so the picture only names it again.
  const requestOf = ({ lock }) =>
    lock.waiters.find((it) => it.owner === holder.owner);
  const repeated = why.steps.filter(
    (it) =>
      it.lock.key !== key &&
      requestOf(it) &&
      !awaited.some((next) => next.lock.key === it.lock.key),
  );
  const again = (it) =>
    why.cycle.includes(key) && why.cycle.includes(it.lock.key)
      ? box(
          "cause",
          keyLink(it.lock.key),
          note("deadlock", "bad"),
          note(`request of ${holder.owner}`),
          buttons(actionButton("cancel", it.lock.key, requestOf(it))),
        )
      : box("", keyLink(it.lock.key));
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
      ...awaited.map((it) => arrow("waits for", keyNode(it, why))),
      ...repeated.map((it) => arrow("waits for", again(it))),
    ]),
  );
}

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
    step.following.some((it) => it.owner === holder.owner);
  const shown = holders
      .toSorted((a, b) => waits(b) - waits(a))
      .slice(0, HOLDERS_SHOWN),
    hidden = holders_total - shown.length;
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

/** Returns nothing unless a holder waits, because the rest of the view already says everything then. */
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
