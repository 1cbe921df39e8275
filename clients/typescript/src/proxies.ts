// Chooses the HTTP proxy for an endpoint from the environment. The value of a variable can have a password, so errors never show it.

import { BlockList, isIP } from "node:net";

import { hostAndPort, isLoopback, variable } from "./settings.js";

const PROXY_VARIABLES = [
  "grpc_proxy",
  "https_proxy",
  "HTTPS_PROXY",
  "http_proxy",
];
/** If the first of these that is set has an http:// URL, programs rely on that proxy. Nothing displaces or bypasses it. */
const BINDING_VARIABLES = ["grpc_proxy", "https_proxy", "http_proxy"];
const EXCEPTION_VARIABLES = ["no_grpc_proxy", "no_proxy", "NO_PROXY"];

export interface HttpProxy {
  /** The name of the variable that sets it. */
  setting: string;
  /** Missing if the value is invalid. */
  url: URL | undefined;
  /** The client also tries the direct way, because the variable may be meant for other programs. */
  isOptional: boolean;
}

/** Returns the HTTP proxy for an endpoint, if it has one. */
export function proxyFor(endpoint: URL): HttpProxy | undefined {
  const setting = PROXY_VARIABLES.find(variable);
  if (!setting || isLoopback(endpoint) || isExcepted(endpoint)) {
    return undefined;
  }
  const binding = BINDING_VARIABLES.find(variable);
  if (binding) {
    const url = parseProxy(variable(binding));
    if (url) {
      return { setting: binding, url, isOptional: false };
    }
  }
  const value = variable(setting);
  const url = parseProxy(value.includes("://") ? value : `http://${value}`);
  return { setting, url, isOptional: true };
}

function parseProxy(value: string): URL | undefined {
  if (!/^http:\/\//i.test(value) || !URL.canParse(value)) {
    return undefined;
  }
  const url = new URL(value);
  // If a password has a / that is not encoded, its beginning is taken for the address, which errors show.
  const rest = url.pathname + url.search + url.hash;
  return rest.includes("@") ? undefined : url;
}

function isExcepted(endpoint: URL): boolean {
  const list = EXCEPTION_VARIABLES.map(variable).find(Boolean) ?? "";
  const entries = list.toLowerCase().split(/[\s,]+/);
  return entries.filter(Boolean).some((entry) => matches(entry, endpoint));
}

/** An entry is `*`, a range, or a name or address with an optional port. */
function matches(entry: string, endpoint: URL): boolean {
  const { host, port } = hostAndPort(endpoint);
  // The last group of an IPv6 address without brackets is not a port.
  const withPort = /^(\[.*\]|[^:]*):(\d+)$/.exec(entry);
  if (withPort && Number(withPort[2]) !== port) {
    return false;
  }
  const pattern = (withPort?.[1] ?? entry).replace(/\.$/, "");
  if (pattern === "*") {
    return true;
  }
  if (isIP(host)) {
    return isInRange(host, pattern.replace(/[[\]]/g, ""));
  }
  const domain = pattern.replace(/^\*?\./, "");
  const name = host.replace(/\.$/, "");
  return name === domain || name.endsWith(`.${domain}`);
}

/** A range without a number of bits is a single address. */
function isInRange(address: string, range: string): boolean {
  const [, network = "", bitsText] = /^([^/]+)(?:\/(\d+))?$/.exec(range) ?? [];
  const family = isIP(address) === 4 ? "ipv4" : "ipv6";
  const bitsMax = family === "ipv4" ? 32 : 128;
  const bits = Number(bitsText ?? bitsMax);
  if (isIP(network) !== isIP(address) || bits > bitsMax) {
    return false;
  }
  const list = new BlockList();
  list.addSubnet(network, bits, family);
  return list.check(address, family);
}
