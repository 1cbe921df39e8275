// Opens the socket of a connection: chooses an address of the name, passes an HTTP proxy, and starts TLS. No socket keeps the process alive.

import { lookup, type LookupAddress } from "node:dns";
import { once } from "node:events";
import { request } from "node:http";
import {
  BlockList,
  connect,
  isIP,
  isIPv4,
  type LookupFunction,
  type Socket,
} from "node:net";
import * as tls from "node:tls";

import { afterRunning } from "./clock.js";
import { isLoopback, variable } from "./settings.js";

/** The time after which the next address of a name is tried, and after which its earlier addresses replace a slow lookup. */
const ATTEMPT_MS = 500;

/** The addresses of names, with those first that have not failed for the longest time. */
export class Addresses {
  private readonly known = new Map<string, LookupAddress[]>();

  readonly lookup: LookupFunction = (host, options, callback) => {
    let isAnswered = false;
    const answer = (error: Error | null): void => {
      const addresses = this.known.get(host);
      if (!isAnswered && (addresses || error)) {
        isAnswered = true;
        cancel();
        callback(addresses ? null : error, addresses ?? []);
      }
    };
    // A lookup waits for the thread pool, which the program can keep busy.
    const cancel = afterRunning(ATTEMPT_MS, () => answer(null));
    lookup(host, { ...options, all: true }, (error, found) => {
      if (!error) {
        const rank = ({ address }: LookupAddress): number =>
          this.known.get(host)?.findIndex((it) => it.address === address) ?? 0;
        this.known.set(
          host,
          found.sort((one, other) => rank(one) - rank(other)),
        );
      }
      answer(error);
    });
  };

  /** A server that hangs still accepts connections, so only its silence tells that another address is better. */
  demote(failed: string | undefined): void {
    this.known.forEach((addresses) =>
      addresses.sort(
        (one, other) =>
          Number(one.address === failed) - Number(other.address === failed),
      ),
    );
  }
}

/** `onSocket` receives each socket at once, so that the caller can end the attempt. */
export async function openSocket(
  endpoint: URL,
  addresses: Addresses,
  context: () => tls.SecureContext,
  onSocket: (socket: Socket) => void,
): Promise<Socket> {
  const proxy = proxyFor(endpoint);
  const options = {
    lookup: addresses.lookup,
    autoSelectFamily: true,
    autoSelectFamilyAttemptTimeout: ATTEMPT_MS,
    noDelay: true,
  };
  const socket = connect({
    ...hostAndPort(proxy ?? endpoint),
    ...options,
  }).unref();
  onSocket(socket);
  await once(socket, "connect");
  if (proxy) {
    await openTunnel(socket, proxy, endpoint);
  }
  if (endpoint.protocol !== "https:") {
    return socket;
  }
  const { host } = hostAndPort(endpoint);
  const secure = tls.connect({
    socket,
    host,
    servername: isIP(host) ? undefined : host,
    secureContext: context(),
    ALPNProtocols: ["h2"],
  });
  onSocket(secure.unref());
  await once(secure, "secureConnect");
  return secure;
}

function hostAndPort({ hostname, port, protocol }: URL): {
  host: string;
  port: number;
} {
  return {
    host: hostname.replace(/^\[|\]$/g, ""),
    port: Number(port || (protocol === "https:" ? 443 : 80)),
  };
}

async function openTunnel(
  socket: Socket,
  { username, password }: URL,
  endpoint: URL,
): Promise<void> {
  const path = `${endpoint.hostname}:${hostAndPort(endpoint).port}`;
  const user = Buffer.from(
    decodeURIComponent(password ? `${username}:${password}` : username),
  ).toString("base64");
  const headers = {
    host: path,
    ...(user && { "proxy-authorization": `Basic ${user}` }),
  };
  const [{ statusCode }, , head] = await once(
    request({
      method: "CONNECT",
      path,
      headers,
      createConnection: () => socket,
    }).end(),
    "connect",
  );
  if (statusCode !== 200) {
    throw new Error(`the HTTP proxy has answered with status ${statusCode}`);
  }
  // Without TLS, the server speaks first.
  socket.unshift(head);
}

/** Reads the same variables as the libraries of gRPC. */
function proxyFor(endpoint: URL): URL | undefined {
  const proxy =
    variable("grpc_proxy") || variable("https_proxy") || variable("http_proxy");
  const exceptions = (variable("no_grpc_proxy") || variable("no_proxy"))
    .split(",")
    .map((it) => it.trim());
  const { host } = hostAndPort(endpoint);
  const isDirect =
    isLoopback(endpoint) ||
    exceptions.some(
      (it) => it && (it === "*" || host.endsWith(it) || isInSubnet(host, it)),
    );
  return !isDirect && /^http:\/\//i.test(proxy) && URL.canParse(proxy)
    ? new URL(proxy)
    : undefined;
}

function isInSubnet(host: string, subnet: string): boolean {
  const [, network = "", bits] = /^(.+)\/([12]?\d|3[0-2])$/.exec(subnet) ?? [];
  if (!isIPv4(network) || !isIPv4(host)) {
    return false;
  }
  const list = new BlockList();
  list.addSubnet(network, Number(bits));
  return list.check(host);
}
