// The connections to one or more servers with the same store, of which one is active. An address can be a load balancer, so a new
// connection to the same address can reach another server.

import { hostname, uptime } from "node:os";
import type { SecureContext } from "node:tls";
import { inspect } from "node:util";

import { credentials, Metadata, type Client as Channel, type ServiceError } from "@grpc/grpc-js";

import {
  LockService,
  toDuration,
  toMilliseconds,
  toOutcome,
  type GetLockResponse,
  type LockStream,
  type RenewResponse,
  type UnlockResponse,
} from "./api.js";
import { openChannel } from "./channel.js";
import { closed, fromGrpc, isTransient, NotAcquired, TicketlockError, Unavailable } from "./errors.js";
import { toLockInfo, type LockInfo } from "./info.js";
import { endsWithin, keepAlive, sleep } from "./liveness.js";
import { acquire, type Lock } from "./lock.js";
import type { LockOptions } from "./options.js";
import { isLoopback, listEndpoints, parseEndpoint, tlsSource, tokenSource, type Credentials } from "./settings.js";

const CHANNEL_OPTIONS = {
  // Without pings, a server that hangs and a broken network would go unnoticed.
  "grpc.keepalive_time_ms": 3_000,
  "grpc.keepalive_timeout_ms": 2_000,
  "grpc.keepalive_permit_without_calls": 1,
  // Otherwise, a new channel would share the connection of an old one.
  "grpc.use_local_subchannel_pool": 1,
};
/** Proxies allow about 100 concurrent calls per connection. Further calls would wait until a lock ends. */
const CALLS_MAX = 90;
/** A route is used for at least this time, so that many failing calls do not open a connection each. */
const ROUTE_MS = 100;
/**
 * The minimum time between two probes of an address. With a probe before each retry, a round-robin balancer could send all probes to the
 * active server, and all retries to the standby.
 */
const PROBE_MS = 1_000;
/** The maximum time until a server responds to a call. */
export const CALL_MS = 2_000;
export const RETRY_MS = 200;
/** The maximum time until the first server responds. */
export const CONNECT_MS = 5_000;
/** The maximum time for which `close` and the end of the process wait for releases in the background. */
export const LEAVE_MS = 5_000;
/** The clocks of client and server may differ by 1 %, so the client counts on a shorter lease. */
export const LEASE_PART = 0.98;
/** The resolution of the clock. */
export const CLOCK_MS = 10;

/** Leases also end while the machine sleeps, so this clock must not stop. Its resolution is 10 ms. */
export function clock(): number {
  return uptime() * 1000;
}

/** Connections to one address, which are replaced together after a failure. */
interface Route {
  number: number;
  endpoint: string;
  created: number;
  channels: Channel[];
  /** Set after a failure: the address of the route that replaces this one. */
  nextEndpoint?: string;
}

export interface ClientOptions extends Credentials {
  /** The name that other users see. Default: host and process id. */
  owner?: string;
  /** The time without any server after which a waiting request fails with `Unavailable`. A new one fails after at most 5 s. Default: 30 s. */
  timeoutMs?: number;
}

/** Connects to the active one of several servers, by default to those in TICKETLOCK_ENDPOINT. */
export class Client {
  readonly owner: string;
  readonly timeoutMs: number;
  readonly metadata = new Metadata();
  /** Locks that are held or requested. */
  readonly locks = new Set<Lock>();
  /** Releases in progress, for which `close` waits. */
  readonly releases = new Set<Promise<void>>();
  private readonly endpoints: string[];
  private readonly token: () => string;
  private readonly tls: () => SecureContext;
  /** The last of the unlocks that wait for a server. */
  private backlog: Promise<unknown> = Promise.resolve();
  /** The number of calls in progress on each open channel. Channels of earlier routes stay open until their last call has ended. */
  private readonly calls = new Map<Channel, number>();
  private route: Route;
  /** The active server according to a standby. It may be unreachable, so calls only go there after a successful probe. */
  private advertised: string | undefined;
  /** Addresses that are being probed, or were probed a moment ago. */
  private readonly probed = new Set<string>();
  /** True if `close` has finished its releases. */
  private isDisconnected = false;
  private isClosed = false;

  constructor(endpoints?: string | string[], options: ClientOptions = {}) {
    const urls = listEndpoints(endpoints);
    this.token = tokenSource(options, urls.map(parseEndpoint));
    this.tls = tlsSource(options);
    this.endpoints = [...new Set(urls.map((url) => this.parse(url)))];
    this.route = { number: 0, endpoint: this.endpoints[0]!, created: clock(), channels: [] };
    this.owner = options.owner ?? `${hostname()}/${process.pid}`;
    this.timeoutMs = options.timeoutMs ?? 30_000;
  }

