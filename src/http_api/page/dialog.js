// The dialog that confirms an operator action, asks for a reason, and shows the outcome.

import { ACTIONS } from "./actions.js";
import { ownFreeze } from "./checks.js";
import { $, button, element } from "./elements.js";
import { commandText, execute } from "./execution.js";
import { shownKey, visible } from "./names.js";
import { openSignIn } from "./session.js";
import { may, proposedPrefix, request, state } from "./state.js";

const MINUTE_MS = 60 * 1000;
const HOUR_MS = 60 * MINUTE_MS;
const WITHIN_DEFAULT_SECONDS = 300;
/** The longest time that the dialog offers for a hold or a freeze. */
const UNTIL_MS_MAX = 30 * 24 * HOUR_MS;

/**
 * The latest dialog's action and subject, the `facts` looked up for it, and whether it `isBusy` sending the action.
 * Refreshing the view does not change it.
 */
let pending;

const labelOf = (action, { label }) => label || action.label;

const titleOf = (action, subject, key) =>
  key
    ? `${labelOf(action, subject)}: ${shownKey(key)}`
    : labelOf(action, subject);

/**
 * Returns the button that opens an action's dialog. `subject` is a holder, a waiter or whatever else the action needs.
 * `subject.asksKey` lets the user edit the key, and `subject.label` overrides the action's label.
 */
export function actionButton(name, key, subject = {}) {
  const action = ACTIONS[name];
  const target = subject.member || subject.owner || subject.title;
  const attributes = {
    class: action.isDangerous && "danger",
    "aria-label": target
      ? `${labelOf(action, subject)}: ${visible(target)}`
      : null,
  };
  return button(
    `${name} ${key} ${subject.ticket ?? subject.freeze?.id ?? target}`,
    labelOf(action, subject),
    () => openAction({ name, action, subject: { ...subject, key } }),
    attributes,
  );
}

/** Formats a timestamp for a `datetime-local` input. */
function inputTime(time) {
  const offsetMs = MINUTE_MS * new Date(time).getTimezoneOffset();
  const localTime = new Date(time - offsetMs).toISOString();
  return localTime.slice(0, "YYYY-MM-DDThh:mm".length);
}

/** Shows or hides an input with its label. A hidden one is disabled, so that the browser does not validate it. */
function showInput(id, isShown) {
  $(id).disabled = !isShown;
  $(id).parentElement.hidden = !isShown;
}

/** Opens the dialog with the inputs that an action needs, and proposes values for them. */
function openAction(chosen) {
  pending = chosen;
  chosen.seenResults = [...$("result").children];
  const { action, subject } = chosen;
  // When changing a manual hold or a freeze, prefill the dialog from its current reason and end time.
  const earlier = action.earlier?.(subject) ?? {};
  $("action-title").textContent = titleOf(
    action,
    subject,
    !subject.asksKey && subject.key,
  );
  $("action-problem").textContent = "";
  $("key-label").textContent = action.keyInput ?? "";
  showInput("key", subject.asksKey);
  for (const input of ["members", "once", "number", "within", "until"]) {
    showInput(input, action.inputs?.includes(input));
  }
  showInput("skip", subject.overtaken?.length > 0);
  $("skip").checked = false;
  showInput("keep", subject.canKeep);
  $("keep").checked = Boolean(subject.canKeep && subject.isHotfix);
  $("key").value = proposedPrefix(action.permission, subject.key);
  $("members").value = subject.members ?? "";
  $("once").value = subject.once ?? "";
  $("number").value = "";
  $("within").value = WITHIN_DEFAULT_SECONDS;
  $("number").placeholder = `less than ${subject.highest}`;
  $("confirm").className = action.isDangerous ? "primary danger" : "primary";
  $("reason").value = earlier.reason ?? "";
  $("reason").readOnly = Boolean(earlier.isReasonFixed);
  const latest = Date.now() + UNTIL_MS_MAX;
  const start = earlier.until ? Date.parse(earlier.until) : Date.now();
  $("until").min = inputTime(Date.now() + MINUTE_MS);
  $("until").max = inputTime(latest);
  $("until").value = inputTime(Math.min(latest, start + HOUR_MS));
  showFacts();
  $("action").showModal();
}

/**
 * Updates the dialog for a new key, and looks up what the action would affect. If the lookup fails, the dialog works
 * without those facts.
 */
async function showFacts() {
  const chosen = pending;
  chosen.facts = null;
  $("shorten").checked = false;
  updateAction();
  if (!chosen.action.lookUp) return;

  const subject = entered();
  const facts = await chosen.action.lookUp(subject).catch(() => null);
  if (pending !== chosen || entered().key !== subject.key) return;
  chosen.facts = { ...facts, ...chosen.facts };
  updateAction();
}

