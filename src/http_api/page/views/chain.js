// Draws a key's wait chain: its holders, the keys that they wait for, and so on.

import { actionButton } from "../dialog.js";
import { element, note } from "../elements.js";
import {
  age,
  count,
  freezeText,
  isManual,
  obstacleText,
  seconds,
} from "../text.js";
import { versionNote } from "../versions.js";
import {
  buttons,
  clientLink,
  freezeButtons,
  keyLink,
  revokeText,
  unacknowledgedNote,
} from "./parts.js";

const HOLDERS_SHOWN = 3;
/** The server follows a chain for at most this many keys. */
const STEPS_MAX = 100;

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
 * Converts the steps, which the server lists depth first, to a tree and returns its root. Each node is one key, and its
 * children (`following`) are the keys that its holders wait for. `isCertain` is false if the path to it includes a
 * guess.
 */
function toTree(steps) {
  // The latest node at each depth.
  const path = [];
  for (const step of steps) {
    const previous = path[step.depth - 1];
    const isCertain = !step.is_guessed && (previous?.isCertain ?? true);
    const node = { ...step, isCertain, following: [] };
    previous?.following.push(node);
    path[step.depth] = node;
  }
  return path[0];
}

/** Returns the key after `key` in a cycle, or nothing if `key` is not in it. */
function nextInCycle(cycle, key) {
  const index = cycle.indexOf(key);
  return index < 0 ? undefined : cycle[(index + 1) % cycle.length];
}

/**
 * Returns the box for the wait that closes a cycle. If the deadlock is certain and only one request can be the cause,
 * offers to cancel that request.
 */
function cycleBox(key, requests, why) {
  if (why.is_cycle_guessed)
    return box("", keyLink(key), note("possible deadlock"));
  const [request] = requests;
  const cancel = requests.length === 1 && [
    note(`requested by ${request.owner}`),
    buttons(actionButton("cancel", key, request)),
  ];
  return box("cause", keyLink(key), note("deadlock", "bad"), cancel);
}

/**
 * Returns what a step's holders are waiting for, each with its `owner` and the `picture` of the awaited key. The
 * `/v1/why` response, `why`, lists each key only once, so a key that is drawn elsewhere is only named here.
 */
function waitsOf(step, why) {
  const { key, holders } = step.lock;
  const waits = step.following.map((next) => ({
    owner: next.owner,
    isGuess: next.is_guessed,
    picture: keyNode(next, why),
  }));
  for (const { lock } of why.steps) {
    if (lock.key === key) continue;
    const followed = step.following.find((next) => next.lock.key === lock.key);
    const requests = lock.waiters.filter(
      ({ owner }) =>
        owner !== followed?.owner &&
        holders.some((holder) => holder.owner === owner),
    );
    if (!followed && nextInCycle(why.cycle, key) === lock.key) {
      waits.push({
        owner: requests[0]?.owner,
        isGuess: why.is_cycle_guessed,
        picture: cycleBox(lock.key, requests, why),
      });
      continue;
    }
    for (const owner of new Set(requests.map((request) => request.owner)))
      waits.push({ owner, isGuess: true, picture: box("", keyLink(lock.key)) });
  }
  return waits;
}

/**
 * Returns the holder to which a wait belongs, if that is unambiguous. A sole holder always matches, because a nested
 * request can have a different owner than its enclosing lock.
 */
function holderOf(wait, { holders, holders_total }) {
  if (Number(holders_total) === 1) return holders[0];
  const named = holders.filter((holder) => holder.owner === wait.owner);
  return named.length === 1 ? named[0] : undefined;
}

const waitArrow = ({ isGuess, picture }) =>
  arrow(isGuess ? "may wait for (a guess)" : "waits for", picture);

