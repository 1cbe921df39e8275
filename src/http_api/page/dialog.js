// The dialog that asks for the reason of an action, and performs it.

import { ACTIONS } from "./actions.js";
import { call } from "./api.js";
import { $, button } from "./elements.js";
import { openSignIn } from "./session.js";
import { may, request, state } from "./state.js";
import { quoted, shownKey, visible } from "./text.js";

const GONE = "Nothing was changed, because that has ended in the meantime.";

/** The action of the open dialog. It does not change when the view does. */
let pending;

/**
 * Returns the button for an action. `subject` is a holder, a waiter or whatever else the action needs. With `asksKey`, the user can change
 * the key.
 */
export function actionButton(name, key, subject = {}) {
  const action = ACTIONS[name],
    target = subject.member || subject.owner || subject.title;
  const attributes = {
    "aria-label": target ? `${action.label}: ${visible(target)}` : null,
  };
  return button(
    `${name} ${key} ${subject.ticket ?? target}`,
    action.label,
    () => openAction({ name, action, subject: { ...subject, key } }),
    attributes,
  );
}

/** Converts a time into the value of an input, which is in local time. */
function inputTime(time) {
  return new Date(time - 60000 * new Date(time).getTimezoneOffset())
    .toISOString()
    .slice(0, 16);
}

function openAction(chosen) {
  pending = chosen;
  const { name, action, subject } = chosen,
    earlier = name === "extend" ? subject.metadata : {};
  $("action-title").textContent =
    subject.asksKey || !subject.key
      ? action.label
      : `${action.label}: ${shownKey(subject.key)}`;
  $("confirm").textContent = action.label;
  $("action-problem").textContent = "";
  $("key-label").textContent = action.keyInput ?? "";
  for (const input of ["key", "members", "within", "until"]) {
    $(input).parentElement.hidden = $(input).disabled = !(input === "key"
      ? subject.asksKey
      : action.inputs?.includes(input));
  }
  $("key").value = subject.key;
  $("members").value = subject.members ?? "";
  $("reason").value = earlier.reason ?? "";
  const last = Date.now() + 30 * 86400e3,
    proposed =
      (earlier.until ? Date.parse(earlier.until) : Date.now()) + 3600e3;
  Object.assign($("until"), {
    min: inputTime(Date.now() + 60e3),
    max: inputTime(last),
    value: inputTime(Math.min(last, proposed)),
  });
  updateAction();
  $("action").showModal();
}

/** Returns the subject of the action with the values that the user has entered. */
function entered() {
  const { action, subject } = pending;
  const length = action.inputs?.includes("until")
    ? Math.ceil((Date.parse($("until").value) - Date.now()) / 1000)
    : $("within").value;
  return {
    ...subject,
    key: subject.asksKey ? $("key").value : subject.key,
    members: $("members").value,
    time: `${length || 0}s`,
  };
}

/** Offers the action if the user may perform it, and otherwise shows the command for it. */
export function updateAction() {
  if (!pending) return;
  const { name, action } = pending,
    subject = entered(),
    { identity, has_access_file } = state.server;
  const isAllowed = may(action.permission, subject.key);
  $("action-effect").textContent = visible(action.effect(subject));
  $("confirm").hidden = $("operator").hidden = !isAllowed;
  $("operator").textContent =
    `Others and the audit log will see that ${visible(identity)} did this.`;
  $("instead").hidden = isAllowed;
  $("action-sign-in").hidden = isAllowed || !has_access_file;
  const cause = !has_access_file
    ? "This page only reads, because the server has no access file."
    : identity
      ? `${visible(identity)} does not have the permission "${action.permission}" here.`
      : `Sign in with a token that has the permission "${action.permission}".`;
  $("refusal").textContent =
    `${cause} On the machine of the server, its user can run:`;
  const words = [
    ...(action.options?.(subject) ?? []),
    `--reason=${$("reason").value || "REASON"}`,
    ...(action.operands?.(subject) ?? ["--", subject.key]),
  ];
  const command = `ticketlock ${name} ${words.map(quoted).join(" ")}`;
  if (
    $("command").textContent !== command &&
    !$("command").contains(getSelection().anchorNode)
  )
    $("command").textContent = command;
}

async function perform(event) {
  event.preventDefault();
  if ($("confirm").hidden || $("confirm").disabled) return;
  const { action } = pending,
    subject = entered();
  $("confirm").disabled = true;
  try {
    const response = await call(
      action.path,
      {},
      {
        key: subject.key,
        reason: $("reason").value,
        ...action.fields?.(subject),
      },
    );
    const result = action.result(response, subject);
    $("result").textContent = visible(
      result ? `${result} Done by ${state.server.identity}.` : GONE,
    );
    $("action").close();
  } catch (error) {
    const isUnknown = !error.status || error.status >= 500;
    $("action-problem").textContent =
      error.message +
      (isUnknown
        ? " It may have happened nevertheless, so look before you repeat it."
        : "");
  }
  $("confirm").disabled = false;
  request("load");
}

$("action").addEventListener("submit", perform);
$("action").addEventListener("input", () => {
  if (getSelection().containsNode($("command"), true)) getSelection().empty();
  updateAction();
});
$("action-sign-in").addEventListener("click", openSignIn);