  /** Waits for a lock. It is renewed until it is released or lost. */
  lock(key: string, options: LockOptions = {}): Promise<Lock> {
    return this.isClosed ? Promise.reject(closed()) : acquire(this, key, options);
  }

  /** Returns the lock if it is free, and `null` otherwise. */
  async tryLock(key: string, options: LockOptions = {}): Promise<Lock | null> {
    try {
      return await this.lock(key, { ...options, waitTimeoutMs: 0 });
    } catch (error) {
      if (error instanceof NotAcquired) {
        return null;
      }
      throw error;
    }
  }

  /** Returns who holds the key, and who waits for it. */
  async get(key: string): Promise<LockInfo> {
    return toLockInfo(await keepAlive(this.call<GetLockResponse>("GetLock", { key })));
  }

  /** Extends the lease of a detached lock. Returns the milliseconds for which it is certainly held, or 0 if it has ended. */
  async renew(key: string, fencingToken: number, ttlMs?: number): Promise<number> {
    const sent = clock();
    const leaseMs = await keepAlive(this.sendRenewal(key, fencingToken, ttlMs));
    return Math.max(0, sent + leaseMs * LEASE_PART - CLOCK_MS - clock());
  }

  /** Releases a detached lock. Returns false if it had already ended. */
  async unlockToken(key: string, fencingToken: number, { success = true, note = "" } = {}): Promise<boolean> {
    const request = { key, fencing_token: fencingToken, outcome: toOutcome(success, note) };
    return (await keepAlive(this.call<UnlockResponse>("Unlock", request))).result === "UNLOCK_RESULT_RELEASED";
  }

