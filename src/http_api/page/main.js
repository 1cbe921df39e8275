// Loads and renders the view that the URL selects, and refreshes it while the page is visible.

import { call } from "./api.js";
import { updateAction } from "./dialog.js";
import { $, clicks, patch } from "./elements.js";
import { renderHeader } from "./header.js";
import { isServerGone, loadServerInfo } from "./servers.js";
import { keepToken, renderSignIn, restoreToken, signOut } from "./session.js";
import { currentPlace, homePrefix, isForbidden, link, state } from "./state.js";
import { exactTime } from "./times.js";
import { freezesView } from "./views/freezes.js";
import { jobsView } from "./views/jobs.js";
import { keyView } from "./views/key.js";
import { locksView } from "./views/locks.js";
import { overviewView } from "./views/overview.js";
import { poolsView } from "./views/pools.js";
import { forgetVisits, lastVisit, rememberView } from "./visits.js";

const REFRESH_MS = 2000;
const REFRESH_MS_MAX = 10000;
/**
 * The locks view waits this multiple of its request's duration between refreshes, up to `REFRESH_MS_MAX`, so that an
 * open page takes little of a large server's time.
 */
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

/** The number of the latest `load` call. Responses to earlier ones are ignored. */
let requests = 0;
let timer = 0;
/** The position to scroll to once the place in the URL is shown, or null to stay. */
let arrivalY = null;

/**
 * Returns the current place. If its prefix is broader than the user's home prefix, or has no keys that the user may
 * inspect, first redirects to the home prefix. The view of a single key is never redirected.
 */
function allowedPlace() {
  const place = currentPlace();
  const isWithin =
    place.prefix.startsWith(homePrefix()) && !isForbidden(place.prefix);
  if (place.key || isWithin) return place;
  history.replaceState(
    history.state,
    "",
    link({ ...place, prefix: homePrefix() }),
  );
  return currentPlace();
}

/** Loads and shows the current view, and schedules the next refresh. */
async function load() {
  clearTimeout(timer);
  requests += 1;
  const number = requests;
  let pause = REFRESH_MS;
  let hasAnswered = false;
  try {
    const server = await call("server", {});
    const info = await loadServerInfo(server);
    if (number !== requests) return;
    hasAnswered = true;
    state.server = server;
    state.info = info;
    state.isUnreachable = false;
    const place = allowedPlace();
    // Show warnings and standbys now, because loading the view may block on the store.
    if (server.warnings.length || (info && state.data)) renderHeader();
    const start = performance.now();
    const data = await viewOf(place).load(place);
    if (number !== requests) return;
    if (viewOf(place) === locksView) {
      const tookMs = performance.now() - start;
      pause = Math.min(REFRESH_MS_MAX, Math.max(pause, PAUSE_FACTOR * tookMs));
    }
    const isOtherPlace = link(place) !== link(state.place);
    // The earlier extra data gives the rows the heights that they had at the remembered scroll position.
    if (!state.data || isOtherPlace)
      state.extra = lastVisit(place)?.view.extra ?? null;
    state.needsToken = false;
    state.data = data;
    state.place = place;
    state.loadedAt = Date.now();
    state.problem = "";
  } catch (error) {
    if (number !== requests) return;
    if (!hasAnswered)
      state.isUnreachable = !error.status || error.status >= 500;
    if (error.status === 401 && state.token) {
      signOut("Your access token expired or was removed. Sign in again.");
      return;
    }
    noteLoadFailure(error);
  }
  render();
  arrive();
  if (state.data && !state.problem) {
    rememberView();
    await loadExtra(number);
  }
  if (number === requests) timer = setTimeout(refresh, pause);
}

/** Moves the focus and the scroll position into a view that has just replaced another. */
function arrive() {
  if (arrivalY === null) return;
  if (document.activeElement !== $("query"))
    $("view").focus({ preventScroll: true });
  scrollTo(0, arrivalY);
  arrivalY = null;
}

/** Loads the optional extra data for a view that is already shown. If that fails, the view is rendered without it. */
async function loadExtra(number) {
  const { place } = state;
  const loading = viewOf(place).loadExtra?.(place);
  if (!loading) return;
  const extra = await loading.catch(() => null);
  if (number !== requests) return;
  state.extra = extra;
  render();
  rememberView();
}

/**
 * Records the message for a failed request. The place's last data is shown, unless it would mislead or the user may
 * no longer see it.
 */
