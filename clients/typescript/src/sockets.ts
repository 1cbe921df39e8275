// Opens the socket of a connection: chooses an address of the name, passes an HTTP proxy, and starts TLS. No socket keeps the process alive.

import { lookup, type LookupAddress } from "node:dns";
import { once } from "node:events";
import { request, type OutgoingHttpHeaders } from "node:http";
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

  /** Resolves a name for `connect`. If the lookup fails or is slow, it answers with the earlier addresses of that name. */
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
        // Known addresses keep their order, and new ones come first.
        const earlier = this.known.get(host) ?? [];
        const rank = ({ address }: LookupAddress): number =>
          earlier.findIndex((known) => known.address === address);
        found.sort((one, other) => rank(one) - rank(other));
        this.known.set(host, found);
      }
      answer(error);
    });
  };

  /** Moves an address that has failed to the end. A server that hangs still accepts connections, so `connect` would not skip it. */
  demote(failed: string | undefined): void {
    const rank = ({ address }: LookupAddress): number =>
      address === failed ? 1 : 0;
    for (const addresses of this.known.values()) {
      addresses.sort((one, other) => rank(one) - rank(other));
    }
  }
}

/** Returns a socket that is ready for HTTP/2. `onSocket` receives each socket at once, so that the caller can end the attempt. */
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
    // TLS allows neither an address nor a final dot here.
    servername: isIP(host) ? undefined : host.replace(/\.$/, ""),
    secureContext: context(),
    ALPNProtocols: ["h2"],
  });
  onSocket(secure.unref());
  await once(secure, "secureConnect");
  return secure;
}

/** Returns HOST:PORT, also for a default port. */
export function authorityOf(endpoint: URL): string {
  return `${endpoint.hostname}:${hostAndPort(endpoint).port}`;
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

/** Asks the HTTP proxy at the other end of the socket to connect it to the endpoint. */
async function openTunnel(
  socket: Socket,
  { username, password }: URL,
  endpoint: URL,
): Promise<void> {
  const path = authorityOf(endpoint);
  const headers: OutgoingHttpHeaders = { host: path };
  const user = decodeURIComponent(
    password ? `${username}:${password}` : username,
  );
  if (user) {
    headers["proxy-authorization"] =
      `Basic ${Buffer.from(user).toString("base64")}`;
  }
  const call = request({
    method: "CONNECT",
    path,
    headers,
    createConnection: () => socket,
  });
  call.end();
  // `head` has the bytes that arrived together with the response of the proxy.
  const [{ statusCode }, , head] = await once(call, "connect");
  if (statusCode !== 200) {
    throw new Error(`the HTTP proxy has answered with status ${statusCode}`);
  }
  // Without TLS, the server speaks first.
  socket.unshift(head);
}

/** Returns the HTTP proxy for an endpoint, if it needs one. Reads the same variables as the libraries of gRPC. */
function proxyFor(endpoint: URL): URL | undefined {
  const proxy =
    variable("grpc_proxy") || variable("https_proxy") || variable("http_proxy");
  const exceptions = (variable("no_grpc_proxy") || variable("no_proxy"))
    .split(",")
    .map((exception) => exception.trim())
    .filter(Boolean);
  const { host } = hostAndPort(endpoint);
  const appliesToHost = (exception: string): boolean =>
    exception === "*" ||
    host.endsWith(exception) ||
    isInSubnet(host, exception);
  if (isLoopback(endpoint) || exceptions.some(appliesToHost)) {
    return undefined;
  }
  const isValid = /^http:\/\//i.test(proxy) && URL.canParse(proxy);
  return isValid ? new URL(proxy) : undefined;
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
