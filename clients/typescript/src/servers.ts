// Server selection: finds the active server among those that share a store. An endpoint can be a load balancer, so reconnecting to the same
// endpoint may reach a different server.

import type { OutgoingHttpHeaders } from "node:http2";
import { isIP } from "node:net";
import type { ConnectionOptions } from "node:tls";

import { Addresses } from "./addresses.js";
import { GET_SERVER_INFO } from "./api.js";
import { sleep } from "./clock.js";
import { messageOf, Unavailable, type TicketlockError } from "./errors.js";
import { proxyFor } from "./proxies.js";
import {
  hostAndPort,
  isEncrypted,
  parseEndpoint,
  protectsToken,
  type TokenSource,
} from "./settings.js";
import type { Network } from "./sockets.js";
import { Transport } from "./transport.js";

/** The minimum interval between connection attempts. */
export const RETRY_MS = 200;
/** The minimum interval between probes of the same endpoint. */
const PROBE_MS = 1_000;

/** The credentials and headers that a client uses for all servers. */
export interface Identity {
  token: TokenSource;
  tls: () => ConnectionOptions;
  /** The `headers` option. Its values can be as sensitive as an access token. */
  headers: ReadonlyMap<string, string>;
}

/** The headers for one call, including the access token. */
export interface CallHeaders {
  headers: OutgoingHttpHeaders;
  /** Why the access token could not be refreshed: `tokenFunction` failed or is slow. If set, `headers` has the previous token. */
  tokenProblem: string | undefined;
}

export class Servers {
  readonly endpoints: string[];
  /** True once a session has accepted a `Welcome` from these servers. */
  hasConnected = false;
  private current: string;
  /** The endpoint that a standby has named as the active server. It may be unreachable, so it is only used after a successful probe. */
  private advertised: string | undefined;
  /** The configured endpoint that most recently redirected the client to an active server. */
  private standby: string | undefined;
  /** The endpoints that are being probed, or were probed within the last `PROBE_MS`. */
  private readonly probes = new Set<string>();
  /** The pending `probeAfterLookup` calls, each identified by its hostname and endpoint. */
  private readonly lateProbes = new Set<string>();
  /** The open connections of all probes. */
  private readonly transports = new Set<Transport>();
  private readonly network: Network;
  private isClosed = false;

  /** Throws if an endpoint is invalid, or if the access token would be sent to it insecurely. */
  constructor(
    urls: string[],
    private readonly identity: Identity,
  ) {
    this.endpoints = [...new Set(urls.map((url) => this.parse(url)))];
    this.network = {
      hosts: this.endpoints.map((url) => hostAndPort(new URL(url)).host),
      addresses: new Addresses(),
      firstWays: new Map(),
      tls: identity.tls,
    };
    this.current = this.endpoints[0]!;
  }

  /** True if a slow DNS lookup is pending. Ignores hostnames that have never resolved and whose last lookup also was slow. */
  get hasSlowLookup(): boolean {
    const { addresses } = this.network;
    return addresses.slowNames.some((host) => !addresses.of(host).failsSlowly);
  }

  /** True if no server has ever answered, and no hostname has ever resolved. */
  get lacksDns(): boolean {
    return !this.network.storeId && this.network.addresses.lacksDns;
  }

  /** Connects to the server that is most likely the active one. */
  connect(endpoint = this.current): Transport {
    return new Transport(new URL(endpoint), this.network);
  }

  /** Returns the headers for a call. Throws `Unavailable` if `tokenFunction` has not supplied any token yet. */
  async callHeaders(): Promise<CallHeaders> {
    const token = await this.identity.token.current();
    const headers: OutgoingHttpHeaders = Object.fromEntries(
      this.identity.headers,
    );
    if (token.value) {
      headers.authorization = `Bearer ${token.value}`;
    }
    return { headers, tokenProblem: token.problem };
  }

  /** Records the store ID that a server has reported. From now on, a server at a remembered address must report the same ID. */
  rememberStore(storeId: Buffer | undefined): void {
    if (storeId) {
      // Copy the ID, because it is a view into a larger buffer.
      this.network.storeId = Buffer.from(storeId);
    }
  }

  /** Fetches the store ID if the connection needed DNS resolution. A client without a session gets no `Welcome` to learn it from. */
  async learnStore(
    transport: Transport,
    headers: OutgoingHttpHeaders,
  ): Promise<void> {
    if (transport.names.length > 0) {
      const info = await transport
        .call(GET_SERVER_INFO, headers, {})
        .catch(() => undefined);
      this.rememberStore(info?.storeId);
    }
  }

  /** Resolves the endpoints that have not been used yet, so that a failover does not depend on DNS. */
  prepareAddresses(): void {
    for (const endpoint of this.endpoints) {
      const url = new URL(endpoint);
      const { host } = hostAndPort(url);
      if (!isIP(host) && !proxyFor(url)) {
        this.network.addresses.prepare(host);
      }
    }
  }

