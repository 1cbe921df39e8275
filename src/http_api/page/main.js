// Loads the data of the view that the address names, and repeats that while the page is visible.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
// A proxy can serve this page below a prefix, with or without a slash at its end.
const base = location.origin + location.pathname.replace(/\/+$/, "");

const state = {
  /** It is never stored, because other applications below the same host name could read it. */
  token: "",
  /** The reason why the page has dropped the token. */
  signedOut: "",
  viewer: { identity: "", has_access_file: false, permissions: [] },
  /** The latest response, the place that it belongs to, and the time at which it arrived. */
  data: null, place: {}, loadedAt: 0,
  problem: "",
  isPaused: false,
  /** The number of the latest request. Responses to earlier ones are ignored. */
  requests: 0,
  timer: 0,
};

const link = place => "#" + new URLSearchParams(Object.entries(place).filter(([, value]) => value));
const currentPlace = () => ({ key: "", prefix: "", page: "", ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))) });

/** Calls the API. An error has a message for people, and a `status` if the server itself has answered. */
async function call(path, query, body, token = state.token) {
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const request = { headers, method: body ? "POST" : "GET", body: JSON.stringify(body), cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(`${base}/v1/${path}?${new URLSearchParams(query)}`, request).catch(() => null);
  if (!response) throw new Error("The server does not answer.");
  const answer = await response.json().catch(() => null);
  if (response.ok && answer) return answer;
  if (!answer?.detail) throw new Error(`A proxy has answered instead of the server: HTTP ${response.status}.`);
  throw Object.assign(new Error(`The server says: ${visible(answer.detail)}.`), { status: response.status });
}

async function load() {
  clearTimeout(state.timer);
  const place = currentPlace(), request = ++state.requests;
  const reading = place.key ? call("report", { key: place.key }) : call("overview", { prefix: place.prefix, page_token: place.page });
  const { data, error } = await reading.then(data => ({ data }), error => ({ error }));
  if (request !== state.requests) return;
  if (data) {
    Object.assign(state, { data, place, viewer: data.viewer, loadedAt: Date.now(), problem: "" });
  } else if (error.status === 401 && state.token) {
    signOut("Your token has expired or was removed. Sign in again.");
    return load();
  } else {
    const isDenied = [401, 403].includes(error.status);
    if (isDenied) state.viewer = { identity: state.token ? state.viewer.identity : "", has_access_file: true, permissions: [] };
    // After 421, the keys belong to another partition, in which they can be held.
    if (isDenied || error.status === 421 || link(place) !== link(state.place)) state.data = null;
    const kept = state.data ? ` This is the state of ${clockTime(state.loadedAt)}. The page keeps trying.` : "";
    state.problem = isDenied && !state.token ? "Sign in to see these locks." : error.message + kept;
  }
  render();
  state.timer = setTimeout(() => state.isPaused || document.hidden || load(), REFRESH_MS);
}

function render() {
  const { data, place, viewer } = state, view = $("view");
  const focused = view.contains(document.activeElement) && document.activeElement.dataset.id;
  patch(view, data ? (place.key ? report(data) : overview(data, place)).filter(Boolean) : []);
  if (focused && !view.contains(document.activeElement)) {
    ([...view.querySelectorAll("a, button")].find(it => it.dataset.id === focused) ?? view).focus({ preventScroll: true });
  }
  view.classList.toggle("stale", Boolean(state.problem) || state.isPaused);
  // Screen readers repeat an alert whenever it is set.
  const problem = state.signedOut || state.problem;
  if ($("problem").textContent !== problem) $("problem").textContent = problem;
  $("account").hidden = !viewer.has_access_file;
  $("account").textContent = state.token ? `Sign out (${viewer.identity})` : "Sign in";
  document.title = data && place.key ? `${shownKey(place.key)} – Ticketlock` : "Ticketlock";
  updateAction();
}

async function navigate() {
  const { key, prefix } = currentPlace();
  // A client that may only see some keys needs its prefix to return to the overview.
  if (!key) $("prefix").value = prefix;
  if (!state.place.key || !key) $("home").href = link({ prefix: key && state.place.prefix });
  $("result").textContent = "";
  $("action").close();
  await load();
}

$("view").addEventListener("click", event => clicks.get(event.target.closest("button"))?.());
$("prefix").addEventListener("input", () => {
  history[currentPlace().key ? "pushState" : "replaceState"](null, "", link({ prefix: $("prefix").value }));
  navigate();
});
$("search").addEventListener("submit", event => {
  event.preventDefault();
  location.hash = link({ key: $("prefix").value });
});
$("pause").addEventListener("click", () => {
  $("pause").setAttribute("aria-pressed", state.isPaused = !state.isPaused);
  load();
});
$("account").addEventListener("click", () => {
  if (!state.token) return openSignIn();
  signOut("");
  load();
});
addEventListener("hashchange", async () => {
  await navigate();
  $("view").focus({ preventScroll: true });
  scrollTo(0, 0);
});
document.addEventListener("visibilitychange", () => document.hidden || state.isPaused || load());
navigate();