function noteLoadFailure(error) {
  const isDenied = [401, 403].includes(error.status);
  // Status 421 means that the keys now belong to another partition, where they may be held.
  const hasMoved = error.status === 421;
  if (isDenied || hasMoved) forgetVisits();
  Object.assign(state, lastVisit(currentPlace())?.view ?? { data: null });
  state.needsToken =
    isDenied && !state.token && state.server?.has_access_file !== false;
  // A standby rejects every view, which its own banner explains.
  const isStandby = error.status === 503 && state.server?.is_active === false;
  if (state.needsToken || (isStandby && !state.data && !isServerGone())) {
    state.problem = "";
  } else if (state.data) {
    state.problem = `${error.message} Showing data from ${exactTime(state.loadedAt)}. Retrying automatically.`;
  } else {
    state.problem = error.message;
  }
}

function refresh() {
  if (!state.isPaused && !document.hidden) load();
}

/** Renders the most recently loaded data. If the focused element is replaced, its replacement gets the focus. */
function render() {
  const { data, place } = state;
  const view = $("view");
  const focusedId =
    view.contains(document.activeElement) && document.activeElement.dataset.id;
  const parts = data ? viewOf(place).render(data, place, state.extra) : [];
  patch(view, parts.flat().filter(Boolean));
  if (focusedId && document.activeElement.dataset.id !== focusedId) {
    const controls = [...view.querySelectorAll("a, button")];
    const successor = controls.find(
      (control) => control.dataset.id === focusedId,
    );
    (successor ?? view).focus({ preventScroll: true });
  }
  view.classList.toggle("stale", Boolean(state.problem) || state.isPaused);
  // Only set the text if it has changed, because screen readers announce an alert each time it is set.
  const problem = [state.signedOut, state.problem].filter(Boolean).join(" ");
  if ($("problem").textContent !== problem) $("problem").textContent = problem;
  renderHeader();
  renderSignIn();
  updateAction();
}

/** Loads the place in the current URL, and clears the previous place's result and dialog. */
function navigate() {
  keepToken();
  history.replaceState({ ...history.state, isVisited: true }, "");
  if (document.activeElement !== $("query"))
    $("query").value = currentPlace().search;
  $("result").textContent = "";
  $("action").close();
  load();
}

/**
 * Navigates to the results for the search field's text. A search adds one browser history entry, not one per keystroke.
 */
function search() {
  const place = currentPlace();
  const address = link({
    view: "locks",
    prefix: homePrefix(),
    search: $("query").value.trim(),
  });
  if (place.search) {
    history.replaceState(null, "", address);
  } else {
    history.pushState(null, "", address);
  }
  navigate();
}

/** Applies the text of the view's filter field, without adding a history entry. */
function applyFilter(text) {
  const place = { ...currentPlace(), filter: text.trim(), offset: "" };
  history.replaceState(history.state, "", link(place));
  load();
}

function toggleExactTimes() {
  state.showsExactTimes = !state.showsExactTimes;
  $("exact-times").setAttribute("aria-pressed", state.showsExactTimes);
  render();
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
$("view").addEventListener("input", ({ target }) => {
  clearTimeout(typing);
  typing = setTimeout(applyFilter, TYPING_MS, target.value);
});
$("view").addEventListener("click", (event) => {
  const click = clicks.get(event.target.closest("button"));
  click?.();
  // Clicking a time toggles exact times, because phones have no tooltips.
  if (event.target.closest("time")) toggleExactTimes();
});
$("exact-times").addEventListener("click", toggleExactTimes);
$("pause").addEventListener("click", () => {
  state.isPaused = !state.isPaused;
  $("pause").setAttribute("aria-pressed", state.isPaused);
  load();
});
addEventListener("hashchange", () => {
  clearTimeout(typing);
  const place = currentPlace();
  if ($("filter")) $("filter").value = place.filter;

  // If only the sort order has changed, leave the focus on the column that was clicked.
  const unsorted = (any) => link({ ...any, order: "", reversed: "" });
  const isReordered = state.data && unsorted(place) === unsorted(state.place);
  // Only Back and Forward lead to an entry that has been visited.
  const earlier = history.state?.isVisited && lastVisit(place);
  arrivalY = earlier?.scrollY ?? (isReordered ? null : 0);
  navigate();
});
addEventListener("ticketlock-load", load);
addEventListener("ticketlock-render", render);
document.addEventListener("visibilitychange", refresh);
for (const close of document.querySelectorAll("[data-close]"))
  close.addEventListener("click", () => close.closest("dialog").close());
restoreToken();
navigate();
