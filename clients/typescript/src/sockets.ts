// Opens a connection's socket: resolves the hostname, tunnels through an HTTP proxy if there is one, and starts TLS. The sockets do not
// keep the process alive.

import { once } from "node:events";
import { request, type OutgoingHttpHeaders } from "node:http";
import { connect, isIP, type LookupFunction, type Socket } from "node:net";
import { unescape } from "node:querystring";
import { setImmediate } from "node:timers";
import * as tls from "node:tls";

import type { Addresses } from "./addresses.js";
import { afterRunning, sleep } from "./clock.js";
import { proxyFor, type HttpProxy, type Way } from "./proxies.js";
import { hostAndPort, USER_AGENT } from "./settings.js";

/** How long to wait for a TCP connection before trying the hostname's next address. */
const ATTEMPT_MS = 500;
/** The TCP connect timeout for a remembered address while another endpoint resolves. */
const REMEMBERED_MS = 400;
/** With an optional proxy, how long the first way (proxy or direct) gets before the other one is tried in parallel. */
const WAY_MS = 1_000;

/** State shared by all connections to one group of servers. */
export interface Network {
  /** The hosts of the configured endpoints. */
  hosts: string[];
  addresses: Addresses;
  /** The servers' store ID, once one of them has reported it. Until then, remembered addresses cannot be verified and are not used. */
  storeId?: Buffer;
  /** For each origin with an optional proxy, whether to try the proxy or a direct connection first. Overrides the proxy's `firstWay`. */
  firstWays: Map<string, Way>;
  tls: () => tls.ConnectionOptions;
}

/** Opens the socket for one connection, and owns every socket that it creates along the way. */
export class Dialer {
  /** The peer's IP address, once connected. */
  address: string | undefined;
  /** The hostnames that this dialer has looked up. */
  readonly names: string[] = [];
  /** The ways (proxy or direct) that were tried with remembered addresses instead of a fresh DNS result. */
  private readonly rememberedWays = new Set<Way>();
  private readonly proxy: HttpProxy | undefined;
  private readonly sockets = new Set<Socket>();
  /** For each way that was tried, why it has not reached the endpoint. */
  private readonly problemsOfWays = new Map<Way, string>();
  /** The way that reached the endpoint first. */
  private way: Way | undefined;
  private isClosed = false;

  constructor(
    private readonly endpoint: URL,
    private readonly network: Network,
  ) {
    this.proxy = proxyFor(endpoint);
  }

  /** True if the socket is connected to a remembered address, which may now belong to a server with a different store. */
  get isRemembered(): boolean {
    return this.way !== undefined && this.rememberedWays.has(this.way);
  }

  /** Describes why the proxy and any direct attempt have failed. Empty if there is no proxy or the endpoint was reached. */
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
    if (this.endpoint.protocol !== "https:") {
      return socket;
    }
    const { host } = hostAndPort(this.endpoint);
    // SNI allows neither an IP address nor a trailing dot.
    const name = isIP(host) ? undefined : host.replace(/\.$/, "");
    const settings = this.network.tls();
    const secure = tls.connect({
      ...settings,
      socket,
      host,
      servername: settings.servername ?? name,
      ALPNProtocols: ["h2"],
    });
    this.own(secure);
    await once(secure, "secureConnect");
    return secure;
  }

  /**
   * With an optional proxy, makes the next connection try the other way first. Call this if no server has answered on the socket: a proxy
   * can open a tunnel and then block or intercept it.
   */
  preferOtherWay(): void {
    if (this.way && this.proxy?.isOptional) {
      this.network.firstWays.set(this.endpoint.origin, otherWay(this.way));
    }
  }

  close(): void {
    this.isClosed = true;
    this.destroySockets();
  }

  /** Returns a socket that is connected to the endpoint, either directly or through a proxy tunnel. */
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

  /**
   * Races the proxy against a direct connection. The second attempt starts when the first fails or is slow. A slow attempt keeps running,
   * because it may be the only one that works.
   */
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

  /**
   * Shortens the connect timeout for a remembered address if another endpoint resolves. The address of a removed container drops packets,
   * and must not delay the failover.
   */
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

  /** Resolves a hostname, and returns a `lookup` function that passes the addresses to `connect`. */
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
    // Whoever uses the socket handles its errors. This listener keeps an error on an abandoned socket from crashing the process.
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
  // If a hostname has several addresses, `connect` fails with an `AggregateError` that has one error for each.
  const causes: Error[] = (error as AggregateError).errors ?? [error];
  return causes.map(describeCause).join("; ");
}

function describeCause(
  cause: NodeJS.ErrnoException & { reason?: string },
): string {
  // Use only the reason, because OpenSSL's full message is cluttered with addresses and source file names.
  if (String(cause.code).startsWith("ERR_SSL_") && cause.reason) {
    return `TLS: ${cause.reason}`;
  }
  return cause.message.trim();
}

/** Returns HOST:PORT, including the port even if it is the default. */
export function authorityOf(endpoint: URL): string {
  return `${endpoint.hostname}:${hostAndPort(endpoint).port}`;
}

/** Sends a CONNECT request for the endpoint over a socket that is connected to the HTTP proxy. */
async function openTunnel(
  socket: Socket,
  { username, password }: URL,
  endpoint: URL,
): Promise<void> {
  const path = authorityOf(endpoint);
  const headers: OutgoingHttpHeaders = { host: path, "user-agent": USER_AGENT };
  if (username || password) {
    const login = Buffer.from(unescape(`${username}:${password}`));
    headers["proxy-authorization"] = `Basic ${login.toString("base64")}`;
  }

  const call = request({
    method: "CONNECT",
    path,
    headers,
    createConnection: () => socket,
  });
  call.end();
  // `head` has any bytes that arrived right after the proxy's response.
  const [{ statusCode }, , head] = await once(call, "connect");
  if (statusCode === 407) {
    throw new Error(
      "the proxy responded with status 407; check the proxy username and password",
    );
  }
  if (statusCode < 200 || statusCode > 299) {
    throw new Error(`the proxy responded with status ${statusCode}`);
  }
  // Put those bytes back. Without TLS, the server can send data before the client does.
  socket.unshift(head);
}