/** Returns the subject of the action with the values that the user has entered. */
function entered() {
  const { action, subject, facts } = pending;
  const reason = $("reason").value;
  const own = ownFreeze({ ...facts, reason });
  const endsEarlier = Date.parse($("until").value) < Date.parse(own?.until);
  const length = action.inputs?.includes("until")
    ? Math.ceil((Date.parse($("until").value) - Date.now()) / 1000)
    : $("within").value;
  return {
    ...subject,
    ...facts,
    key: subject.asksKey ? $("key").value : subject.key,
    reason,
    members: $("members").value,
    once: $("once").value,
    number: $("number").value,
    time: `${length || 0}s`,
    skipsOvertaken: $("skip").checked,
    keepsVersion: $("keep").checked,
    endsEarlier,
    shortens: endsEarlier && $("shorten").checked,
  };
}

/** Explains why the user may not perform an action with this permission. */
function refusalCause(permission) {
  const { identity, has_access_file } = state.server;
  if (!has_access_file)
    return "The web UI is read-only because the server has no access file.";
  if (identity)
    return `Identity ${visible(identity)} does not have the "${permission}" permission for this key or prefix.`;
  return `Sign in with an access token that has the "${permission}" permission.`;
}

/**
 * Refreshes the dialog. It offers the action if the user has permission, and otherwise shows the equivalent CLI
 * command.
 */
export function updateAction() {
  if (!pending) return;
  const { name, action } = pending;
  const subject = entered();
  const { identity, has_access_file } = state.server;
  const needed = [action.permission];
  if (subject.keepsVersion) needed.push("freeze");
  if (subject.skipsOvertaken) needed.push("cancel");
  const missing = needed.find((permission) => !may(permission, subject.key));
  const isAllowed = !missing;
  // Only set the text if it has changed, because screen readers announce an alert each time it is set.
  const warningText = visible(action.warning?.(subject) || "");
  if ($("action-warning").textContent !== warningText)
    $("action-warning").textContent = warningText;
  showInput("shorten", subject.endsEarlier);
  $("confirm").textContent = subject.shortens
    ? "Shorten freeze"
    : labelOf(action, subject);
  $("action-effect").textContent = visible(action.effect(subject));
  $("confirm").hidden = !isAllowed;
  $("confirm").disabled = Boolean(pending.isBusy);
  $("operator").hidden = !isAllowed;
  $("operator").textContent =
    `This action will be attributed to ${visible(identity)} in the audit log and wherever other users see the action.`;
  $("instead").hidden = isAllowed || Boolean(action.isRuledOut?.(subject));
  $("action-sign-in").hidden = isAllowed || !has_access_file;
  $("refusal").textContent =
    `${refusalCause(missing ?? action.permission)} You can also run the following command on the server's host, as root or as the user that runs the server:`;
  const command = commandText(name, subject);
  // Do not replace the command while it is selected for copying. Its duration changes every second, and new text would
  // clear the selection.
  const isSelected = $("command").contains(getSelection().anchorNode);
  if ($("command").textContent !== command && !isSelected)
    $("command").textContent = command;
}

/** Performs the action of the dialog. Closing the dialog does not cancel it. */
async function perform(event) {
  event.preventDefault();
  if ($("confirm").hidden || $("confirm").disabled) return;
  const chosen = pending;
  const subject = entered();
  chosen.isBusy = true;
  $("action-problem").textContent = "";
  updateAction();

  const outcome = await execute(chosen.action, subject);
  chosen.isBusy = false;
  // By now, the user may have closed the dialog, or opened another one, which this outcome must leave alone.
  if (pending !== chosen || !$("action").open) {
    const title = titleOf(chosen.action, subject, subject.key);
    showResult(chosen, outcome, `${title} – `);
  } else if (outcome.problem) {
    keepOpen(outcome, subject);
  } else {
    showResult(chosen, outcome, "");
    $("action").close();
  }
  request("load");
}

/** Shows a problem in the dialog, with the current facts, so that the user can correct the input or confirm again. */
function keepOpen({ problem, facts, isUnchanged }, subject) {
  if (facts && entered().key === subject.key) {
    pending.facts = { ...pending.facts, ...facts };
  } else if (isUnchanged) {
    showFacts();
  }
  updateAction();
  $("action-problem").textContent = visible(problem);
}

/** Shows an outcome above the view. It replaces only the results that were there before its dialog covered them. */
function showResult({ seenResults }, { text, notes, problem }, title) {
  for (const result of seenResults) result.remove();
  const attributes = { class: problem ? "bad" : null };
  $("result").append(element("div", attributes, title, problem ?? text, notes));
}

$("action").addEventListener("submit", perform);
$("action").addEventListener("input", () => {
  if (getSelection().containsNode($("command"), true)) getSelection().empty();
  $("action-problem").textContent = "";
  updateAction();
});
$("key").addEventListener("input", showFacts);
$("action-sign-in").addEventListener("click", openSignIn);
$("dismiss").addEventListener("click", () => $("result").replaceChildren());
