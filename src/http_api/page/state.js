// The page's global state, and its *place*: the view, key or prefix, and filters that the URL fragment selects.

/** The server names at most this many prefixes for each permission. */
const PREFIXES_MAX = 100;

export const state = {
  token: "",
  /** The message that explains why the user was signed out. */
  signedOut: "",
  /** The latest response of `/v1/server`. */
  server: null,
  /** The latest response of `/v1/info`, which lists the servers. It is only loaded for a shared store. */
  info: null,
  /** True if the server did not answer the latest request for `server` or `info`. */
  isUnreachable: false,
  /** The view's data. `place` is the place that it belongs to, and `loadedAt` is when it arrived. */
  data: null,
  /** Optional data that is loaded after `data`, so that it never delays the view. */
  extra: null,
  place: {},
  loadedAt: 0,
  problem: "",
  /** True if the view can only be seen with a token. */
  needsToken: false,
  isPaused: false,
  showsExactTimes: false,
};

/** Asks main.js to "render" the current data again, or to "load" fresh data first. */
export const request = (what) => dispatchEvent(new Event(`ticketlock-${what}`));

/** Returns the URL fragment for a place, omitting empty values. */
export const link = (place) =>
  "#" + new URLSearchParams(Object.entries(place).filter(([, value]) => value));

/** Parses the URL fragment into a place. Missing values are empty strings. */
export function currentPlace() {
  const empty = {
    view: "",
    key: "",
    prefix: "",
    search: "",
    filter: "",
    client: "",
    order: "",
    reversed: "",
    offset: "",
  };
  const place = {
    ...empty,
    ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))),
  };
  return { ...place, search: place.search.trim() };
}

/** Returns the prefixes of the keys for which the user has a permission. */
export const prefixesOf = (permission) =>
  (state.server?.permissions ?? [])
    .filter((rule) => rule.permission === permission)
    .map((rule) => rule.prefix);

export const may = (permission, key) =>
  prefixesOf(permission).some((prefix) => key.startsWith(prefix));

/** True if a freeze or manual hold of this operator was made in the web UI with the user's identity. */
export const isOwn = (operator) => operator === state.server.identity;

/** Returns the prefixes that the user may inspect, without those nested under another one. */
export function rootPrefixes() {
  const prefixes = prefixesOf("inspect");
  return prefixes.filter(
    (prefix) =>
      !prefixes.some((other) => other !== prefix && prefix.startsWith(other)),
  );
}

/** Returns the prefix at which the views show all keys that the user may inspect. */
export function homePrefix() {
  const roots = rootPrefixes();
  return roots.length === 1 ? roots[0] : "";
}

/** True if the user may inspect some keys, but certainly none with this prefix. */
export function isForbidden(prefix) {
  const prefixes = prefixesOf("inspect");
  if (!prefixes.length || prefixes.length >= PREFIXES_MAX) return false;
  return !prefixes.some(
    (own) => own.startsWith(prefix) || prefix.startsWith(own),
  );
}

/**
 * Returns the prefix with which to prefill a key: `prefix`, or a longer one if the user only has the permission there.
 */
export function proposedPrefix(permission, prefix) {
  if (may(permission, prefix)) return prefix;
  return (
    prefixesOf(permission).find((longer) => longer.startsWith(prefix)) ?? prefix
  );
}

/** Divides an owner into its identity and its name. Only the owners of a server with an access file have an identity. */
export function splitOwner(owner) {
  const [, identity, name] = /^([^/]+)\/(.+)$/s.exec(owner) ?? [];
  if (!identity || !state.server.has_access_file) return { name: owner };
  return { identity, name };
}
