// What operators can do. Each action has the name of its command.

import { call, listPermitted } from "./api.js";
import {
  freezeConsequences,
  nextSentences,
  promoteConsequences,
  thawConsequences,
} from "./consequences.js";
import { covers, freezeText, listText, scopeText } from "./text.js";
import { endTime } from "./times.js";
import { describe } from "./versions.js";

const STOP =
  "The holder is told so, and ticketlock lock then ends its command.";
const RESTORE = "To restore it, freeze the same keys again until that time.";
/** The number of keys whose waiters the dialog for a thaw names. */
const QUEUES_SHOWN = 10;
/** The longest freeze that the server accepts. */
const KEEP_SECONDS = 30 * 24 * 3600;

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

/** Names all requests that a promotion removes, and all that follow it. */
function promoteWarning({
  others,
  overtaken,
  unlisted,
  skipsOvertaken,
  keepsVersion,
}) {
  const skipped = skipsOvertaken ? overtaken : [];
  const following = others.filter((waiter) => !skipped.includes(waiter));
  const names = listText(following.map(describe), following.length + unlisted);
  const fate = keepsVersion
    ? "These wait until you thaw this key"
    : "These get the lock after it, and would replace a hotfix";
  return [
    skipped.length > 0 &&
      `These leave the queue, and fail with your reason: ${listText(skipped.map(describe))}.`,
    names && `${fate}: ${names}.`,
  ]
    .filter(Boolean)
    .join(" ");
}

const hasScope = (freeze, { key, is_exact = false }) =>
  freeze.prefix === key && freeze.is_exact === is_exact;

/** Returns the freeze of exactly these keys, as `present`. */
export async function findFreeze(subject) {
  const { freezes } = await listPermitted("freezes", { prefix: subject.key });
  return { present: freezes.find((freeze) => hasScope(freeze, subject)) };
}

function freezeWarning({ present, endsEarlier, shortens }) {
  if (!present) return "";
  if (shortens) return `This shortens the freeze ${freezeText(present)}`;
  if (endsEarlier)
    return `This changes nothing, because of the longer freeze ${freezeText(present)}`;
  return `This extends the freeze ${freezeText(present)}`;
}

/** Returns the first `queues` of a freeze. For a prefix, it leaves out the keys that stay frozen. */
async function findQueues(subject) {
  const { key: prefix, is_exact } = subject;
  const [{ locks }, { freezes }] = await Promise.all([
    is_exact
      ? { locks: [{ key: prefix }] }
      : call("locks", { prefix, most_contended: true, waiters_limit: 1 }),
    call("freezes", { prefix }),
  ]);
  const remaining = freezes.filter((freeze) => !hasScope(freeze, subject));
  const thawed = locks.filter(
    ({ key }) => is_exact || !remaining.some((freeze) => covers(freeze, key)),
  );

  const reads = thawed
    .slice(0, QUEUES_SHOWN)
    .map(({ key }) => call("report", { key }));
  const reports = await Promise.all(reads);
  return {
    queues: reports.map(({ lock }) => lock),
    hasMoreQueues: thawed.length > QUEUES_SHOWN,
  };
}

function thawWarning({ present, queues = [], hasMoreQueues }) {
  const sentences = [
    `This freeze was set ${freezeText(present)}.`,
    RESTORE,
    ...nextSentences(queues),
  ];
  if (hasMoreQueues) sentences.push("Further keys go on, too.");
  return sentences.join(" ");
}

const HOLD = {
  label: "Hold",
  command: "hold",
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
    return `${status} until ${endTime(until)}.`;
  },
};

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
 * - `lookUp` asks the server for further facts, which become a part of the subject.
 * - `before` returns the `name` and the `subject` of another action that has to come first.
 * - `warning` returns a further text if that affects the requests or freezes of others.
 * - `fields` returns the request for `path`, without key and reason.
 * - `options` and `operands` return the arguments of the command that does the same.
 *
 * `complete` gets the response and the subject, and asks the server for facts that the response lacks.
 * `result` gets the response and the subject. It returns the text for the user, or nothing if the subject had already ended.
 * `consequences` returns the notes below that text. `unchanged` returns the text for the dialog if there is no result.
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
    warning: promoteWarning,
    // The freeze comes first, so that no other request is granted if the promoted one ends at once.
    before: ({ key, keepsVersion }) =>
      keepsVersion && {
        name: "freeze",
        subject: { key, is_exact: true, time: `${KEEP_SECONDS}s` },
      },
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
  hold: HOLD,
  "hold pool": {
    ...HOLD,
    label: "Hold whole pool",
    effect: () =>
      "You take all members by hand, so no further job gets one until this time or until you release them. For a single member, use Reserve.",
  },
  reserve: {
    ...HOLD,
    label: "Reserve",
    effect: () =>
      "You get one member, and keep it until this time or until you release it. Jobs go on with the other members. If none is free, you wait in the queue.",
    fields: ({ time }) => ({ duration: time, permits: 1 }),
    options: ({ time }) => ["--permits", "1", "--for", time],
    async complete({ ticket }, { key }) {
      const { pool } = await call("pool", { key });
      return {
        member: pool.members.find(({ holder }) => holder?.ticket === ticket),
      };
    },
    result({ is_held, member, until }) {
      const status = is_held
        ? `You have ${member?.name ?? "a member"}`
        : "The request waits in the queue, and then has a member";
      return `${status} until ${endTime(until)}.`;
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
    result: ({ until }) => until && `The new end is ${endTime(until)}.`,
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
    lookUp: findFreeze,
    warning: freezeWarning,
    fields: (subject) => ({
      ...scopeFields(subject),
      [subject.shortens ? "duration" : "at_least"]: subject.time,
    }),
    options: ({ time, shortens }) => [
      ...(shortens ? [] : ["--at-least"]),
      "--for",
      time,
    ],
    consequences: freezeConsequences,
    operands: scopeOperands,
    result: ({ freeze, scope, is_kept }) =>
      !is_kept &&
      `Frozen until ${endTime(freeze.until)}: ${scopeText(freeze.prefix, freeze.is_exact)}.${otherPartitions(scope)}`,
    unchanged: ({ freeze, scope }) =>
      `Nothing was changed, because these keys are already frozen ${freezeText(freeze)}.${otherPartitions(scope)}`,
  },
  thaw: {
    label: "Thaw",
    permission: "freeze",
    path: "thaw",
    effect: ({ key, is_exact }) =>
      `This ends the freeze of ${scopeText(key, is_exact)}. Waiting clients get their locks, unless another freeze applies to them.`,
    lookUp: findQueues,
    warning: thawWarning,
    fields: scopeFields,
    operands: scopeOperands,
    consequences: thawConsequences,
    result: ({ thawed, ended, scope }) =>
      thawed &&
      `The freeze has ended. It was set ${[...new Set(ended.map(freezeText))].join("; ")}. ${RESTORE}${otherPartitions(scope)}`,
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
    unchanged: () => "Nothing was changed, because no success has this id.",
  },
  "forget number": {
    label: "Lower the sequence",
    command: "forget",
    isDangerous: true,
    permission: "forget",
    path: "forget",
    inputs: ["number"],
    effect: ({ highest }) =>
      `This key skips all sequences below ${highest}. Enter the lowest sequence that may run from now on. This deploys nothing.`,
    fields: ({ number }) => ({ lower_to: number }),
    options: ({ number }) => ["--lower-to", number || "NUMBER"],
    result: ({ corrected }, { number }) =>
      corrected && `Sequences from ${number} on can run again.`,
    unchanged: () =>
      "Nothing was changed, because no success has a higher number.",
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