  /** Releases all locks, and closes the connections. Waits at most 5 s for a server. */
  async close(): Promise<void> {
    this.isClosed = true;
    this.locks.forEach((lock) => lock.leave());
    await endsWithin(Promise.all(this.releases), this.isDisconnected ? 0 : LEAVE_MS);
    this.isDisconnected = true;
    this.calls.forEach((_, channel) => channel.close());
    this.calls.clear();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal The calls of the connections contain the token. */
  [inspect.custom](): object {
    return { owner: this.owner, endpoints: this.endpoints };
  }

  /** Returns the connection for the next call, and the number of its route for `failOver`. */
  channel(): [number, Channel] {
    if (this.route.nextEndpoint && clock() >= this.route.created + ROUTE_MS) {
      this.switchTo(this.route.nextEndpoint, []);
    }
    let channel = this.route.channels.find((it) => this.calls.get(it)! < CALLS_MAX);
    if (!channel) {
      channel = this.connect(this.route.endpoint);
      this.route.channels.push(channel);
    }
    return [this.route.number, channel];
  }

  /** Makes further calls use a new connection, unless another request has already done so, and looks for the active server. */
  async failOver(failed: number, error: ServiceError, keepAddress = false): Promise<void> {
    const { route, endpoints } = this;
    if (route.number !== failed || route.nextEndpoint) {
      return;
    }
    if (keepAddress) {
      route.nextEndpoint = route.endpoint;
      return;
    }
    route.nextEndpoint = endpoints[(endpoints.indexOf(route.endpoint) + 1) % endpoints.length];
    void this.probe(error.metadata?.get("ticketlock-reason")[0] === "NOT_ACTIVE" ? route.endpoint : this.advertised);
  }

  /** Switches to this address if the active server responds there. If a standby does, probes the address that it names. */
  private async probe(endpoint: string | undefined): Promise<void> {
    if (!endpoint || this.probed.has(endpoint) || this.isDisconnected) {
      return;
    }
    this.probed.add(endpoint);
    const channel = this.connect(endpoint);
    // Keeps the channel open after the call, because it may become the new route.
    this.countCalls(channel, 1);
    try {
      const info = await this.callOnce<{ active?: boolean; active_server?: string }>(channel, "GetServerInfo", {}, CALL_MS);
      if (info.active) {
        this.switchTo(endpoint, [channel]);
      } else if (info.active_server) {
        this.advertised = this.parse(info.active_server);
        void this.probe(this.advertised);
      }
    } catch {
      // The calls continue with the configured addresses.
    }
    this.countCalls(channel, -1);
    setTimeout(() => this.probed.delete(endpoint), PROBE_MS).unref();
  }

  private switchTo(endpoint: string, channels: Channel[]): void {
    const old = this.route;
    this.route = { number: old.number + 1, endpoint, created: clock(), channels };
    old.channels.forEach((channel) => this.countCalls(channel, 0));
  }

  /** Changes the number of calls of a channel, and closes it if it is not needed any more. */
  private countCalls(channel: Channel, change: number): void {
    const calls = this.calls.get(channel);
    if (calls === undefined) {
      return;
    }
    this.calls.set(channel, calls + change);
    if (calls + change === 0 && !this.route.channels.includes(channel)) {
      this.calls.delete(channel);
      channel.close();
    }
  }

  private connect(url: string): Channel {
    const endpoint = new URL(url);
    const isEncrypted = endpoint.protocol === "https:";
    const security = isEncrypted ? credentials.createFromSecureContext(this.tls()) : credentials.createInsecure();
    const port = endpoint.port || (isEncrypted ? "443" : "80");
    const options = { ...CHANNEL_OPTIONS, "grpc.enable_http_proxy": Number(!isLoopback(endpoint)) };
    const channel = openChannel(`${endpoint.hostname}:${port}`, security, options);
    this.calls.set(channel, 0);
    return channel;
  }

  /** Checks an address, and returns its normal form. */
  private parse(url: string): string {
    const endpoint = parseEndpoint(url);
    if (endpoint.protocol === "https:") {
      // Reports invalid files at once.
      this.tls();
    } else if (this.token() && !isLoopback(endpoint)) {
      throw new TypeError(`endpoint "${url}": the token would be sent without encryption; use https`);
    }
    return endpoint.href;
  }

  /** Opens the stream of a lock. */
  stream(channel: Channel, request: object): LockStream {
    const { path, requestSerialize, responseDeserialize } = LockService.service.Lock!;
    const stream = channel.makeServerStreamRequest(path, requestSerialize, responseDeserialize, request, this.headers()) as LockStream;
    this.countCalls(channel, 1);
    return stream.once("status", () => this.countCalls(channel, -1));
  }

  private headers(): Metadata {
    const [headers, token] = [this.metadata.clone(), this.token()];
    if (token && headers.get("authorization").length === 0) {
      headers.set("authorization", `Bearer ${token}`);
    }
    return headers;
  }

  /** @internal Returns the length of the new lease, or 0 if the lock has ended. A holder tries until its `deadline`, whatever the error. */
  async sendRenewal(key: string, fencingToken: number, ttlMs?: number, deadline?: number): Promise<number> {
    // A detached lock can have any owner. Servers of version 0.1 require one.
    const owner = deadline === undefined ? "" : this.owner;
    const request = { owner, items: [{ key, fencing_token: fencingToken, ttl: toDuration(ttlMs) }] };
    const [result] = (await this.call<RenewResponse>("Renew", request, deadline, deadline !== undefined)).results;
    if (result?.status === "RENEW_STATUS_INVALID_TTL") {
      throw new TicketlockError("INVALID_TTL", `ttlMs: ${ttlMs} is out of range; by default, the server allows 100 ms to 24 h`);
    }
    return toMilliseconds(result?.ttl);
  }

  /** @internal Repeats an unlock until a server answers, or the client is closed. */
  async deliverUnlock(request: object): Promise<UnlockResponse> {
    try {
      return await this.call("Unlock", request, clock() + LEAVE_MS);
    } catch (error) {
      if (!(error instanceof Unavailable)) {
        throw error;
      }
    }
    // One after the other, because the process can only end between two calls.
    const response = this.backlog.then(() => this.call<UnlockResponse>("Unlock", request, Infinity));
    this.backlog = response.catch(() => undefined);
    return response;
  }

  /** Repeats a call until a server answers, or the time is over. With `retriesAll`, also after errors of the server. */
  async call<T>(name: string, request: object, deadline = clock() + this.timeoutMs, retriesAll = false): Promise<T> {
    while (!this.isDisconnected) {
      const [current, channel] = this.channel();
      try {
        return await this.callOnce<T>(channel, name, request, Math.max(10, Math.min(CALL_MS, deadline - clock())));
      } catch (cause) {
        const error = cause as ServiceError;
        if (!isTransient(error) && !retriesAll) {
          throw fromGrpc(error);
        }
        await this.failOver(current, error);
        if (clock() + RETRY_MS > deadline) {
          throw fromGrpc(error);
        }
      }
      await sleep(RETRY_MS);
    }
    throw new Unavailable("UNAVAILABLE", "the client is closed");
  }

  private callOnce<T>(channel: Channel, name: string, request: object, milliseconds: number): Promise<T> {
    const { path, requestSerialize, responseDeserialize } = LockService.service[name]!;
    const options = { deadline: Date.now() + milliseconds };
    this.countCalls(channel, 1);
    return new Promise<T>((resolve, reject) => {
      const finish = (error: ServiceError | null, response?: unknown) => (error ? reject(error) : resolve(response as T));
      channel.makeUnaryRequest(path, requestSerialize, responseDeserialize, request, this.headers(), options, finish);
    }).finally(() => this.countCalls(channel, -1));
  }
}
