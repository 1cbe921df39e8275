// Opens the socket of a connection: chooses an address of the name, passes an HTTP proxy, and starts TLS. No socket keeps the process alive.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import {
  request,
  type OutgoingHttpHeaders,
  type RequestOptions,
} from "node:http";
import { connect, isIP, type LookupFunction, type Socket } from "node:net";
import { unescape } from "node:querystring";
import { setImmediate } from "node:timers";
import * as tls from "node:tls";

import type { Addresses } from "./addresses.js";
import { afterRunning, sleep } from "./clock.js";
import { toPortable, type PortableTls } from "./contexts.js";
import { proxyFor, type HttpProxy, type Way } from "./proxies.js";
import { hostAndPort, USER_AGENT } from "./settings.js";

/** The time after which the next address of a name is tried. */
const ATTEMPT_MS = 500;
/** The TCP connect timeout for a remembered address while another endpoint resolves. */
const REMEMBERED_MS = 400;
/** With an optional proxy: the time after which the other way is tried, too. */
const WAY_MS = 1_000;

/** What the connections to a group of servers share. */
export interface Network {
  /** The hosts of the configured endpoints. */
  hosts: string[];
  addresses: Addresses;
  /** The id of their store, as soon as one of them has shown it. Only then can a remembered address be checked, and so be used. */
  storeId?: Buffer;
  /** For each origin with an optional proxy: the way to try first, in place of the `firstWay` of that proxy. */
  firstWays: Map<string, Way>;
  tls: () => tls.ConnectionOptions;
}

/** How a socket has reached its endpoint, as data with which another thread can open a second one. */
export interface Route {
  id: string;
  origin: string;
  /** The address of the endpoint, or of the proxy that takes the request `tunnel`. */
  peer: { host?: string; port?: number };
  tunnel?: RequestOptions;
  secure?: PortableTls;
}

/** Opens the socket of one connection, and owns all sockets that it tries. */
export class Dialer {
  /** The IP address of the peer, as soon as it is connected. */
  address: string | undefined;
  /** Set as soon as the socket is ready. */
  route: Route | undefined;
  /** The names that it has looked up. */
  readonly names: string[] = [];
  /** The ways that have begun with a remembered address. */
  private readonly rememberedWays = new Set<Way>();
  private readonly proxy: HttpProxy | undefined;
  private readonly sockets = new Set<Socket>();
  /** For each way that was tried, why it has not led to the endpoint. */
  private readonly problemsOfWays = new Map<Way, string>();
  /** The way that has reached the endpoint first. */
  private way: Way | undefined;
  private isClosed = false;

  constructor(
    private readonly endpoint: URL,
    private readonly network: Network,
  ) {
    this.proxy = proxyFor(endpoint);
  }

  /** True if the socket leads to a remembered address, which may belong to a server with another store. */
  get isRemembered(): boolean {
    return this.way !== undefined && this.rememberedWays.has(this.way);
  }

  /** Describes the ways that were tried, if there is a proxy and no way has led to the endpoint. Otherwise, it is empty. */
  get problems(): string {
    if (!this.proxy || this.way) {
      return "";
    }
    const names = {
      proxy: `through the proxy in ${this.proxy.setting}`,
      direct: "directly",
    };
    const texts = [...this.problemsOfWays].map(
      ([way, problem]) => `${names[way]}: ${problem}`,
    );
    return texts.join("; ");
  }

  /** Returns a socket that is ready for HTTP/2. */
  async open(): Promise<Socket> {
    const socket = await this.reachEndpoint();
    const proxy = this.way === "proxy" ? this.proxy?.url : undefined;
    const route = {
      id: randomUUID(),
      origin: this.endpoint.origin,
      peer: { host: socket.remoteAddress, port: socket.remotePort },
      tunnel: proxy && tunnelRequest(proxy, this.endpoint),
    };
    if (this.endpoint.protocol !== "https:") {
      this.route = route;
      return socket;
    }
    const { host } = hostAndPort(this.endpoint);
    // TLS allows neither an address nor a final dot as a name.
    const name = isIP(host) ? undefined : host.replace(/\.$/, "");
    const settings = this.network.tls();
    const options = {
      ...settings,
      host,
      servername: settings.servername ?? name,
      ALPNProtocols: ["h2"],
    };
    const secure = tls.connect({ ...options, socket });
    this.own(secure);
    await once(secure, "secureConnect");
    this.route = { ...route, secure: toPortable(options, secure) };
    return secure;
  }

  /** Call this if no server has answered on the socket. A proxy can open a tunnel, and then block or intercept it. */
  preferOtherWay(): void {
    if (this.way && this.proxy?.isOptional) {
      this.network.firstWays.set(this.endpoint.origin, otherWay(this.way));
    }
  }

  close(): void {
    this.isClosed = true;
    this.destroySockets();
  }

  /** Returns a direct connection or a tunnel. */
  private async reachEndpoint(): Promise<Socket> {
    if (!this.proxy) {
      return this.tryWay("direct");
    }
    const ways = this.proxy.isOptional
      ? this.tryBothWays(this.proxy)
      : [this.tryWay("proxy")];
    try {
      return await Promise.any(ways);
    } catch {
      throw new Error(this.problems);
    }
  }

  /** Starts the second way if the first one fails or is slow. The first one continues, because it may be the only one that works. */
  private tryBothWays({ firstWay }: HttpProxy): Promise<Socket>[] {
    const way = this.network.firstWays.get(this.endpoint.origin) ?? firstWay;
    const first = this.tryWay(way);
    const turn = Promise.race([first.catch(() => undefined), sleep(WAY_MS)]);
    const second = turn.then(() => this.tryWay(otherWay(way)));
    return [first, second];
  }

