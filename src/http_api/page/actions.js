// What operators can do. Each action has the name of its command.

import {
  freezeConsequences,
  promoteConsequences,
  thawConsequences,
} from "./consequences.js";
import {
  clockTime,
  describe,
  freezeText,
  listText,
  scopeText,
} from "./text.js";

const STOP =
  "The holder is told so, and ticketlock lock then ends its command.";
/** The number of overtaken waiters that the dialog names. */
const OVERTAKEN_SHOWN = 20;

/** Returns the fields of a request for a freeze, which has a prefix instead of a key. */
const scopeFields = ({ key, is_exact }) => ({
  key: undefined,
  prefix: key,
  is_exact,
});

/** Returns the arguments with which the commands `freeze` and `thaw` select the same keys. */
function scopeOperands({ key, is_exact }) {
  if (is_exact) return [`--key=${key}`];
  if (key) return ["--", key];
  return ["--all"];
}

const otherPartitions = (scope) =>
  scope?.other_partitions.length
    ? ` This does not apply to the keys of ${scope.other_partitions.join(", ")}.`
    : "";

function overtakenWarning({ overtaken, skipsOvertaken }) {
  if (!overtaken.length) return "";
  const names = overtaken.slice(0, OVERTAKEN_SHOWN).map(describe);
  const fate = skipsOvertaken
    ? "Overtaken requests leave the queue, and fail with your reason."
    : "Unless you skip them, overtaken requests get the lock after it, so an older deployment can overwrite a hotfix.";
  return `It overtakes ${listText(names, overtaken.length)}. ${fate}`;
}

const memberNames = (members) =>
  members.split(",").filter((name) => name.trim());
/** Instead of names, the user can enter the number of members. */
const isCapacity = (members) => /^\s*\d+\s*$/.test(members);

/**
 * The actions by the names of their commands. `inputs` lists the further fields of the dialog, and `keyInput` is the label for the key.
 * `newLabel` replaces `label` if the user enters the key. `command` is only set if the name is not that of the command.
 *
 * These functions get the subject of the action with the values of the dialog:
 * - `effect` returns the text that tells the user what will happen.
 * - `warning` returns a further text if that affects the requests or freezes of others.
 * - `fields` returns the request for `path`, without key and reason.
 * - `options` and `operands` return the arguments of the command that does the same.
 *
 * `result` gets the response and the subject. It returns the text for the user, or nothing if the subject had already ended.
 * `consequences` returns the notes below that text. `unchanged` is shown in the dialog if there is no result.
 */
