// Plays the server and the clock for the state machine of a session.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";

import type {
  SessionCall,
  SessionEvent,
  SessionRequest,
  SessionResponse,
} from "../dist/api.js";
import { noResponse } from "../dist/errors.js";
import { toRequest, type LockOptions } from "../dist/options.js";
import { Session } from "../dist/session.js";
import { Ticket } from "../dist/ticket.js";

/** With `isForWork`, the request is like one of `run`. */
type Options = LockOptions & { isForWork?: boolean };

const WELCOME = {
  storeId: Buffer.from("first"),
  heartbeat: 10_000,
  locksMax: 10_000,
  waitersMax: 10_000,
  callsMax: 1_000,
};
export type Welcome = Partial<typeof WELCOME>;
export const GRANT = { granted: { fencingToken: 7, ttl: 9_000 } };
export const RENEWED = { renew: { status: "RENEWED", ttl: 9_000 } } as const;

export class Driver {
  readonly session = new Session("ann", 30_000);
  now = 1_000;

  constructor(welcome: Welcome = {}) {
    this.open(welcome);
  }

  open(welcome: Welcome = {}): void {
    this.session.onStreamOpened();
    assert(this.session.nextMessage(this.now)?.hello);
    this.receive({ welcome: { ...WELCOME, ...welcome } });
  }

  reconnect(welcome: Welcome = {}): void {
    this.session.onStreamLost(noResponse(), this.now);
    this.open(welcome);
  }

  request(
    key: string,
    { isForWork = false, ...options }: Options = {},
  ): Ticket {
    const request = toRequest(
      key,
      { ttlMs: 9_000, ...options },
      this.now,
      "wait",
    );
    const ticket = new Ticket({ ...request, isForWork }, randomBytes(16), {
      onNotification() {},
    });
    this.session.lock(ticket);
    return ticket;
  }

  hold(key: string, options: Options = {}): Ticket {
    const ticket = this.request(key, options);
    this.answer({ granted: { fencingToken: 7, ttl: options.ttlMs ?? 9_000 } });
    assert.deepEqual(this.told(), [`${key} granted`]);
    return ticket;
  }

  messages(): SessionRequest[] {
    const message = this.session.nextMessage(this.now);
    return message ? [message, ...this.messages()] : [];
  }

  calls(): SessionCall[] {
    return this.messages().flatMap((it) => it.calls ?? []);
  }

  /** Describes what the session sends now. */
  sent(): string[] {
    const describe = ({ lock, unlock, renew, get }: SessionCall): string =>
      lock
        ? `lock ${lock.key}`
        : unlock
          ? `unlock ${unlock.key}`
          : renew
            ? `renew ${renew.key}`
            : `get ${get?.key}`;
    return this.messages().flatMap(({ heartbeat, calls = [] }) => [
      ...(heartbeat ? ["heartbeat"] : []),
      ...calls.map(describe),
    ]);
  }

  /** Gives all pending calls the same response, and returns them. */
  answer(event: SessionEvent): SessionCall[] {
    const calls = this.calls();
    this.receive({ events: calls.map(({ id }) => ({ id, ...event })) });
    return calls;
  }

  push({ callId }: Ticket, event: SessionEvent): void {
    this.receive({ events: [{ id: callId, ...event }] });
  }

  receive(message: SessionResponse): void {
    this.session.onMessage(message, this.now);
  }

  /** Lets time pass for a program that can run. */
  wait(milliseconds: number): void {
    for (
      const end = this.now + milliseconds;
      this.now < end;
      this.session.tick(this.now)
    ) {
      this.now = Math.min(
        end,
        Math.max(this.now + 1, this.session.nextDeadline(this.now)),
      );
    }
  }

  /** Lets time pass for a program that cannot run. */
  block(milliseconds: number): void {
    this.session.tick((this.now += milliseconds));
  }

  told(): string[] {
    const all = this.session.notifications.splice(0);
    return all.map(
      ({ ticket: { request }, notification: it }) =>
        `${request.key} ${it.kind}${"error" in it && it.error ? ` ${it.error.reason}` : ""}`,
    );
  }
}
