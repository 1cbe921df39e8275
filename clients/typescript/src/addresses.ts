// Looks up names, and remembers their addresses. A lookup outlives the attempt that has begun it, and later attempts join it.
//
// Node.js cannot cancel a lookup, and does not exit before the system's resolver has ended it. So this module starts as few as it can.

import { ADDRCONFIG, lookup, type LookupAddress } from "node:dns";
import { isIP } from "node:net";

import { afterRunning, clock } from "./clock.js";

/** A lookup that takes longer is slow. It also waits for the thread pool, which the program can keep busy. */
const PROMPT_MS = 250;
/** A late answer counts as fresh for this time, because it can arrive between two attempts. */
const FRESH_MS = 1_000;
/** A lookup of this age may hang, so the next attempt starts another one. */
const REPLACE_MS = 10_000;
/** The hints with which `net.connect` would look a name up. */
const HINTS = process.platform === "win32" ? 0 : ADDRCONFIG;

export interface Resolution {
  addresses: LookupAddress[];
  /** No lookup has confirmed them just now, so they may belong to a server with another store. */
  isRemembered: boolean;
}

interface Lookup {
  number: number;
  startedAt: number;
  isSlow: boolean;
  isReplacement: boolean;
}

class Name {
  /** Those that have not failed for the longest time come first. */
  addresses: LookupAddress[] = [];
  /** The newest lookup, while it runs. */
  running: Lookup | undefined;
  /** The name has never resolved, and its last lookup was slow. */
  failsSlowly = false;
  /** The error of the last lookup. */
  private failure: Error | undefined;
  private freshUntil = -Infinity;
  /** The numbers of the newest lookup, and of the newest one that was answered. */
  private started = 0;
  private answered = 0;
  /** The number of results so far, by which a waiter recognises the next one. */
  private results = 0;
  private readonly onChange: (() => void)[] = [];

  constructor(readonly host: string) {}

  /** True if the latest lookup has succeeded, and no newer one is slow. */
  get resolves(): boolean {
    return this.addresses.length > 0 && !this.failure && !this.running?.isSlow;
  }

  /** Waits for a lookup. With `mayRemember`, returns the earlier addresses as soon as that lookup is slow or has failed. */
  async resolve(mayRemember: boolean): Promise<Resolution> {
    if (clock() < this.freshUntil) {
      return { addresses: this.addresses, isRemembered: false };
    }

    const { results } = this;
    const hasFallback = (): boolean => mayRemember && this.addresses.length > 0;
    this.lookUp();
    while (this.results === results) {
      if (this.running?.isSlow && hasFallback()) {
        return { addresses: this.addresses, isRemembered: true };
      }
      await this.changed();
    }

    if (this.failure && !hasFallback()) {
      const { message } = this.failure;
      throw new Error(`DNS resolution of ${this.host} failed: ${message}`);
    }
    return { addresses: this.addresses, isRemembered: Boolean(this.failure) };
  }

  /** Waits for the lookup that runs, if there is one. Returns true if a late answer has just arrived. */
  async getsLateAnswer(): Promise<boolean> {
    while (this.running && clock() >= this.freshUntil) {
      await this.changed();
    }
    return clock() < this.freshUntil;
  }

  /** Starts a lookup, unless there is one to join. */
  lookUp(): void {
    const { running } = this;
    const now = clock();
    // Bound: Node.js runs two lookups at a time, so a third one would only delay those of the application.
    if (
      running &&
      (running.isReplacement || now < running.startedAt + REPLACE_MS)
    ) {
      return;
    }

    this.started += 1;
    const own: Lookup = {
      number: this.started,
      startedAt: now,
      isSlow: false,
      isReplacement: running !== undefined,
    };
    this.running = own;
    const cancelTimeout = afterRunning(PROMPT_MS, () => {
      own.isSlow = true;
      this.wakeWaiters();
    });
    const onResult = (error: Error | null, found: LookupAddress[]): void => {
      cancelTimeout();
      this.onResult(own, error ?? undefined, found);
    };
    try {
      lookup(this.host, { all: true, hints: HINTS }, onResult);
    } catch (error) {
      onResult(error as Error, []);
    }
  }

  private onResult(
    own: Lookup,
    error: Error | undefined,
    found: LookupAddress[],
  ): void {
    if (own === this.running) {
      this.running = undefined;
    } else if (error || own.number < this.answered) {
      return;
    }

    // A failure keeps the cached addresses, because glibc can report a DNS outage as "no such name".
    if (!error) {
      this.answered = own.number;
      this.addresses = this.inKnownOrder(found);
      this.freshUntil = own.isSlow ? clock() + FRESH_MS : -Infinity;
    }
    this.failure = error;
    this.failsSlowly = own.isSlow && this.addresses.length === 0;
    this.results += 1;
    this.wakeWaiters();
  }

  /** Known addresses keep their order, and new ones come first. */
  private inKnownOrder(found: LookupAddress[]): LookupAddress[] {
    const rank = ({ address }: LookupAddress): number =>
      this.addresses.findIndex((known) => known.address === address);
    return found.sort((one, other) => rank(one) - rank(other));
  }

  private changed(): Promise<void> {
    return new Promise((resolve) => this.onChange.push(resolve));
  }

  private wakeWaiters(): void {
    for (const resolve of this.onChange.splice(0)) {
      resolve();
    }
  }
}

/** The names of one group of servers, and of their proxy. */
export class Addresses {
  private readonly names = new Map<string, Name>();

  /** The names whose lookups are slow, and still run. */
  get slowNames(): string[] {
    return [...this.names.values()]
      .filter(({ running }) => running?.isSlow || running?.isReplacement)
      .map(({ host }) => host);
  }

  /** True if there were lookups, but none of them has returned an address. */
  get lacksDns(): boolean {
    const names = [...this.names.values()];
    return (
      names.length > 0 && names.every((name) => name.addresses.length === 0)
    );
  }

  /** True for an IP address, and for a name that currently resolves. */
  resolves(host: string): boolean {
    return isIP(host) !== 0 || (this.names.get(host)?.resolves ?? false);
  }

  of(host: string): Name {
    const name = this.names.get(host) ?? new Name(host);
    this.names.set(host, name);
    return name;
  }

  /** Looks a name up in the background, unless that was tried before. */
  prepare(host: string): void {
    if (!this.names.has(host)) {
      this.of(host).lookUp();
    }
  }

  /** Moves an address that has failed to the end. A server that hangs still accepts connections, so `connect` would not skip it. */
  demote(failed: string | undefined): void {
    const rank = ({ address }: LookupAddress): number =>
      address === failed ? 1 : 0;
    for (const { addresses } of this.names.values()) {
      addresses.sort((one, other) => rank(one) - rank(other));
    }
  }
}
