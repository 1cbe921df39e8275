// Loads the data of the view that the address names, and repeats that while the page is visible.

import { call } from "./api.js";
import { updateAction } from "./dialog.js";
import { $, clicks, patch } from "./elements.js";
import { renderHeader } from "./header.js";
import { keepToken, restoreToken, signOut } from "./session.js";
import { currentPlace, link, may, prefixesOf, rootOf, state } from "./state.js";
import { clockTime } from "./text.js";
import { freezesView } from "./views/freezes.js";
import { jobsView } from "./views/jobs.js";
import { keyView } from "./views/key.js";
import { locksView } from "./views/locks.js";
import { overviewView } from "./views/overview.js";
import { poolsView } from "./views/pools.js";

const REFRESH_MS = 2000;
const REFRESH_MS_MAX = 10000;
/** The pause is this many times as long as the request, so that a page needs little of the time of a large server. */
const PAUSE_FACTOR = 100;
const TYPING_MS = 250;

const VIEWS = new Map([
  ["locks", locksView],
  ["jobs", jobsView],
  ["pools", poolsView],
  ["freezes", freezesView],
]);
const viewOf = (place) =>
  place.key ? keyView : (VIEWS.get(place.view) ?? overviewView);

/** The number of the latest request. Responses to earlier ones are ignored. */
let requests = 0;
let timer = 0;

/** Returns the place of the address. If the user may not see all of its keys, it is first changed to some that the user may see. */
function allowedPlace() {
  const place = currentPlace();
  if (
    place.key ||
    may("inspect", place.prefix) ||
    !prefixesOf("inspect").length
  )
    return place;
  history.replaceState(
    history.state,
    "",
    link({ ...place, prefix: rootOf(place.prefix) }),
  );
  return currentPlace();
}

async function load() {
  clearTimeout(timer);
  const number = ++requests;
  let pause = REFRESH_MS;
  try {
    const server = await call("server", {});
    if (number !== requests) return;
    state.server = server;
    const place = allowedPlace(),
      start = performance.now(),
      data = await viewOf(place).load(place);
    if (number !== requests) return;
    if (viewOf(place) === locksView)
      pause = Math.min(
        REFRESH_MS_MAX,
        Math.max(pause, PAUSE_FACTOR * (performance.now() - start)),
      );
    Object.assign(state, { data, place, loadedAt: Date.now(), problem: "" });
  } catch (error) {
    if (number !== requests) return;
    if (error.status === 401 && state.token)
      return signOut("Your token has expired or was removed. Sign in again.");
    const isDenied = [401, 403].includes(error.status);
    // After 421, the keys belong to another partition, in which they can be held.
    if (
      isDenied ||
      error.status === 421 ||
      link(currentPlace()) !== link(state.place)
    )
      state.data = null;
    const kept = state.data
      ? ` This is the state of ${clockTime(state.loadedAt)}. The page keeps trying.`
      : "";
    state.problem =
      isDenied && !state.token
        ? "Sign in to see these locks."
        : error.message + kept;
  }
  render();
  timer = setTimeout(() => state.isPaused || document.hidden || load(), pause);
}

function render() {
  const { data, place } = state,
    view = $("view");
  const focused =
    view.contains(document.activeElement) && document.activeElement.dataset.id;
  patch(
    view,
    data ? viewOf(place).render(data, place).flat().filter(Boolean) : [],
  );
  if (focused && document.activeElement.dataset.id !== focused) {
    (
      [...view.querySelectorAll("a, button")].find(
        (it) => it.dataset.id === focused,
      ) ?? view
    ).focus({ preventScroll: true });
  }
  view.classList.toggle("stale", Boolean(state.problem) || state.isPaused);
  // Screen readers repeat an alert whenever it is set.
  const problem = state.signedOut || state.problem;
  if ($("problem").textContent !== problem) $("problem").textContent = problem;
  renderHeader();
  updateAction();
}

function navigate() {
  keepToken();
  if (document.activeElement !== $("query"))
    $("query").value = currentPlace().search;
  $("result").textContent = "";
  $("action").close();
  return load();
}

/** Each search is one entry of the history, however many letters it has. */
function search() {
  const place = currentPlace(),
    wanted = {
      view: "locks",
      prefix: rootOf(place.key || place.prefix),
      search: $("query").value,
    };
  history[place.search ? "replaceState" : "pushState"](null, "", link(wanted));
  navigate();
}

let typing = 0;
$("query").addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(search, TYPING_MS);
});
$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  clearTimeout(typing);
  search();
});
$("view").addEventListener("click", (event) =>
  clicks.get(event.target.closest("button"))?.(),
);
$("pause").addEventListener("click", () => {
  $("pause").setAttribute("aria-pressed", (state.isPaused = !state.isPaused));
  load();
});
addEventListener("hashchange", async () => {
  clearTimeout(typing);
  const before = state.place;
  await navigate();
  // A column that was clicked keeps the focus.
  if (
    ["view", "key", "prefix", "client", "offset"].every(
      (name) => before[name] === state.place[name],
    )
  )
    return;
  if (document.activeElement !== $("query"))
    $("view").focus({ preventScroll: true });
  scrollTo(0, 0);
});
addEventListener("ticketlock-load", load);
addEventListener("ticketlock-render", render);
document.addEventListener(
  "visibilitychange",
  () => document.hidden || state.isPaused || load(),
);
for (const close of document.querySelectorAll("[data-close]"))
  close.addEventListener("click", () => close.closest("dialog").close());
restoreToken();
navigate();
