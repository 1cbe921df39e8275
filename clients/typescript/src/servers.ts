// The choice among servers with the same store, of which one is active. An address can be a load balancer, so a new connection to the
// same address can reach another server.

import type { OutgoingHttpHeaders } from "node:http2";
import type { ConnectionOptions } from "node:tls";

import { GET_SERVER_INFO } from "./api.js";
import { sleep } from "./clock.js";
import type { TicketlockError } from "./errors.js";
import type { Metadata } from "./metadata.js";
import {
  isEncrypted,
  parseEndpoint,
  protectsToken,
  type TokenSource,
} from "./settings.js";
import { Addresses, type Network } from "./sockets.js";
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
  /** Addresses that are being probed, or were probed a moment ago. */
  private readonly probes = new Map<string, Transport>();
  private readonly network: Network;

  /** Throws if an address is invalid, or if the token must not go there. */
  constructor(
    urls: string[],
    private readonly identity: Identity,
  ) {
    this.network = {
      addresses: new Addresses(),
      firstWays: new Map(),
      tls: identity.tls,
    };
    this.endpoints = [...new Set(urls.map((url) => this.parse(url)))];
    this.current = this.endpoints[0]!;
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

  /** Makes the next connection go elsewhere, and looks for the active server. */
  failOver({ endpoint, address }: Transport, error: TicketlockError): void {
    this.network.addresses.demote(address);
    if (endpoint.href === this.current) {
      const next = this.endpoints.indexOf(this.current) + 1;
      this.current = this.endpoints[next % this.endpoints.length]!;
    }
    this.advertise(error.metadata.active_server);
  }

  close(): void {
    this.probes.forEach((transport) => transport.close());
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

  /** Switches to this address if the active server responds there. If a standby does, probes the address that it names. */
  private async probe(endpoint: string | undefined): Promise<void> {
    if (!endpoint || this.probes.has(endpoint)) {
      return;
    }
    const transport = this.connect(endpoint);
    this.probes.set(endpoint, transport);
    const info = await this.introduction()
      .then(({ headers }) => transport.call(GET_SERVER_INFO, headers, {}))
      .catch(() => undefined);
    transport.close();
    if (info?.active) {
      this.current = endpoint;
    } else if (info) {
      this.advertise(info.activeServer);
    } else {
      this.network.addresses.demote(transport.address);
    }
    await sleep(PROBE_MS);
    this.probes.delete(endpoint);
  }

  /** Checks an address, and returns its normal form. */
  private parse(url: string): string {
    const endpoint = parseEndpoint(url);
    if (endpoint.protocol === "https:") {
      // Reports invalid files at once.
      this.identity.tls();
    } else if (this.identity.token.isSet && !protectsToken(endpoint)) {
      throw new TypeError(
        `endpoint "${url}": the token would be sent without encryption; use https`,
      );
    }
    return endpoint.href;
  }
}
