// What the page knows, and the place that its address names.

/** The server names at most this many prefixes for each permission. */
const PREFIXES_MAX = 100;

export const state = {
  token: "",
  /** The reason why the page has dropped the token. */
  signedOut: "",
  /** The latest response of `/v1/server`. */
  server: null,
  /** The data of the view, the place that it belongs to, and the time at which it arrived. */
  data: null,
  /** What the view loads after its data, so that it never has to wait for that. */
  extra: null,
  place: {},
  loadedAt: 0,
  problem: "",
  /** True if the view can only be seen with a token. */
  needsToken: false,
  isPaused: false,
  showsExactTimes: false,
};

/** Asks the page to "render" its data again, or to "load" it first. */
export const request = (what) => dispatchEvent(new Event(`ticketlock-${what}`));

/** Returns the address of a place, without its empty values. */
export const link = (place) =>
  "#" + new URLSearchParams(Object.entries(place).filter(([, value]) => value));

/** Returns the place that the address names. Missing values are empty. */
export function currentPlace() {
  const empty = {
    view: "",
    key: "",
    prefix: "",
    search: "",
    client: "",
    order: "",
    reversed: "",
    offset: "",
  };
  return {
    ...empty,
    ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))),
  };
}

/** Returns the prefixes of the keys for which the user has a permission. */
export const prefixesOf = (permission) =>
  (state.server?.permissions ?? [])
    .filter((rule) => rule.permission === permission)
    .map((rule) => rule.prefix);

export const may = (permission, key) =>
  prefixesOf(permission).some((prefix) => key.startsWith(prefix));

/** Returns the prefixes that the user may inspect, without those that begin with another one. */
export function rootPrefixes() {
  const prefixes = prefixesOf("inspect");
  return prefixes.filter(
    (prefix) =>
      !prefixes.some((other) => other !== prefix && prefix.startsWith(other)),
  );
}

/** Returns the prefix at which the views show all keys of the user. */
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

/** Proposes the start of a key: `prefix`, or a longer one if the user only has the permission there. */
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
