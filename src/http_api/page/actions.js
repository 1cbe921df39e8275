// The operator actions that the web UI offers. Most are named after the equivalent CLI command.

import { call } from "./api.js";
import {
  findCapacity,
  findFreezes,
  findQueues,
  findRevoke,
  otherFreezes,
  promotedRivals,
  verifyHolder,
  verifyManualHold,
  verifyMember,
  verifyNewPool,
  verifyPool,
  verifyPromotion,
  verifySequence,
  verifyShortening,
  verifyThaw,
} from "./checks.js";
import {
  freezeConsequences,
  holdConsequences,
  promoteConsequences,
  releaseConsequences,
  thawConsequences,
} from "./consequences.js";
import { age, freezeText, manualPurpose, scopeText, seconds } from "./text.js";
import { endTime, exactTime } from "./times.js";
import {
  changedPoolWarning,
  freezeWarning,
  manualHoldWarning,
  memberWarning,
  newPoolWarning,
  promoteWarning,
  revokeWarning,
  thawWarning,
} from "./warnings.js";

const STOP =
  "The holder is notified, and if it is a ticketlock lock command, its child process is stopped.";
/** Deadlines that are closer than this count as the same, because the server rounds them. */
const DEADLINE_TOLERANCE_MS = 100;

/** Returns the scope fields of a freeze or thaw request, which takes a `prefix` instead of a `key`. */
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