  private async tryWay(way: Way): Promise<Socket> {
    this.checkNeeded();
    this.problemsOfWays.set(way, "no response");
    let socket: Socket;
    try {
      socket =
        way === "proxy"
          ? await this.tunnel()
          : await this.connectTo(this.endpoint, way);
    } catch (error) {
      this.problemsOfWays.set(way, describe(error as Error));
      throw error;
    }
    this.checkNeeded();
    this.way = way;
    this.address = socket.remoteAddress;
    if (this.proxy?.isOptional) {
      this.network.firstWays.set(this.endpoint.origin, way);
    }
    this.destroySockets(socket);
    return socket;
  }

  private checkNeeded(): void {
    if (this.way || this.isClosed) {
      throw new Error("the connection attempt is no longer needed");
    }
  }

  private async tunnel(): Promise<Socket> {
    const url = this.proxy?.url;
    if (!url) {
      throw new Error(
        "invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]",
      );
    }
    const socket = await this.connectTo(url, "proxy");
    await openTunnel(socket, url, this.endpoint);
    return socket;
  }

  private async connectTo(peer: URL, way: Way): Promise<Socket> {
    const { host, port } = hostAndPort(peer);
    const lookup = isIP(host) ? undefined : await this.resolve(host, way);
    this.checkNeeded();

    const socket = connect({
      host,
      port,
      lookup,
      autoSelectFamily: true,
      autoSelectFamilyAttemptTimeout: ATTEMPT_MS,
      noDelay: true,
    });
    this.own(socket);
    if (way === "direct" && this.rememberedWays.has(way)) {
      this.limitRememberedAttempt(socket, host);
    }
    await once(socket, "connect");
    this.address = socket.remoteAddress;
    return socket;
  }

  /** The address of a removed container drops packets, and must not delay the failover to an endpoint that resolves. */
  private limitRememberedAttempt(socket: Socket, host: string): void {
    const { addresses, hosts } = this.network;
    if (!hosts.some((other) => addresses.resolves(other))) {
      return;
    }
    const earlierAddresses = addresses.of(host).addresses.length - 1;
    afterRunning(earlierAddresses * ATTEMPT_MS + REMEMBERED_MS, () => {
      // After a stall, the timer can fire before the event loop has noticed the connection.
      setImmediate(() => {
        if (socket.connecting) {
          const text = `DNS resolution of ${host} is slow or failing, and its cached address is not responding`;
          socket.destroy(new Error(text));
        }
      });
    });
  }

  /** Waits for the addresses of a name, and returns a function that gives them to `connect`. */
  private async resolve(host: string, way: Way): Promise<LookupFunction> {
    this.names.push(host);
    const name = this.network.addresses.of(host);
    const mayRemember = this.network.storeId !== undefined;
    const { addresses, isRemembered } = await name.resolve(mayRemember);
    if (isRemembered) {
      this.rememberedWays.add(way);
    }
    return (_host, _options, callback) =>
      process.nextTick(callback, null, addresses);
  }

  private own(socket: Socket): void {
    socket.unref();
    // The user of a socket handles its errors. One that is no longer used must not end the process.
    socket.on("error", () => undefined);
    this.sockets.add(socket);
  }

  private destroySockets(except?: Socket): void {
    for (const socket of this.sockets) {
      if (socket !== except) {
        socket.destroy();
      }
    }
  }
}

function otherWay(way: Way): Way {
  return way === "proxy" ? "direct" : "proxy";
}

export function describe(error: Error): string {
  // If a name has several addresses, there is one error for each.
  const causes: Error[] = (error as AggregateError).errors ?? [error];
  return causes.map(describeCause).join("; ");
}

function describeCause(
  cause: NodeJS.ErrnoException & { reason?: string },
): string {
  // The message of OpenSSL surrounds its reason with addresses and the names of source files.
  if (String(cause.code).startsWith("ERR_SSL_") && cause.reason) {
    return `TLS: ${cause.reason}`;
  }
  return cause.message.trim();
}

/** Returns HOST:PORT, also for a default port. */
export function authorityOf(endpoint: URL): string {
  return `${endpoint.hostname}:${hostAndPort(endpoint).port}`;
}

function tunnelRequest(
  { username, password }: URL,
  endpoint: URL,
): RequestOptions {
  const path = authorityOf(endpoint);
  const headers: OutgoingHttpHeaders = { host: path, "user-agent": USER_AGENT };
  if (username || password) {
    const login = Buffer.from(unescape(`${username}:${password}`));
    headers["proxy-authorization"] = `Basic ${login.toString("base64")}`;
  }
  return { method: "CONNECT", path, headers };
}

/** Asks the HTTP proxy at the other end of the socket to connect it to the endpoint. */
async function openTunnel(
  socket: Socket,
  proxy: URL,
  endpoint: URL,
): Promise<void> {
  const call = request({
    ...tunnelRequest(proxy, endpoint),
    createConnection: () => socket,
  });
  call.end();
  // `head` has the bytes that arrived together with the response of the proxy.
  const [{ statusCode }, , head] = await once(call, "connect");
  if (statusCode === 407) {
    throw new Error(
      "the proxy responded with status 407; check the proxy username and password",
    );
  }
  if (statusCode < 200 || statusCode > 299) {
    throw new Error(`the proxy responded with status ${statusCode}`);
  }
  // Without TLS, the server speaks first.
  socket.unshift(head);
}