export const ACTIONS = {
  revoke: {
    label: "Revoke",
    isDangerous: true,
    permission: "revoke",
    path: "force-unlock",
    inputs: ["within"],
    effect: ({ owner }) =>
      `${owner} is asked to release the lock. After this time, the lock is taken away, even if its work is still running. ${STOP}`,
    fields: ({ fencing_token, time }) => ({ fencing_token, within: time }),
    options: ({ time }) => ["--within", time],
    result: ({ owner }) => owner && `${owner} was asked to finish.`,
  },
  "force-unlock": {
    label: "Force unlock",
    isDangerous: true,
    permission: "revoke",
    path: "force-unlock",
    effect: ({ owner }) =>
      owner
        ? `The next client gets the lock, although the work of ${owner} may still be running. ${STOP}`
        : "The next client gets the lock at once, although the last holder has asked for a delay.",
    fields: ({ fencing_token }) => ({ fencing_token }),
    options: ({ fencing_token }) => ["--token", fencing_token],
    result({ owner }, subject) {
      if (!owner) return null;
      return subject.owner
        ? `The lock was taken away from ${owner}.`
        : "The lock is not blocked any more.";
    },
  },
  cancel: {
    label: "Cancel",
    isDangerous: true,
    permission: "cancel",
    path: "cancel-ticket",
    effect: ({ owner }) =>
      `The request of ${owner} leaves the queue, and fails with your reason.`,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    result: ({ owner }) => owner && `${owner} was removed from the queue.`,
  },
  promote: {
    label: "Promote",
    permission: "promote",
    path: "promote",
    effect: ({ owner }) =>
      `This lets ${owner} through: the request moves to the front of the queue, and past a freeze. It still waits for the holders.`,
    warning: overtakenWarning,
    fields: ({ ticket, skipsOvertaken }) => ({
      ticket,
      skip_overtaken: skipsOvertaken,
    }),
    options: ({ ticket, skipsOvertaken }) => [
      "--ticket",
      ticket,
      ...(skipsOvertaken ? ["--skip-overtaken"] : []),
    ],
    consequences: promoteConsequences,
    result: ({ promotion, is_held }) =>
      promotion &&
      `${promotion.owner} ${is_held ? "has the lock now" : "is next"}.`,
  },
  hold: {
    label: "Hold",
    permission: "hold",
    path: "hold",
    inputs: ["until"],
    effect: () =>
      "You take this one lock by hand, and keep it until this time or until you release it. Clients that already hold it or wait for it come first.",
    fields: ({ time }) => ({ duration: time }),
    options: ({ time }) => ["--for", time],
    result({ is_held, until }) {
      const status = is_held
        ? "The lock is held"
        : "The request waits in the queue, and then holds the lock";
      return `${status} until ${clockTime(until)}.`;
    },
  },
  extend: {
    label: "Extend",
    permission: "hold",
    path: "extend-hold",
    inputs: ["until"],
    effect: ({ owner }) =>
      `The hold of ${owner} gets a new end and a new reason.`,
    fields: ({ ticket, time }) => ({ ticket, duration: time }),
    options: ({ ticket, time }) => ["--ticket", ticket, "--for", time],
    result: ({ until }) => until && `The new end is ${clockTime(until)}.`,
  },
  release: {
    label: "Release",
    permission: "hold",
    path: "release-hold",
    effect: ({ owner }) => `This ends the hold of ${owner}.`,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    result: ({ released }) => released && "The lock was released.",
  },
  freeze: {
    label: "Freeze",
    permission: "freeze",
    path: "freeze",
    inputs: ["until"],
    keyInput: "Keys that start with",
    effect: ({ key, is_exact }) =>
      `This stops the grants for ${scopeText(key, is_exact)}. Holders keep their locks, but have to wait if they request another frozen key. Waiting clients keep their places and see your reason.`,
    warning: ({ replaced }) =>
      replaced && `This replaces the freeze ${freezeText(replaced)}`,
    fields: (subject) => ({
      ...scopeFields(subject),
      duration: subject.time,
      no_replace: !subject.replaced,
    }),
    options: ({ time, replaced }) => [
      "--for",
      time,
      ...(replaced ? [] : ["--no-replace"]),
    ],
    consequences: freezeConsequences,
    operands: scopeOperands,
    result: ({ freeze, scope }) =>
      `Frozen until ${clockTime(freeze.until)}: ${scopeText(freeze.prefix, freeze.is_exact)}.${otherPartitions(scope)}`,
  },
  thaw: {
    label: "Thaw",
    permission: "freeze",
    path: "thaw",
    effect: ({ key, is_exact }) =>
      `This ends the freeze of ${scopeText(key, is_exact)}. Waiting clients get their locks, unless another freeze applies to them.`,
    fields: scopeFields,
    operands: scopeOperands,
    consequences: thawConsequences,
    result: ({ thawed, scope }) =>
      thawed && `The freeze has ended.${otherPartitions(scope)}`,
  },
  "forget id": {
    label: "Forget an id",
    command: "forget",
    isDangerous: true,
    permission: "forget",
    path: "forget",
    inputs: ["once"],
    effect: () =>
      "The success with this id no longer counts, so the job can run again. You have to start it yourself.",
    fields: ({ once }) => ({ once }),
    options: ({ once }) => [`--once=${once}`],
    result: ({ corrected }, { once }) =>
      corrected && `The id ${once} can run again.`,
    unchanged: "Nothing was changed, because no success has this id.",
  },
  "forget number": {
    label: "Lower the number",
    command: "forget",
    isDangerous: true,
    permission: "forget",
    path: "forget",
    inputs: ["number"],
    effect: ({ highest }) =>
      `This key skips all numbers below ${highest}. Enter the lowest number that may run from now on. This deploys nothing.`,
    fields: ({ number }) => ({ lower_to: number }),
    options: ({ number }) => ["--lower-to", number || "NUMBER"],
    result: ({ corrected }, { number }) =>
      corrected && `Numbers from ${number} on can run again.`,
    unchanged: "Nothing was changed, because no success has a higher number.",
  },
  "pool set": {
    label: "Edit pool",
    newLabel: "New pool",
    permission: "pool",
    path: "set-pool",
    inputs: ["members"],
    keyInput: "Key",
    effect: () =>
      "Each job gets one of these members for each of its permits. They replace those that the key has now, but holders keep theirs.",
    fields: ({ members }) =>
      isCapacity(members)
        ? { capacity: members.trim() }
        : { members: memberNames(members) },
    options: ({ members }) => [
      isCapacity(members)
        ? `--capacity=${members.trim()}`
        : `--members=${memberNames(members)}`,
    ],
    result: ({ pool }) =>
      `The pool has ${pool.capacity} ${pool.capacity === 1 ? "member" : "members"}.`,
  },
  "pool remove": {
    label: "Remove pool",
    isDangerous: true,
    permission: "pool",
    path: "remove-pool",
    effect: () =>
      "The key loses its members, so requests that state no capacity fail. This is only possible while nobody uses the pool.",
    result: ({ removed }) => removed && "The pool was removed.",
  },
  "pool take-out": {
    label: "Take out",
    permission: "pool",
    path: "set-member",
    effect: ({ member }) =>
      `No further job gets ${member}. Its present holder keeps it.`,
    fields: ({ member }) => ({ member, is_out: true }),
    operands: ({ key, member }) => ["--", key, member],
    result: ({ member }) => member && `${member.name} was taken out.`,
  },
  "pool put-back": {
    label: "Put back",
    permission: "pool",
    path: "set-member",
    effect: ({ member }) => `Jobs can get ${member} again.`,
    fields: ({ member }) => ({ member, is_out: false }),
    operands: ({ key, member }) => ["--", key, member],
    result: ({ member }) => member && `${member.name} was put back.`,
  },
};
