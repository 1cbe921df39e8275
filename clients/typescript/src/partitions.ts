// Routes each key to its keyspace partition, and owns the client's sessions for each partition.

import { Calls } from "./calls.js";
import { Connection } from "./connection.js";
import { messageOf, TicketlockError } from "./errors.js";
import { Servers, type Identity } from "./servers.js";
import { Session } from "./session.js";
import { isEncrypted } from "./settings.js";

/** Bound: cached prefix routes. A store has at most 1,000 prefixes. */
const ROUTES_MAX = 2_000;

/** The servers of one partition, and the connections to them. */
export class Partition {
  readonly calls: Calls;
  readonly connections: Connection[] = [];

  constructor(
    readonly servers: Servers,
    private readonly owner: string,
    private readonly timeoutMs: number,
  ) {
    this.calls = new Calls(servers, timeoutMs);
  }

  /** Returns a connection whose session has room for another request, and creates one if all are full. */
  connection(): Connection {
    let connection = this.connections.find(({ session }) => session.hasRoom);
    if (!connection) {
      // An additional session starts with the limits that the server sent to the first session.
      const limits = this.connections[0]?.session.limits;
      const session = new Session(this.owner, this.timeoutMs, limits);
      connection = new Connection(session, this.servers);
      this.connections.push(connection);
    }
    return connection;
  }

  close(): void {
    this.connections.forEach((connection) => connection.close());
    this.calls.close();
    this.servers.close();
  }
}

export class Partitions {
  /** The partition of the configured endpoints. */
  readonly first: Partition;
  private readonly byEndpoints = new Map<string, Partition>();
  private readonly byPrefix = new Map<string, Partition>();

  constructor(
    urls: string[],
    private readonly identity: Identity,
    private readonly owner: string,
    private readonly timeoutMs: number,
  ) {
    this.first = this.at(urls);
  }

  get all(): Partition[] {
    return [...this.byEndpoints.values()];
  }

  /** Returns the cached partition for the longest matching prefix of `key`, or `first` if there is none. */
  find(key: string): Partition {
    if (this.byPrefix.size === 0) {
      return this.first;
    }
    return this.byPrefix.get(this.longestPrefix(key)) ?? this.first;
  }

  /** Caches the route from a `WRONG_PARTITION` error. Throws that error if its endpoints are missing, invalid or insecure. */
  follow(key: string, from: Partition, error: TicketlockError): void {
    const { endpoints = "", prefix = key } = error.metadata;
    let partition: Partition;
    try {
      const urls = endpoints.split(",");
      if (
        from.servers.endpoints.some(isEncrypted) &&
        !urls.every(isEncrypted)
      ) {
        throw new TypeError(
          "cannot follow a partition redirect from TLS to plaintext; configure the servers to advertise https addresses",
        );
      }
      partition = this.at(urls);
    } catch (cause) {
      if (!endpoints) {
        throw error;
      }
      // Strip the reason from the message, because the constructor prepends it again.
      const message = messageOf(error);
      const text = `${message} (followPartitions: ${(cause as Error).message})`;
      throw new TicketlockError(error.reason, text, error);
    }
    this.byPrefix.delete(this.longestPrefix(key));
    if (this.byPrefix.size >= ROUTES_MAX) {
      this.byPrefix.clear();
    }
    this.byPrefix.set(key.startsWith(prefix) ? prefix : key, partition);
  }

  private longestPrefix(key: string): string {
    let prefix = key;
    while (prefix && !this.byPrefix.has(prefix)) {
      prefix = prefix.slice(0, -1);
    }
    return prefix;
  }

  /** Returns the partition with these servers, and creates it if it is new. */
  private at(urls: string[]): Partition {
    const servers = new Servers(urls, this.identity);
    const name = [...servers.endpoints].sort().join();
    const partition =
      this.byEndpoints.get(name) ??
      new Partition(servers, this.owner, this.timeoutMs);
    this.byEndpoints.set(name, partition);
    return partition;
  }
}
