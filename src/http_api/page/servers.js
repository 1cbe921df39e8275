// Shows the servers of a shared store, and links to the other ones.

import { base, call } from "./api.js";
import { element, externalLink, note, table, webUrl } from "./elements.js";
import { badge } from "./icons.js";
import { currentPlace, link, state } from "./state.js";

const UNKNOWN_SERVER = { kind: "neutral", word: "unknown" };
const SERVER_STATES = {
  SERVER_STATE_ACTIVE: { kind: "running", word: "active" },
  SERVER_STATE_STANDBY: { kind: "good", word: "ready" },
  SERVER_STATE_LOADING: { kind: "waiting", word: "loading" },
  SERVER_STATE_NOT_READY: { kind: "bad", word: "not ready" },
  SERVER_STATE_STOPPED: { kind: "bad", word: "stopped" },
  SERVER_STATE_MISSING: { kind: "bad", word: "missing" },
};
const stateOf = (server) => SERVER_STATES[server.state] ?? UNKNOWN_SERVER;

/** Returns the response of `/v1/info`, or null for a store that cannot have standbys. */
export const loadServerInfo = ({ store }) =>
  ["postgres", "etcd"].includes(store) ? call("info", {}) : null;

/** Returns the servers of the store, starting with the one that has responded. */
const knownServers = () => state.info?.servers ?? [];

/** True if this page's server has stopped or is shutting down, so that its last known role no longer holds. */
export const isServerGone = () =>
  state.isUnreachable || knownServers()[0]?.state === "SERVER_STATE_STOPPED";

export const hasFailedServer = () =>
  knownServers().some((server) => stateOf(server).kind === "bad");

/** Returns a link to the current place at an address, or null if that is not a web address or is this page's own. */
function serverLink(address) {
  const url = webUrl(address);
  if (!url) return null;
  const root = url.origin + url.pathname.replace(/\/+$/, "");
  if (root === base) return null;
  return externalLink(`${root}/${link(currentPlace())}`, root);
}

export function standbyNotice() {
  const active = serverLink(state.info?.active_server);
  if (!active)
    return "This server is a standby. Open the active server's web UI to see locks.";
  return [
    "This server is a standby. Open this view on the active server: ",
    active,
  ];
}

/** Returns the links to the other servers, for a page whose server is gone, or null if there are none. */
export function otherServersNotice() {
  const others = knownServers().slice(1);
  const addresses = new Set([
    state.info?.active_server,
    ...others.map(({ address }) => address),
  ]);
  const links = [...addresses].map(serverLink).filter(Boolean);
  if (!links.length) return null;
  return [
    "Open this view on another server: ",
    links.map((other, index) => [index > 0 && ", ", other]),
  ];
}

/** Says whether a standby can take over now. */
function switchoverVerdict({ servers, knows_servers }) {
  const verdict = (kind, text) => element("span", { class: kind }, text);
  const unknown = (cause) =>
    verdict("neutral", `Standby readiness is unknown. ${cause}`);
  const words = servers.map((server) => stateOf(server).word);

  if (state.isPaused) return unknown("Auto-refresh is paused.");
  if (words.includes("ready"))
    return verdict("good", "A standby is ready. It is safe to switch over.");
  if (words.includes("loading"))
    return verdict(
      "waiting",
      "A standby is still loading the store. Wait until it is ready before you switch over.",
    );
  // The server hides even its own host from users who may not see the others.
  if (!servers[0].host) return unknown("Sign in to see the other servers.");
  if (!knows_servers)
    return unknown(
      "This server cannot read the status records in its database.",
    );
  if (words.includes("unknown"))
    return unknown("Waiting for the next report of another server.");
  if (servers.length === 1 && words.includes("active"))
    return verdict(
      "neutral",
      "No standby is known. Stopping this server can cause an outage.",
    );
  return verdict("bad", "No standby is ready. Do not switch over.");
}

const SERVER_COLUMNS = [
  {
    title: "State",
    cell: (server) => badge(stateOf(server).kind, stateOf(server).word),
    isNarrow: true,
  },
  {
    title: "Host",
    cell: (server) => [
      element("bdi", {}, server.host),
      server === knownServers()[0] && note("this server"),
    ],
  },
  { title: "Address", cell: ({ address }) => serverLink(address) ?? address },
  { title: "Version", cell: ({ version }) => version, isNarrow: true },
];

/** Returns the section that lists the servers, or null if the store is not shared or the list is outdated. */
export function serversTable() {
  if (!knownServers().length || isServerGone()) return null;
  // Keep the order when a proxy switches to another server.
  const servers = knownServers().toSorted((a, b) =>
    a.host.localeCompare(b.host, [], { numeric: true }),
  );
  return table("Servers", SERVER_COLUMNS, servers, {
    footer: switchoverVerdict(state.info),
  });
}