/** Returns the option with which the CLI accepts a key or prefix that it could take for a pattern, a list or a template. */
function literalOption(key, isExact = true) {
  const isUnusual = /[\s*,;|$`{]/.test(key) || (isExact && key.endsWith("/"));
  return isUnusual ? ["--literal"] : [];
}

const otherPartitions = (scope) =>
  scope?.other_partitions.length
    ? ` This does not apply to keys in other partitions: ${scope.other_partitions.join(", ")}.`
    : "";

const readKey = (_, { key }) => call("report", { key });

/** `pendingRevoke` is the revoke that applies after the request. */
function revokeResult(
  { owner, pendingRevoke },
  { connected, time, confirmedAt },
) {
  if (!owner) return undefined;
  const asked = connected
    ? `${owner} was asked to release the lock.`
    : `${owner} has no open stream. It learns of the deadline only if it renews the lock or reconnects.`;
  const requested = confirmedAt + 1000 * seconds(time);
  const isKept = pendingRevoke?.deadline < requested - DEADLINE_TOLERANCE_MS;
  if (!isKept) return asked;
  return `${asked} An earlier deadline stays in effect: the holder loses the lock on ${exactTime(pendingRevoke.deadline)}.`;
}

const HOLD = {
  label: "Hold",
  command: "hold",
  permission: "hold",
  path: "hold",
  inputs: ["until"],
  effect: () =>
    "This places a manual hold on the key until the time below, or until you release the hold. Your request queues behind existing holders and waiters, and waits for any freeze to end.",
  fields: ({ time }) => ({ duration: time }),
  options: ({ key, time }) => ["--queue", "--for", time, ...literalOption(key)],
  complete: readKey,
  consequences: holdConsequences,
  result({ is_held, until }) {
    const status = is_held
      ? "The lock is held"
      : "You do not hold the lock yet, because the request is queued. Once it is granted, you will hold the lock";
    return `${status} until ${endTime(until)}.`;
  },
};

const memberNames = (members) =>
  members.split(",").filter((name) => name.trim());
/** Returns true if the user entered a member count instead of member names. */
const isCapacity = (members) => /^\s*\d+\s*$/.test(members);

const poolSize = (members) =>
  isCapacity(members) ? Number(members) : memberNames(members).length;

/** Returns the field with which the server rejects a change if the pool is no longer as the user has seen it. */
const ifUnchanged = ({ pool }) => ({ expected_version: pool?.version ?? 0 });

const SET_POOL = {
  command: "pool set",
  permission: "pool",
  path: "set-pool",
  inputs: ["members"],
  fields: ({ members, pool }) => ({
    ...(isCapacity(members)
      ? { capacity: members.trim() }
      : { members: memberNames(members) }),
    ...ifUnchanged({ pool }),
  }),
  options: ({ members }) => [
    isCapacity(members)
      ? `--capacity=${members.trim()}`
      : `--members=${memberNames(members)}`,
  ],
  result: ({ pool }) =>
    `The pool has ${pool.capacity} ${pool.capacity === 1 ? "member" : "members"}.`,
};

const setMember = (is_out) => ({
  permission: "pool",
  path: "set-member",
  verify: (subject) => verifyMember(subject, is_out),
  warning: memberWarning,
  fields: ({ member, pool }) => ({ member, is_out, ...ifUnchanged({ pool }) }),
  operands: ({ key, member }) => ["--", key, member],
});

/**
 * The actions, by name. An action applies to a *subject*: a key, plus the fields of a holder, waiter or other item.
 *
 * `inputs` lists the dialog's additional fields, and `keyInput` is the label of its key field. `command` is the CLI
 * command, if it differs from the action's name.
 *
 * These functions receive the subject, merged with the dialog's current values:
 * - `effect` returns the text that tells the user what will happen.
 * - `earlier` returns the `reason` and `until` from which the dialog starts, and whether that `isReasonFixed`.
 * - `lookUp` fetches additional facts from the server, which are merged into the subject.
 * - `verify` checks that the dialog is still right when the user confirms it, if the server cannot. See checks.js.
 * - `isRuledOut` is true if the request would not do what the dialog says, so that no command is offered.
 * - `warning` returns additional text if the action affects other people's requests or freezes.
 * - `fields` returns the request body for `path`, apart from the key and reason.
 * - `options` and `operands` return the arguments of the equivalent CLI command.
 *
 * These functions receive the response:
 * - `complete` also receives the subject, and fetches facts that the response lacks.
 * - `result` also receives the subject. It returns the text for the user, or nothing if the action had no effect.
 * - `consequences` also receives the subject. It returns the notes below that text.
 * - `unchanged` returns the text to show in the dialog if `result` returned nothing.
 *
 * `outcomeOfError` receives a request's error and the subject, and returns an outcome if the action took effect anyway.
 */
export const ACTIONS = {
  revoke: {
    label: "Revoke",
    isDangerous: true,
    permission: "revoke",
    path: "force-unlock",
    inputs: ["within"],
    effect: ({ owner, connected }) =>
      `${owner} will be asked to release the lock${connected ? "" : " when it next renews it or reconnects"}. At the deadline, the lock is revoked even if the holder is still running. ${STOP}`,
    lookUp: findRevoke,
    warning: revokeWarning,
    fields: ({ fencing_token, time }) => ({ fencing_token, within: time }),
    options: ({ fencing_token, time }) => [
      "--token",
      fencing_token,
      "--within",
      time,
    ],
    complete: (_, subject) => findRevoke(subject),
    result: revokeResult,
  },
  "force-unlock": {
    label: "Force unlock",
    isDangerous: true,
    permission: "revoke",
    path: "force-unlock",
    effect: ({ owner }) =>
      owner
        ? `This revokes the lock immediately. Unless a lock delay or a freeze applies, the next waiter can acquire it while ${owner} is still running. ${STOP}`
        : "This clears the previous holder's lock delay, so that it no longer blocks the next waiter.",
    verify: (subject) => subject.owner && verifyHolder(subject),
    fields: ({ fencing_token }) => ({ fencing_token }),
    options: ({ fencing_token }) => ["--token", fencing_token],
    complete: readKey,
    consequences: releaseConsequences,
    result({ owner, lock }, subject) {
      if (!owner) return null;
      const done = subject.owner
        ? `The lock was revoked from ${owner}.`
        : "The lock delay was cleared.";
      if (!lock?.lock_delay_left) return done;
      return `${done} A lock delay still blocks the key for ${age(seconds(lock.lock_delay_left))}. To clear it, click Force unlock on the key.`;
    },
  },
  cancel: {
    label: "Cancel",
    isDangerous: true,
    permission: "cancel",
    path: "cancel-ticket",
    effect: ({ owner }) =>
      `This removes ${owner} from the queue. The request is cancelled, and its client sees the reason that you enter.`,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    result: ({ owner }) => owner && `${owner} was removed from the queue.`,
  },
  promote: {
    label: "Promote",
    permission: "promote",
    path: "promote",
    effect: ({ owner }) =>
      `This moves ${owner} to the front of the queue and lets the request bypass freezes. The request still waits for the current holders.`,
    warning: promoteWarning,
    verify: verifyPromotion,
    isRuledOut: (subject) => promotedRivals(subject).length > 0,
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
      `${promotion.owner} ${is_held ? "now holds the lock" : "is next in the queue"}.`,
  },
  hold: HOLD,
  "hold pool": {
    ...HOLD,
    label: "Hold whole pool",
    effect: () =>
      "This places a manual hold on all members, so no new job is assigned a member until the time below, or until you release the hold. To hold a single member, use Reserve.",
  },
  reserve: {
    ...HOLD,
    label: "Reserve",
    effect: () =>
      "This reserves one member until the time below, or until you release it. Jobs can still use the other members. If no member is free, your request is queued.",
    fields: ({ time }) => ({ duration: time, permits: 1 }),
    options: (subject) => ["--permits", "1", ...HOLD.options(subject)],
    async complete({ ticket }, { key }) {
      const [{ pool }, { lock }] = await Promise.all([
        call("pool", { key }),
        call("report", { key }),
      ]);
      return {
        lock,
        member: pool.members.find(({ holder }) => holder?.ticket === ticket),
      };
    },
    result({ is_held, member, until }) {
      const status = is_held
        ? `You reserved ${member?.name ?? "a member"}`
        : "The request is queued. Once it is granted, a member will be reserved for you";
      return `${status} until ${endTime(until)}.`;
    },
  },
  extend: {
    label: "Extend",
    permission: "hold",
    path: "extend-hold",
    inputs: ["until"],
    effect: (hold) =>
      `This sets a new end time and reason for the manual hold by ${hold.owner} (${manualPurpose(hold)}).`,
    earlier: ({ metadata }) => metadata,
    verify: verifyManualHold,
    warning: manualHoldWarning,
    fields: ({ ticket, time }) => ({ ticket, duration: time }),
    options: ({ ticket, time }) => ["--ticket", ticket, "--for", time],
    result: ({ until }) =>
      until && `The manual hold now expires on ${endTime(until)}.`,
  },
  release: {
    label: "Release",
    permission: "hold",
    path: "release-hold",
    effect: (hold) =>
      hold.fencing_token
        ? `This releases the manual hold by ${hold.owner} (${manualPurpose(hold)}).`
        : `This withdraws the queued manual hold by ${hold.owner} (${manualPurpose(hold)}). It does not affect other holders.`,
    verify: verifyManualHold,
    warning: manualHoldWarning,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    complete: readKey,
    consequences: releaseConsequences,
    result: ({ released }, { fencing_token }) =>
      released &&
      (fencing_token
        ? "The lock was released."
        : "The manual hold was withdrawn."),
  },
  freeze: {
    label: "Freeze",
    permission: "freeze",
    path: "freeze",
    inputs: ["until"],
    keyInput: "Key prefix",
    effect: ({ key, is_exact }) =>
      `This blocks new grants for ${scopeText(key, is_exact)}, except to promoted requests. Holders keep their locks, but must wait if they request another frozen key. Waiters keep their queue positions and see the reason that you enter.`,
    // With another reason, the server would add a second freeze.
    earlier: ({ freeze }) => freeze && { ...freeze, isReasonFixed: true },
    lookUp: findFreezes,
    verify: (subject) => subject.shortens && verifyShortening(subject),
    warning: freezeWarning,
    fields: (subject) => ({
      ...scopeFields(subject),
      ...(subject.shortens
        ? { duration: subject.time, shorten: true }
        : { at_least: subject.time }),
    }),
    options: ({ key, is_exact, time, shortens }) => [
      shortens ? "--shorten" : "--at-least",
      "--for",
      time,
      ...literalOption(key, Boolean(is_exact)),
    ],
    consequences: freezeConsequences,
    operands: scopeOperands,
    result: ({ freeze, scope, is_kept }) =>
      !is_kept &&
      `Frozen until ${endTime(freeze.until)}: ${scopeText(freeze.prefix, freeze.is_exact)}.${otherPartitions(scope)}`,
    unchanged: ({ freeze, scope }) =>
      `Nothing was changed because these keys are already frozen ${freezeText(freeze)}.${otherPartitions(scope)}`,
    outcomeOfError: ({ reason }, subject) =>
      reason === "STILL_FROZEN" && {
        text: "Your freeze was shortened, but another freeze of these keys lasts longer.",
        notes: freezeConsequences({ others: otherFreezes(subject) }),
      },
  },
  thaw: {
    label: "Thaw",
    permission: "freeze",
    path: "thaw",
    effect: ({ key, is_exact }) =>
      `This lifts one freeze on ${scopeText(key, is_exact)}. Waiters get the lock in queue order once no holder or other freeze blocks them.`,
    lookUp: findQueues,
    verify: verifyThaw,
    warning: thawWarning,
    fields: (subject) => ({ ...scopeFields(subject), id: subject.freeze.id }),
    options: ({ freeze }) => (freeze ? ["--id", freeze.id] : []),
    operands: scopeOperands,
    consequences: thawConsequences,
    result: ({ thawed, ended, scope }) =>
      thawed &&
      `The freeze was lifted. It was set ${[...new Set(ended.map(freezeText))].join("; ")}.${otherPartitions(scope)}`,
  },
  "forget id": {
    label: "Forget a job ID",
    command: "forget",
    isDangerous: true,
    permission: "forget",
    path: "forget",
    inputs: ["once"],
    effect: () =>
      "This clears the recorded success for the job ID, so the job can run again. It does not start the job.",
    fields: ({ once }) => ({ once }),
    options: ({ once }) => [`--once=${once}`],
    result: ({ corrected }, { once }) =>
      corrected && `The job with ID ${once} can run again.`,
    unchanged: () =>
      "Nothing was changed because no success is recorded for this job ID.",
  },
  "forget number": {
    label: "Lower the sequence",
    command: "forget",
    isDangerous: true,
    permission: "forget",
    path: "forget",
    inputs: ["number"],
    effect: ({ highest }) =>
      `This key skips jobs with a sequence number below ${highest}. Enter the lowest number to allow from now on. This does not start a deployment.`,
    verify: verifySequence,
    fields: ({ number }) => ({ lower_to: number }),
    options: ({ number }) => ["--lower-to", number || "NUMBER"],
    result: ({ corrected }, { number }) =>
      corrected &&
      `Jobs with sequence number ${number} or higher can run again.`,
    unchanged: () =>
      "Nothing was changed because no successful run has a higher sequence number.",
  },
  "new pool": {
    ...SET_POOL,
    label: "New pool",
    keyInput: "Key",
    effect: () =>
      "This creates a pool. Each job is assigned one member per permit.",
    lookUp: findCapacity,
    verify: verifyNewPool,
    isRuledOut: ({ unseenPool }) => Boolean(unseenPool),
    warning: (subject) => newPoolWarning(subject, poolSize(subject.members)),
  },
  "pool set": {
    ...SET_POOL,
    label: "Edit pool",
    effect: () =>
      "Each job is assigned one member per permit. This list replaces all existing members, but current holders keep their assigned members.",
    verify: verifyPool,
    warning: changedPoolWarning,
  },
  "pool remove": {
    label: "Remove pool",
    isDangerous: true,
    permission: "pool",
    path: "remove-pool",
    effect: () =>
      "This removes the pool and its members, so requests for permits will fail unless they specify a capacity. The pool must have no holders or waiters.",
    verify: verifyPool,
    warning: changedPoolWarning,
    fields: ifUnchanged,
    result: ({ removed }) => removed && "The pool was removed.",
  },
  "pool take-out": {
    ...setMember(true),
    label: "Take out",
    effect: ({ member }) =>
      `This takes ${member} out of service, so it is not assigned to new jobs. A job that currently holds the member keeps it.`,
    result: ({ member }) =>
      member && `${member.name} was taken out of service.`,
  },
  "pool put-back": {
    ...setMember(false),
    label: "Put back",
    effect: ({ member }) =>
      `This returns ${member} to service, so it can be assigned to jobs again.`,
    result: ({ member }) => member && `${member.name} is back in service.`,
  },
};
