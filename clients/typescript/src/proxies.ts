// Chooses the HTTP proxy for an endpoint from the environment. The value of a variable can have a password, so errors never show it.

import { BlockList, isIP, isIPv4 } from "node:net";

import { hostAndPort, isLoopback, variable } from "./settings.js";

const PROXY_VARIABLES = [
  "grpc_proxy",
  "https_proxy",
  "HTTPS_PROXY",
  "http_proxy",
];
/** If the first of these that is set has an http:// URL, programs rely on that proxy. No other variable displaces it. */
const BINDING_VARIABLES = ["grpc_proxy", "https_proxy", "http_proxy"];
const EXCEPTION_VARIABLES = ["no_grpc_proxy", "no_proxy", "NO_PROXY"];
/** Programs rely on the way that `isLiterallyExcepted` chooses with the first of these that is set. */
const BINDING_EXCEPTION_VARIABLES = ["no_grpc_proxy", "no_proxy"];

export type Way = "proxy" | "direct";

export interface HttpProxy {
  /** The name of the variable that sets it. */
  setting: string;
  /** Missing if the value is invalid. */
  url: URL | undefined;
  /** The client also tries the direct way, because the variables leave open which way works. */
  isOptional: boolean;
  /** The way to try first, until one has worked. */
  firstWay: Way;
}

/** Returns the HTTP proxy for an endpoint, if it has one. */
export function proxyFor(endpoint: URL): HttpProxy | undefined {
  const setting = PROXY_VARIABLES.find(variable);
  const hostname = endpoint.hostname.replace(/\.$/, "");
  if (!setting || isLoopback({ hostname })) {
    return undefined;
  }
  const firstWay = isExcepted(endpoint) ? "direct" : "proxy";
  const binding = BINDING_VARIABLES.find(variable);
  const bindingUrl = binding ? parseProxy(variable(binding)) : undefined;
  if (binding && bindingUrl) {
    const bindingWay = isLiterallyExcepted(endpoint) ? "direct" : "proxy";
    if (firstWay === "direct" && bindingWay === "direct") {
      return undefined;
    }
    const isOptional = firstWay !== bindingWay;
    return { setting: binding, url: bindingUrl, isOptional, firstWay };
  }
  if (firstWay === "direct") {
    return undefined;
  }
  const value = variable(setting);
  const url = parseProxy(value.includes("://") ? value : `http://${value}`);
  return { setting, url, isOptional: true, firstWay };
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

/** Reads the exceptions literally: only commas separate them, and an entry is `*`, an IPv4 range, or any end of the host. */
function isLiterallyExcepted(endpoint: URL): boolean {
  const { host } = hostAndPort(endpoint);
  const list = BINDING_EXCEPTION_VARIABLES.map(variable).find(Boolean) ?? "";
  const entries = list.split(",").map((entry) => entry.trim());
  const matchesHost = (entry: string): boolean =>
    entry === "*" ||
    host.endsWith(entry) ||
    (isIPv4(host) && isInRange(host, entry));
  return entries.filter(Boolean).some(matchesHost);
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
