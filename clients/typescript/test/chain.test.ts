// Goal: several keys share a message, and no order of answers and failures lets a call wait while it may hold a later key.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";

import type { SessionEvent } from "../dist/api.js";
import { clock } from "../dist/clock.js";
import { Dispatcher } from "../dist/dispatcher.js";
import { noResponse } from "../dist/errors.js";
import type { LockOptions } from "../dist/index.js";
import { Session } from "../dist/session.js";
import { Driver, type Welcome } from "./driver.js";
import { connect, serve } from "./servers.js";

const TTL_MS = 600_000;
const GRANTED = { granted: { fencingToken: 7, ttl: TTL_MS } };
const QUEUED = { queued: { position: 0 } };
const CANCELLED = { unlock: { result: "CANCELLED" } } as const;
const LEFT_OUT = { error: { code: 10, reason: "LEFT_OUT" } };
const FAILED = { error: { code: 14, reason: "STORE_UNAVAILABLE" } };
const BUSY = { error: { code: 8, reason: "SHARD_BUSY", retryAfter: 10 } };
const DENIED = { error: { code: 7, reason: "PERMISSION_DENIED" } };
const CHAIN = ["lock a", "lock b if", "lock c if"];

/** A call of `runMany` for the keys a, b and c, for which the test plays the server. */
class Play {
  readonly driver: Driver;
  readonly controller = new AbortController();
  readonly result: Promise<unknown>;
  private readonly callIds = new Map<string, number | undefined>();

  constructor(
    t: TestContext,
    options: LockOptions = {},
    welcome: Welcome = {},
  ) {
    this.driver = new Driver(welcome);
    this.driver.now = clock();
    const { session } = this.driver;
    const partition = { connection: () => ({ session, wake() {} }) };
    const dispatcher = new Dispatcher(
      { locks: new Set(), timeoutMs: 30_000 },
      { find: () => partition } as never,
      false,
    );
    const { signal } = this.controller;
    const plan = dispatcher.plan(
      ["a", "b", "c"],
      { ttlMs: TTL_MS, signal, ...options },
      () => undefined,
    );
    this.result = dispatcher.execute(plan);
    this.result.catch(() => undefined);

    t.after(async () => {
      this.controller.abort();
      await this.deliver();
      session.close();
      await this.deliver();
    });
  }

  /** Lets the call run, and checks what it sends. */
  async expect(...expected: string[]): Promise<void> {
    await this.deliver();
    const sent: string[] = [];
    for (const { id, lock, unlock, renew } of this.driver.calls()) {
      this.callIds.set((lock ?? unlock ?? renew)!.key!, id);
      if (lock) {
        const kind = lock.attach ? "resume" : "lock";
        sent.push(`${kind} ${lock.key}${lock.ifGranted ? " if" : ""}`);
      } else if (unlock) {
        const isCancel =
          !unlock.fencingToken && !unlock.outcome && !unlock.abandoned;
        sent.push(`${isCancel ? "cancel" : "unlock"} ${unlock.key}`);
      }
    }
    assert.deepEqual(sent, expected);
  }

  /** Answers the latest call for each of these keys. */
  answer(events: Record<string, SessionEvent>): void {
    for (const [key, event] of Object.entries(events)) {
      this.driver.receive({
        events: [{ id: this.callIds.get(key), ...event }],
      });
    }
  }

  /** Lets time pass in which no server can be reached. */
  async outage(milliseconds: number): Promise<void> {
    const { driver } = this;
    driver.session.onStreamLost(noResponse(), driver.now);
    await this.deliver();
    driver.wait(milliseconds);
    driver.session.onStreamLost(noResponse(), driver.now);
    await this.deliver();
  }

  private async deliver(): Promise<void> {
    const { notifications } = this.driver.session;
    for (const { ticket, notification } of notifications.splice(0)) {
      ticket.recipient.onNotification(notification);
    }
    await setImmediate();
  }
}

/** Starts a call that has sent its chain. */
async function begin(t: TestContext, options?: LockOptions): Promise<Play> {
  const play = new Play(t, options);
  await play.expect(...CHAIN);
  return play;
}

test("free keys are locked in one message and released in another, and a re-entry divides them", async (t) => {
  const client = connect(t, (await serve(t)).url);
  await client.withLock("c", async () => {
    const { mock } = t.mock.method(Session.prototype, "nextMessage");
    await client.runMany([..."abcdef"], { reentrant: true }, () => undefined);
    const messages = mock.calls.map(({ result }) =>
      result?.calls?.map(({ lock, unlock }) => (lock ?? unlock)?.key).join(""),
    );
    assert.deepEqual(messages.filter(Boolean), ["ab", "def", "abdef"]);
  });
});

test("only plain requests form a chain, as far as the server allows", async (t) => {
  const others = [
    { once: "today" },
    { sequence: 1 },
    { recordRun: true },
    { newest: true },
    { minHoldMs: 1 },
    { lockDelayMs: 1 },
  ];
  for (const options of others) {
    await new Play(t, options).expect("lock a");
  }
  await new Play(t, {}, { callsMax: 2 }).expect("lock a", "lock b if");
  await new Play(t, {}, { locksMax: 2 }).expect("lock a", "lock b if");
  await new Play(t, {}, { waitersMax: 1 }).expect(...CHAIN);
});

