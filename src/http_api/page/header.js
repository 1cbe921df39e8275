// Shows which server this is, and the links to the views.

import { base } from "./api.js";
import { $, element, externalLink, patch } from "./elements.js";
import { shownKey, visible } from "./names.js";
import {
  isServerGone,
  otherServersNotice,
  serversTable,
  standbyNotice,
} from "./servers.js";
import { currentPlace, homePrefix, link, state } from "./state.js";
import { counted, seconds } from "./text.js";
import { exactTime } from "./times.js";

/** How long the banner about a failover is shown. */
const RECENT_TAKE_OVER_MINUTES = 60;

const TABS = {
  "": "Overview",
  locks: "Locks",
  jobs: "Jobs",
  pools: "Pools",
  freezes: "Freezes",
};

/**
 * Returns a link to the metrics, which are on a separate port. If that port is bound to loopback and the user is on
 * another host, returns the address as plain text, because a link would point to the user's own machine.
 */
function metricsLink(address) {
  const url = new URL(`http://${address}/metrics`);
  const isLoopback = (host) => /^(localhost|127\.[\d.]+|\[::1\])$/.test(host);
  if (["0.0.0.0", "[::]"].includes(url.hostname))
    url.hostname = location.hostname;
  if (isLoopback(url.hostname) && !isLoopback(location.hostname))
    return element("span", {}, `metrics at ${address} on the server`);
  return externalLink(url, "Metrics");
}

function roleFact(isActive) {
  if (isServerGone()) return element("span", { class: "bad" }, "unavailable");
  if (!isActive) return element("span", { class: "bad" }, "standby");
  return element("span", {}, "active");
}

function serverFacts({
  version,
  store,
  is_active,
  partition,
  metrics_address,
}) {
  return [
    element("span", {}, `Ticketlock ${version}`),
    element("span", {}, `${store} store`),
    roleFact(is_active),
    partition && element("span", {}, `partition ${partition}`),
    metrics_address && metricsLink(metrics_address),
    externalLink(`${base}/openapi.json`, "API"),
  ].filter(Boolean);
}

/** Returns the notice about this server's role, or null if it has been active for a long time. */
function roleNotice({ is_active, since_take_over }) {
  if (isServerGone()) return otherServersNotice();
  if (!is_active) return standbyNotice();
  // Round up to minutes, because screen readers announce a notice each time it changes.
  const minutes = Math.floor(seconds(since_take_over) / 60) + 1;
  if (!since_take_over || minutes > RECENT_TAKE_OVER_MINUTES) return null;
  return `This server became active in a failover less than ${counted(minutes, "minute")} ago.`;
}

/** Returns the banners that every view shows: health warnings, the server's role and paused auto-refresh. */
function serverNotices(server) {
  const texts = [roleNotice(server)].filter(Boolean);
  if (state.isPaused)
    texts.push(
      `Auto-refresh is paused. Showing data from ${exactTime(state.loadedAt)}. Locks and jobs are not affected.`,
    );
  return [
    ...server.warnings.map(({ message }) =>
      element("p", { class: "banner bad" }, message),
    ),
    ...texts.map((text) => element("p", { class: "banner waiting" }, text)),
  ];
}

export function renderHeader() {
  const { server, token } = state;
  const place = currentPlace();
  const prefix = homePrefix();
  const name = visible(server?.name || location.host);
  const current = place.key ? "locks" : place.view;
  $("home").href = link({ prefix });
  $("name").textContent = name;
  $("logo").style.backgroundImage = `url("${$("mark").href}")`;
  // Derive a color from the server's name, so that two servers are hard to confuse.
  const hue = [...name].reduce(
    (sum, letter) => (sum * 31 + letter.codePointAt(0)) % 360,
    0,
  );
  document.documentElement.style.setProperty(
    "--server",
    server?.name ? `oklch(62% .19 ${hue})` : "var(--line)",
  );
  const title = place.key ? shownKey(place.key) : (TABS[current] ?? "");
  document.title = `${title} – ${name} – Ticketlock`;
  patch($("facts"), server ? serverFacts(server) : []);
  patch($("notices"), server ? serverNotices(server) : []);
  // A standby has no data for any view, so it lists the servers on all of them.
  const listsServers = (!current || !server?.is_active) && !state.needsToken;
  const servers = listsServers && serversTable();
  patch($("servers"), servers ? [servers] : []);
  const tab = ([view, label]) =>
    element(
      "a",
      {
        href: link({ view, prefix }),
        "aria-current": view === current && "page",
      },
      label,
    );
  patch($("tabs"), Object.entries(TABS).map(tab));
  $("account").hidden = !server?.has_access_file && !token;
  $("account").textContent = accountLabel(token, server?.identity);
}

function accountLabel(token, identity) {
  if (!token) return "Sign in";
  return identity ? `Sign out (${visible(identity)})` : "Sign out";
}