  /** Appends any slow DNS lookups to an `Unavailable` error, because they may be why the client has not found another server. */
  explain(error: TicketlockError): TicketlockError {
    const { slowNames } = this.network.addresses;
    if (slowNames.length === 0 || !(error instanceof Unavailable)) {
      return error;
    }
    const lookups = slowNames.map(
      (name) => `DNS resolution of ${name} is still pending`,
    );
    const text = [messageOf(error), ...lookups].join("; ");
    return new Unavailable(error.reason, text, error);
  }

  /** Handles a failed connection: moves on to the next endpoint, and looks for the active server in the background. */
  failOver(transport: Transport, error: TicketlockError): void {
    const { endpoint, address } = transport;
    this.network.addresses.demote(address);
    if (endpoint.href === this.current) {
      this.current = this.successorOf(this.current);
    }
    if (
      error.metadata.active_server &&
      this.endpoints.includes(endpoint.href)
    ) {
      this.standby = endpoint.href;
    }
    this.advertise(error.metadata.active_server);
    this.probeAfterLookups(transport);
  }

  close(): void {
    this.isClosed = true;
    this.transports.forEach((transport) => transport.close());
  }

  private successorOf(endpoint: string): string {
    const index = this.endpoints.indexOf(endpoint);
    // An advertised server has failed, so go back to the standby. The endpoint list may contain the failed server under another name, and
    // the client must not wait for it twice.
    if (index < 0 && this.standby) {
      return this.standby;
    }
    return this.endpoints[(index + 1) % this.endpoints.length]!;
  }

  /**
   * Probes the endpoint that a standby has named as the active server. If `url` is missing or unusable, probes the previously named
   * endpoint.
   */
  private advertise(url: string | undefined): void {
    try {
      if (url && !this.exposesHeaders(url)) {
        this.advertised = this.parse(url);
      }
    } catch {
      // Ignore an unusable URL. The client continues with the configured endpoints.
    }
    void this.probe(this.advertised);
  }

  /** Returns true if the client uses TLS, but would send the application's custom headers to `url` in plaintext. */
  private exposesHeaders(url: string): boolean {
    return (
      this.identity.headers.size > 0 &&
      this.endpoints.some(isEncrypted) &&
      !protectsToken(parseEndpoint(url))
    );
  }

  /** Checks whether the server at `endpoint` is active, at most once per `PROBE_MS`. */
  private async probe(endpoint: string | undefined): Promise<void> {
    if (!endpoint || this.probes.has(endpoint) || this.isClosed) {
      return;
    }
    this.probes.add(endpoint);
    const transport = this.connect(endpoint);
    if (!(await this.ask(transport))) {
      this.probeAfterLookups(transport);
    }
    await sleep(PROBE_MS);
    this.probes.delete(endpoint);
  }

  /** Probes a failed endpoint again when its slow DNS lookup finally succeeds. By then, the client may be waiting for another server. */
  private probeAfterLookups({ endpoint, names }: Transport): void {
    for (const name of names) {
      void this.probeAfterLookup(name, endpoint.href);
    }
  }

  private async probeAfterLookup(
    name: string,
    endpoint: string,
  ): Promise<void> {
    const id = `${name} ${endpoint}`;
    if (this.lateProbes.has(id)) {
      return;
    }
    this.lateProbes.add(id);
    const isAnswered = await this.network.addresses.of(name).getsLateAnswer();
    if (isAnswered && !this.isClosed) {
      await this.ask(this.connect(endpoint));
    }
    this.lateProbes.delete(id);
  }

  /**
   * Calls `GetServerInfo`, and switches to the server if it is active. If it is a standby, probes the server that it names. Returns false
   * if the call fails.
   */
  private async ask(transport: Transport): Promise<boolean> {
    this.transports.add(transport);
    const info = await this.callHeaders()
      .then(({ headers }) => transport.call(GET_SERVER_INFO, headers, {}))
      .catch(() => undefined);
    transport.close();
    this.transports.delete(transport);
    if (!info) {
      this.network.addresses.demote(transport.address);
      return false;
    }

    if (info.active || !this.network.storeId) {
      this.rememberStore(info.storeId);
    }
    if (info.active) {
      this.current = transport.endpoint.href;
    } else {
      this.advertise(info.activeServer);
    }
    return true;
  }

  /** Validates an endpoint and returns its normalized URL. */
  private parse(url: string): string {
    const endpoint = parseEndpoint(url);
    if (endpoint.protocol === "https:") {
      // Load the TLS configuration now, to fail fast on invalid files.
      this.identity.tls();
    } else if (this.identity.token.isSet && !protectsToken(endpoint)) {
      throw new TypeError(
        `endpoint "${url}": the access token would be sent unencrypted; use https`,
      );
    }
    return endpoint.href;
  }
}