test("members that miss the message of their condition form the next chain", async (t) => {
  const play = new Play(t);
  play.driver.session.limits.callsMax = 1;
  await play.expect("lock a");
  play.driver.session.limits.callsMax = 10;
  play.answer({ a: GRANTED });
  await play.expect("lock b", "lock c if");
});

test("an unsent chain reaches neither the next stream, nor a server after a cancellation", async (t) => {
  const reconnected = new Play(t);
  reconnected.driver.reconnect();
  await reconnected.expect("lock a");

  const cancelled = new Play(t);
  cancelled.controller.abort();
  assert(cancelled.driver.session.isEmpty);
});

test("a queued member becomes a single request once the rest is left out", async (t) => {
  const positions: number[] = [];
  const play = await begin(t, { onQueued: (ahead) => positions.push(ahead) });
  play.answer({ c: LEFT_OUT, b: QUEUED, a: GRANTED });
  await play.expect();
  assert.deepEqual(positions, [0]);
  play.driver.reconnect();
  await play.expect("resume a", "lock b");
});

test("after an irregular answer, the call goes on key by key once all cancellations are confirmed", async (t) => {
  for (const answer of [FAILED, BUSY, QUEUED]) {
    const play = await begin(t, { onQueued: () => assert.fail() });
    play.answer({ c: GRANTED, b: answer, a: GRANTED });
    await play.expect("cancel b", "cancel c");
    play.answer({ b: CANCELLED, c: FAILED });
    play.driver.wait(1_000);
    await play.expect("cancel c");
    play.answer({ c: CANCELLED });
    await play.expect("lock b");
    play.answer({ b: GRANTED });
    await play.expect("lock c");
  }
});

test("a grant that ends before the last answer is requested again", async (t) => {
  const play = await begin(t);
  play.answer({ a: GRANTED, b: GRANTED });
  play.driver.block(TTL_MS);
  await play.expect("cancel a", "cancel b");
  play.answer({ a: CANCELLED, b: CANCELLED, c: QUEUED });
  await play.expect("cancel c");
  play.answer({ c: CANCELLED });
  await play.expect("lock a");
});

test("the loss of a kept key ends the wait for the cancellations", async (t) => {
  const play = await begin(t);
  play.answer({ a: GRANTED, b: FAILED, c: LEFT_OUT });
  await play.expect("cancel b");
  play.answer({ a: { lost: { reason: "REVOKED" } } });
  await play.expect();
  await assert.rejects(play.result, { name: "LockLost", reason: "REVOKED" });
});

test("a refused cancellation only counts if the server would refuse the lock, too", async (t) => {
  const denied = await begin(t);
  denied.driver.reconnect();
  await denied.expect("cancel a", "cancel b", "cancel c");
  denied.answer({ a: CANCELLED, b: DENIED, c: CANCELLED });
  await denied.expect("lock a");

  const unknown = await begin(t);
  unknown.driver.reconnect();
  await unknown.expect("cancel a", "cancel b", "cancel c");
  const error = { code: 16, reason: "UNAUTHENTICATED" };
  unknown.answer({ a: CANCELLED, b: { error }, c: CANCELLED });
  await unknown.expect();
  await assert.rejects(unknown.result, { reason: "UNAUTHENTICATED" });
});

test("cancellations outlast the same outages as a request", async (t) => {
  const queued = await begin(t);
  queued.answer({ a: QUEUED });
  await queued.outage(20_000);
  queued.driver.open();
  await queued.expect("cancel a", "cancel b", "cancel c");
  queued.answer({ a: CANCELLED, b: CANCELLED, c: CANCELLED });
  await queued.expect("lock a");

  const unanswered = await begin(t);
  await unanswered.outage(6_000);
  await assert.rejects(unanswered.result, { name: "Unavailable" });
  unanswered.driver.open();
  await unanswered.expect("cancel a", "cancel b", "cancel c");
});

test("a call fails if the store hangs beyond its limit, or keeps failing", async (t) => {
  const hanging = await begin(t, { waitTimeoutMs: 0 });
  hanging.answer({ a: FAILED, b: LEFT_OUT, c: LEFT_OUT });
  await hanging.expect("cancel a");
  hanging.driver.wait(7_000);
  await hanging.expect();
  await assert.rejects(hanging.result, { reason: "DEADLINE_EXCEEDED" });

  const failing = await begin(t);
  failing.answer({ a: FAILED, b: LEFT_OUT, c: LEFT_OUT });
  await failing.expect("cancel a");
  failing.driver.wait(7_000);
  failing.answer({ a: FAILED });
  await failing.expect();
  await assert.rejects(failing.result, { reason: "STORE_UNAVAILABLE" });
});

test("a cancellation between the answers leaves nothing behind", async (t) => {
  const play = await begin(t);
  play.answer({ b: GRANTED });
  play.controller.abort();
  await play.expect("cancel a", "cancel b", "cancel c");
  play.answer({ a: CANCELLED, b: CANCELLED, c: CANCELLED });
  await play.expect();
  await assert.rejects(play.result, { name: "AbortError" });
  assert(play.driver.session.isEmpty);
});
