// Tells the user, before they confirm an action, how it affects other people's requests, holds, freezes and pools.
// Each function receives the subject of its action, and returns the dialog's warning.

import {
  listedMembers,
  otherFreezes,
  ownFreeze,
  promotedRivals,
} from "./checks.js";
import { nextSentences, stillFrozenText } from "./consequences.js";
import { splitOwner, state } from "./state.js";
import {
  count,
  counted,
  freezeText,
  listText,
  promotionText,
  seconds,
} from "./text.js";
import { endTime, exactTime } from "./times.js";
import { describe } from "./versions.js";

/** The maximum number of pool members that a warning lists. */
const MEMBERS_NAMED = 20;
/** The maximum number of other freezes that a warning lists. */
const FREEZES_NAMED = 5;

const paragraph = (...sentences) => sentences.flat().filter(Boolean).join(" ");

/** True if an operator is certainly not the signed-in user, who may also use the CLI under the same identity. */
function isOtherIdentity(operator) {
  const { identity, name } = splitOwner(operator.replace(/ \(by hand\)$/, ""));
  const own = state.server.identity;
  return Boolean(own) && (identity ?? name) !== own;
}

/** Returns what happens to the waiters that stay queued behind a promoted request. */
function followingFate({ keepsVersion, isDeployment }) {
  if (keepsVersion) return "These requests will wait until you thaw this key";
  if (isDeployment)
    return "These requests get the lock afterwards and would overwrite a hotfix";
  return "These requests get the lock afterwards";
}

/** Lists the requests that a promotion cancels or overtakes, and the freeze that it bypasses. */
export function promoteWarning(subject) {
  const { others, overtaken, unlisted, skipsOvertaken, freeze } = subject;
  const skipped = skipsOvertaken ? overtaken : [];
  const rivals = promotedRivals(subject);
  const following = others.filter(
    (waiter) => !skipped.includes(waiter) && !rivals.includes(waiter),
  );
  const names = listText(following.map(describe), following.length + unlisted);
  const promotions = others.map((waiter) => waiter.promotion).filter(Boolean);
  return paragraph(
    freeze && `This bypasses the freeze set ${freezeText(freeze)}.`,
    promotions.map((promotion) => `${promotionText(promotion)}.`),
    rivals.length > 0 &&
      `A freeze does not stop promoted requests, so this version cannot be kept until you cancel ${listText(rivals.map(describe))}.`,
    skipped.length > 0 &&
      `These requests will be cancelled, and their clients will see the reason that you enter: ${listText(skipped.map(describe))}.`,
    names && `${followingFate(subject)}: ${names}.`,
  );
}

/** Returns a sentence for each of the first freezes, and one that counts the others. */
function freezeSentences(freezes, sentence) {
  const unnamed = freezes.length - FREEZES_NAMED;
  return [
    ...freezes.slice(0, FREEZES_NAMED).map((freeze) => `${sentence(freeze)}.`),
    unnamed > 0 && `The Freezes view lists ${counted(unnamed, "more freeze")}.`,
  ];
}

/** Says what happens to the user's own freeze of the same keys with the same reason. */
function ownFreezeSentence(own, { endsEarlier, shortens }) {
  const until = endTime(own.until);
  if (shortens) return `This shortens your freeze, which lasts until ${until}.`;
  if (endsEarlier)
    return `This has no effect because your freeze already lasts until ${until}.`;
  return `This extends your freeze, which lasts until ${until}.`;
}

export function freezeWarning(subject) {
  const own = ownFreeze(subject);
  const others = otherFreezes(subject);
  return paragraph(
    own && ownFreezeSentence(own, subject),
    !own && others.length > 0 && "This adds a separate freeze.",
    freezeSentences(
      others,
      (freeze) => `The freeze set ${freezeText(freeze)} stays in effect`,
    ),
  );
}

export function thawWarning(subject) {
  const { freeze, remaining = [], queues = [], hasMoreQueues } = subject;
  return paragraph(
    isOtherIdentity(freeze.by) && "This is another operator's freeze.",
    `It was set ${freezeText(freeze)}.`,
    freezeSentences(remaining, stillFrozenText),
    nextSentences(queues),
    hasMoreQueues && "More of these keys have waiters.",
  );
}

export const manualHoldWarning = (hold) =>
  isOtherIdentity(hold.owner) && "This is another operator's hold.";

/** Says how a pending revoke of the same holder combines with this one. The server keeps the earlier deadline. */
export function revokeWarning({ pendingRevoke, time }) {
  if (!pendingRevoke) return "";
  const { by, deadline } = pendingRevoke;
  const effect =
    deadline <= Date.now() + 1000 * seconds(time)
      ? "That earlier deadline stays in effect, because a revoke cannot be postponed."
      : "This brings the deadline forward.";
  return `The holder was already asked by ${by || "an operator"} to release the lock by ${exactTime(deadline)}. ${effect}`;
}

const memberList = (pool) =>
  listText(listedMembers(pool).slice(0, MEMBERS_NAMED), pool.capacity);

/** `size` is the number of members that the user has entered. */
export function newPoolWarning({ unseenPool, semaphore, isUnreadable }, size) {
  if (isUnreadable)
    return "You may not inspect this key, so the web UI cannot check whether it is in use as a semaphore. If it is, the pool's members replace its capacity.";
  if (unseenPool)
    return `This key already has a pool with the members ${memberList(unseenPool)}. To change them, use Edit pool.`;
  if (!semaphore) return "";

  const { capacity, holders_total, waiters_total } = semaphore;
  return paragraph(
    `This key is in use as a semaphore with a capacity of ${count(capacity)} (${counted(holders_total, "holder")}, ${count(waiters_total)} waiting).`,
    size > 0 && size < capacity
      ? `The pool cuts that capacity to ${count(size)}.`
      : "The pool's members replace that capacity.",
  );
}

export const changedPoolWarning = ({ unseenPool }) =>
  unseenPool &&
  `The pool now has the members ${memberList(unseenPool)}, with ${count(unseenPool.out_total)} out of service.`;

export const memberWarning = ({ member, out }) =>
  out &&
  `${member} was taken out of service by ${out.by || "an operator"}: ${out.message}`;
