// The dialogs for actions and for signing in.

const STOP = "The holder is told so, and ticketlock lock then ends its command.";
const GONE = "Nothing was changed, because that has ended in the meantime.";

/**
 * Each action has the permission and the path of its call. `fields` returns the rest of the request, `options` the same for the command,
 * and `result` a text for the response.
 */
const ACTIONS = {
  ask: {
    label: "Ask to finish", permission: "revoke", path: "force-unlock", command: "revoke", time: "within",
    effect: ({ owner }) => `${owner} is asked to release the lock. After this time, the lock is taken away, even if its work is still running. ${STOP}`,
    fields: ({ fencing_token }, time) => ({ fencing_token, within: time }),
    options: (_, time) => ["--within", time],
    result: ({ owner }) => owner && `${owner} was asked to finish.`,
  },
  take: {
    label: "Take away", permission: "revoke", path: "force-unlock", command: "force-unlock",
    effect: ({ owner }) => `The next client gets the lock, although the work of ${owner} may still be running. ${STOP}`,
    fields: ({ fencing_token }) => ({ fencing_token }),
    options: ({ fencing_token }) => ["--token", fencing_token],
    result: ({ owner }) => owner && `The lock was taken away from ${owner}.`,
  },
  remove: {
    label: "Remove", permission: "cancel", path: "cancel-ticket", command: "cancel",
    effect: ({ owner }) => `The request of ${owner} leaves the queue, and fails with your reason.`,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    result: ({ owner }) => owner && `${owner} was removed from the queue.`,
  },
  hold: {
    label: "Freeze", permission: "hold", path: "hold", command: "hold", time: "until",
    effect: () => "You take the lock by hand, and keep it until this time or until you release it. Clients that already hold it or wait for it come first.",
    fields: (_, time) => ({ duration: time }),
    options: (_, time) => ["--for", time],
    result: ({ is_held, until }) => `${is_held ? "The lock is held" : "The request waits in the queue, and then holds the lock"} until ${clockTime(until)}.`,
  },
  extend: {
    label: "Extend", permission: "hold", path: "extend-hold", command: "extend", time: "until",
    effect: ({ owner }) => `The freeze of ${owner} gets a new end and a new reason.`,
    fields: ({ ticket }, time) => ({ ticket, duration: time }),
    options: ({ ticket }, time) => ["--ticket", ticket, "--for", time],
    result: ({ until }) => until && `The new end is ${clockTime(until)}.`,
  },
  release: {
    label: "Release", permission: "hold", path: "release-hold", command: "release",
    effect: ({ owner }) => `This ends the freeze of ${owner}.`,
    fields: ({ ticket }) => ({ ticket }),
    options: ({ ticket }) => ["--ticket", ticket],
    result: ({ released }) => released && "The lock was released.",
  },
};
ACTIONS.unblock = {
  ...ACTIONS.take,
  label: "Unblock",
  effect: () => "The next client gets the lock at once, although the last holder has asked for a delay.",
  result: ({ owner }) => owner && "The lock is not blocked any more.",
};

/** The action of the open dialog, with its key and client. It does not change when the view does. */
let pending;

function actionButton(name, key, client) {
  const action = ACTIONS[name], attributes = { "aria-label": client.owner && `${action.label}: ${visible(client.owner)}` };
  return button(`${name} ${client.ticket}`, action.label, () => openAction({ action, key, client }), attributes);
}

/** Converts a time into the value of an input, which is in local time. */
function inputTime(time) {
  return new Date(time - 60000 * new Date(time).getTimezoneOffset()).toISOString().slice(0, 16);
}

function openAction(chosen) {
  pending = chosen;
  const { action, key, client } = chosen, earlier = action === ACTIONS.extend ? client.metadata : {};
  $("action-title").textContent = `${action.label}: ${shownKey(key)}`;
  $("action-effect").textContent = visible(action.effect(client));
  $("confirm").textContent = action.label;
  $("action-problem").textContent = "";
  $("reason").value = earlier.reason ?? "";
  $("within-field").hidden = action.time !== "within";
  $("until-field").hidden = $("until").disabled = action.time !== "until";
  const last = Date.now() + 30 * 86400e3, proposed = (earlier.until ? Date.parse(earlier.until) : Date.now()) + 3600e3;
  Object.assign($("until"), { required: true, min: inputTime(Date.now() + 60e3), max: inputTime(last), value: inputTime(Math.min(last, proposed)) });
  updateAction();
  $("action").showModal();
}

function chosenTime() {
  const length = pending.action.time === "until" ? Math.ceil((Date.parse($("until").value) - Date.now()) / 1000) : $("within").value;
  return `${length || 0}s`;
}

/** Offers the action if the user may perform it, and otherwise shows the command for it. */
function updateAction() {
  if (!pending) return;
  const { action, key, client } = pending, { identity, has_access_file, permissions } = state.viewer;
  const isAllowed = permissions.includes(action.permission);
  $("confirm").hidden = !isAllowed;
  $("instead").hidden = isAllowed;
  $("action-sign-in").hidden = isAllowed || !has_access_file;
  const cause = !has_access_file ? "This page only reads, because the server has no access file."
    : identity ? `${identity} does not have the permission "${action.permission}" for this key.`
      : `Sign in with a token that has the permission "${action.permission}".`;
  $("refusal").textContent = `${cause} On the machine of the server, its user can run:`;
  const options = [action.command, ...action.options(client, chosenTime())].map(quoted).join(" ");
  const command = `ticketlock ${options} --reason=${quoted($("reason").value || "REASON")} -- ${quoted(key)}`;
  if ($("command").textContent !== command && !$("command").contains(getSelection().anchorNode)) $("command").textContent = command;
}

async function perform(event) {
  event.preventDefault();
  if ($("confirm").hidden || $("confirm").disabled) return;
  const { action, key, client } = pending;
  $("confirm").disabled = true;
  try {
    const response = await call(action.path, {}, { key, reason: $("reason").value, ...action.fields(client, chosenTime()) });
    $("result").textContent = visible(action.result(response) || GONE);
    $("action").close();
  } catch (error) {
    const isUnknown = !error.status || error.status >= 500;
    $("action-problem").textContent = error.message + (isUnknown ? " It may have happened nevertheless, so look before you repeat it." : "");
  }
  $("confirm").disabled = false;
  load();
}

function openSignIn() {
  $("sign-in-problem").textContent = "";
  $("sign-in").showModal();
}

async function signIn(event) {
  event.preventDefault();
  const token = $("token").value.trim();
  try {
    if (!/^[ -~]+$/.test(token)) throw new Error("This is not a token: it contains other characters than ASCII.");
    await call("info", {}, undefined, token);
  } catch (error) {
    $("sign-in-problem").textContent = error.message;
    return;
  }
  Object.assign(state, { token, signedOut: "" });
  $("sign-in").close();
  $("action-problem").textContent = "";
  load();
}

function signOut(cause) {
  Object.assign(state, { token: "", signedOut: cause, data: null, viewer: { identity: "", has_access_file: true, permissions: [] } });
}

$("action").addEventListener("submit", perform);
$("action").addEventListener("input", () => {
  if (getSelection().containsNode($("command"), true)) getSelection().empty();
  updateAction();
});
$("action-sign-in").addEventListener("click", openSignIn);
$("sign-in").addEventListener("submit", signIn);
$("sign-in").addEventListener("close", () => { $("token").value = ""; });
for (const close of document.querySelectorAll("[data-close]")) close.addEventListener("click", () => close.closest("dialog").close());
