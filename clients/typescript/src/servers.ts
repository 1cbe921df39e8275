// The choice among servers with the same store, of which one is active. An address can be a load balancer, so a new connection to the
// same address can reach another server.

import type { OutgoingHttpHeaders } from "node:http2";
import { isIP } from "node:net";
import type { ConnectionOptions } from "node:tls";

import { Addresses } from "./addresses.js";
import { GET_SERVER_INFO } from "./api.js";
import { sleep } from "./clock.js";
import { messageOf, Unavailable, type TicketlockError } from "./errors.js";
import type { Metadata } from "./metadata.js";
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

/** The minimum time between two attempts to connect. */
export const RETRY_MS = 200;
/** The minimum time between two probes of an address. */
const PROBE_MS = 1_000;

/** What a client presents to all servers. */
export interface Identity {
  token: TokenSource;
  tls: () => ConnectionOptions;
  metadata: Metadata;
  /** The option `headers` is set. Its values can be as secret as a token. */
  hasOwnHeaders: boolean;
}

/** What a client presents with one call. */
export interface Introduction {
  headers: OutgoingHttpHeaders;
  /** Set if the headers have the previous token, because the application's function has failed or is slow. */
  tokenProblem: string | undefined;
}

export class Servers {
  readonly endpoints: string[];
  private current: string;
  /** The active server according to a standby. It may be unreachable, so it is only used after a successful probe. */
  private advertised: string | undefined;
  /** The last configured server that has named another one as active. */
  private standby: string | undefined;
  /** Addresses that are being probed, or were probed a moment ago. */
  private readonly probes = new Set<string>();
  /** For each failed attempt whose lookup still runs: its name and its endpoint. */
  private readonly lateProbes = new Set<string>();
  /** The open connections of all probes. */
  private readonly transports = new Set<Transport>();
  private readonly network: Network;
  private isClosed = false;

  /** Throws if an address is invalid, or if the token must not go there. */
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

  /** Ignores a name that has never resolved once a slow lookup of it has failed. */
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

  /** Returns the headers for a call. Throws `Unavailable` if the application's function has not supplied any token yet. */
  async introduction(): Promise<Introduction> {
    const token = await this.identity.token.current();
    const headers: OutgoingHttpHeaders =
      this.identity.metadata.toHttp2Headers();
    if (token.value) {
      headers.authorization ??= `Bearer ${token.value}`;
    }
    return { headers, tokenProblem: token.problem };
  }

  /** Records the store that a server has shown. From now on, remembered addresses have to show the same. */
  rememberStore(storeId: Buffer | undefined): void {
    if (storeId) {
      // The id is a part of a larger buffer.
      this.network.storeId = Buffer.from(storeId);
    }
  }

  /** Asks a server with a name for its store. A client without a session would not learn it otherwise. */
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

  /** Looks up the servers that were not needed yet, so that a take-over does not depend on DNS. */
  prepareAddresses(): void {
    for (const endpoint of this.endpoints) {
      const url = new URL(endpoint);
      const { host } = hostAndPort(url);
      if (!isIP(host) && !proxyFor(url)) {
        this.network.addresses.prepare(host);
      }
    }
  }

  /** Adds the slow lookups to the error of an attempt. They can also be why the client has not found another server. */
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

  /** Makes the next connection go elsewhere, and looks for the active server. */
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
    // The list can have an advertised server under another name, and the client must not wait for it a second time.
    if (index < 0 && this.standby) {
      return this.standby;
    }
    return this.endpoints[(index + 1) % this.endpoints.length]!;
  }

  /** Probes the address that a standby has named as the active server. Without a valid one, probes the one that was named before. */
  private advertise(url: string | undefined): void {
    try {
      if (url && !this.exposesHeaders(url)) {
        this.advertised = this.parse(url);
      }
    } catch {
      // The client continues with the configured addresses.
    }
    void this.probe(this.advertised);
  }

  /** Returns true if a client that uses TLS would send its own headers to this address without encryption. */
  private exposesHeaders(url: string): boolean {
    return (
      this.identity.hasOwnHeaders &&
      this.endpoints.some(isEncrypted) &&
      !protectsToken(parseEndpoint(url))
    );
  }

  /** Asks the server at this address, unless that has happened a moment ago. */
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

  /** Tries a failed connection again when a late answer arrives. The client may be waiting for another server by then. */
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

  /** Switches to this server if it is active. If it is a standby, probes the address that it names. Returns false without a response. */
  private async ask(transport: Transport): Promise<boolean> {
    this.transports.add(transport);
    const info = await this.introduction()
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

  /** Checks an address, and returns its normal form. */
  private parse(url: string): string {
    const endpoint = parseEndpoint(url);
    if (endpoint.protocol === "https:") {
      // Reports invalid files at once.
      this.identity.tls();
    } else if (this.identity.token.isSet && !protectsToken(endpoint)) {
      throw new TypeError(
        `endpoint "${url}": the access token would be sent unencrypted; use https`,
      );
    }
    return endpoint.href;
  }
}
