// Carries out a confirmed action, or builds the CLI command that does the same. It does not touch the dialog.
//
// An *outcome* has either the `text` and `notes` of a finished action, or the `problem` that keeps its dialog open.
// `isUnchanged` marks the problem that the server had nothing to change.

import { ACTIONS } from "./actions.js";
import { call } from "./api.js";
import { quoted } from "./names.js";
import { state } from "./state.js";
import { endTime } from "./times.js";

const GONE = {
  text: "Nothing was changed because this action no longer applies.",
};
/** The duration of the freeze for "Keep this version", which is the longest that the server accepts. */
const KEEP_SECONDS = 30 * 24 * 3600;

/** Returns the subject of the freeze that keeps the version of a promoted request. */
const keptKey = ({ key, reason }) => ({
  key,
  reason,
  is_exact: true,
  time: `${KEEP_SECONDS}s`,
});

/** Returns the equivalent of `execute` for a shell. */
export function commandText(name, subject) {
  const command = commandLine(name, subject);
  if (!subject.keepsVersion) return command;
  // The order is that of `promoteAndFreeze`.
  const freeze = commandLine("freeze", keptKey(subject));
  // Status 75 means that the waiter has left. After any other failure, it may have been promoted.
  const thaw = commandLine("thaw", keptKey(subject));
  return `${freeze} && {\n${command} ||\n{ test $? = 75 && ${thaw}; false; }; }`;
}

function commandLine(name, subject) {
  const action = ACTIONS[name];
  const words = [
    ...(action.options?.(subject) ?? []),
    `--reason=${subject.reason || "REASON"}`,
    ...(action.operands?.(subject) ?? ["--", subject.key]),
  ];
  return `ticketlock ${action.command ?? name} ${words.map(quoted).join(" ")}`;
}

/** Verifies and sends an action, and returns its outcome. After a failed check, that includes the new `facts`. */
export async function execute(action, entered) {
  let verdict;
  try {
    verdict = (await action.verify?.(entered)) || {};
  } catch (error) {
    return { problem: `${error.message} Nothing was changed.` };
  }
  if (verdict.isGone) return GONE;
  if (verdict.problem) return verdict;

  const subject = { ...entered, ...verdict.facts, confirmedAt: Date.now() };
  try {
    if (subject.keepsVersion) return await promoteAndFreeze(subject);
    return await outcomeOf(action, await post(action, subject), subject);
  } catch (error) {
    const outcome = action.outcomeOfError?.(error, subject);
    return outcome || { problem: failureText(error) };
  }
}

function post(action, subject) {
  const { key, reason } = subject;
  const body = { key, reason, ...action.fields?.(subject) };
  return call(action.path, {}, { body });
}

const mayHaveApplied = (error) => !error.status || error.status >= 500;

const failureText = (error) =>
  mayHaveApplied(error)
    ? `${error.message} The action may still have been applied, so check before you retry.`
    : error.message;

async function outcomeOf(action, response, subject) {
  const further = await action.complete?.(response, subject).catch(() => null);
  const facts = { ...response, ...further };
  const result = action.result(facts, subject);
  if (result)
    return {
      text: `${result} Done by ${state.server.identity}.`,
      notes: action.consequences?.(facts, subject),
    };
  if (!action.unchanged) return GONE;
  return { problem: action.unchanged(response), isUnchanged: true };
}

/**
 * Promotes a waiter and freezes its key. If the waiter has left, the key stays as it was.
 *
 * The key must be frozen before the promoted request can finish, or the next waiter would overwrite its version.
 */
async function promoteAndFreeze(subject) {
  const frozen = await post(ACTIONS.freeze, keptKey(subject));
  let promoted;
  try {
    promoted = await post(ACTIONS.promote, subject);
  } catch (error) {
    const freezeState = mayHaveApplied(error)
      ? keptFreezeText(frozen)
      : await undoFreeze(frozen, subject);
    return { problem: `${failureText(error)} ${freezeState}` };
  }
  if (promoted.promotion) {
    const response = { ...promoted, key_freeze: frozen.freeze };
    return outcomeOf(ACTIONS.promote, response, subject);
  }
  const freezeState = await undoFreeze(frozen, subject);
  return { text: `The request is no longer queued. ${freezeState}` };
}

const keptFreezeText = ({ freeze }) =>
  `The key is frozen until ${endTime(freeze.until)}, unless you thaw it.`;

/** Lifts the freeze of a promotion that did not happen, and returns the text that says whether the key is frozen now. */
async function undoFreeze(frozen, subject) {
  // The same freeze existed before, for example to keep an earlier hotfix.
  if (frozen.replaced || frozen.is_kept) return keptFreezeText(frozen);
  try {
    await post(ACTIONS.thaw, { ...keptKey(subject), freeze: frozen.freeze });
    return "The freeze for it was lifted again.";
  } catch {
    return keptFreezeText(frozen);
  }
}