/** Returns the picture of one holder, and of its waits. Only a holder that is certain to be the cause gets buttons. */
function holderBranch(step, holder, waits) {
  const isCause = step.isCertain && !waits.length;
  const revoke = step.revokes?.find(
    ({ fencing_token }) => fencing_token === holder.fencing_token,
  );
  const facts = [
    clientLink(holder.owner),
    note(`for ${age(seconds(holder.held))}`),
    note(holder.metadata.command ?? holder.metadata.reason ?? ""),
    versionNote(holder),
    unacknowledgedNote(holder),
    revoke && note(revokeText(revoke)),
  ];
  return arrow(
    "held by",
    box(
      isCause ? "cause" : "",
      facts,
      isCause && holderButtons(step.lock.key, holder),
    ),
    branches(waits.map(waitArrow)),
  );
}

/** Draws up to `HOLDERS_SHOWN` holders of a step's key, followed by the waits that belong to none of them. */
function holderBranches(step, why) {
  const { lock } = step;
  const waits = waitsOf(step, why);
  const waitsOfHolder = (holder) =>
    waits.filter((wait) => holderOf(wait, lock) === holder);
  // Holders that wait themselves come first, because the chain continues with them.
  const shown = lock.holders
    .toSorted((a, b) => waitsOfHolder(b).length - waitsOfHolder(a).length)
    .slice(0, HOLDERS_SHOWN);
  const hidden = lock.holders_total - shown.length;
  const otherWaits = waits.filter(
    (wait) => !shown.includes(holderOf(wait, lock)),
  );
  return [
    ...shown.map((holder) => holderBranch(step, holder, waitsOfHolder(holder))),
    hidden > 0 && arrow("held by", box("", `${count(hidden)} more`)),
    otherWaits.length > 0 &&
      arrow(
        "held by",
        box("", "one of these holders"),
        branches(otherWaits.map(waitArrow)),
      ),
  ];
}

/** Draws a step's key and everything that blocks it: a freeze, its holders, a lock delay, or too few pool members. */
function keyNode(step, why) {
  const { key, waiters_total, freeze, lock_delay_left, availability } =
    step.lock;
  const kind = step.isCertain ? "cause" : "";
  return [
    box("lock", keyLink(key), note(`${count(waiters_total)} waiting`)),
    branches([
      freeze &&
        arrow(
          "frozen",
          box(
            kind,
            freezeText(freeze),
            step.isCertain && buttons(freezeButtons(freeze)),
          ),
        ),
      ...holderBranches(step, why),
      lock_delay_left &&
        arrow(
          "blocked",
          box(
            kind,
            `by a lock delay for another ${age(seconds(lock_delay_left))}`,
          ),
        ),
      availability === "AVAILABILITY_TOO_FEW_MEMBERS" &&
        arrow("blocked", box(kind, obstacleText(step.lock))),
    ]),
  ];
}

/** Returns the title of the picture, and the text that explains it. */
function chainCaption({ steps, cycle, is_cycle_guessed }) {
  if (cycle.length && !is_cycle_guessed)
    return {
      title: "Deadlock",
      kind: "bad",
      text: "The holders are waiting for each other, so none of them can continue. Cancel one of the waiting requests so that the client that sent it can release its locks.",
    };
  if (cycle.length)
    return {
      title: "Possible deadlock",
      text: "This is a guess. There is no deadlock if the clients that share an owner name are independent, or if other semaphore holders release their permits.",
    };
  const hasGuess = steps.some((step) => step.is_guessed);
  return {
    title: "Wait chain",
    text:
      hasGuess &&
      "Part of this chain is a guess: a holder and a waiter have the same owner, but may be independent clients.",
  };
}

/**
 * Returns the wait chain section, or null if no holder is waiting, because the rest of the view then explains the wait.
 */
export function chain(why) {
  if (!why || why.steps.length < 2) return null;
  const { title, kind, text } = chainCaption(why);
  return element(
    "section",
    { "data-id": "chain", "aria-label": title },
    element("h2", { class: kind }, title),
    text && element("p", {}, text),
    element("div", { class: "chain" }, keyNode(toTree(why.steps), why)),
    why.steps.length >= STEPS_MAX &&
      note(
        `Only the first ${STEPS_MAX} keys are shown. Open the last one to follow the chain further.`,
      ),
  );
}
