// Goal: the state machine follows the rules of locks for each order of messages and times. The tests play the server and the clock.

import assert from "node:assert/strict";
import { test } from "node:test";

import { noResponse, TicketlockError } from "../dist/errors.js";
import { IN_FLIGHT_MAX } from "../dist/outbox.js";
import { Driver, GRANT, RENEWED } from "./driver.js";

test("calls share a message, and a lease counts from when it was sent", () => {
  const driver = new Driver();
  const [first] = [driver.request("a"), driver.request("b")];
  driver.now = 2_000;
  assert.deepEqual(
    driver.messages().map((it) => it.calls?.length),
    [2],
  );
  driver.now = 2_500;
  driver.push(first, GRANT);
  assert.deepEqual(
    [driver.told(), driver.sent(), first.heldUntil],
    [["a granted"], [], 2_000 + 8_820 - 10],
  );
});

test("a grant after a wait reaches the caller when its acknowledgement is confirmed", () => {
  const driver = new Driver();
  const ticket = driver.request("a");
  driver.answer({ queued: {} });
  driver.push(ticket, GRANT);
  assert.deepEqual(driver.told(), ["a queued"]);
  assert.equal(driver.answer(RENEWED)[0]?.renew?.fencingToken, 7);
  assert.deepEqual(driver.told(), ["a granted"]);
});

test("a final grant counts from its message, and needs no call", () => {
  const driver = new Driver();
  const ticket = driver.request("a", { ttlMs: 30_000, maxHoldMs: 9_000 });
  driver.answer({ queued: {} });
  driver.wait(1_000);
  driver.push(ticket, { ...GRANT, asOf: 2, isFinalGrant: true });
  assert.deepEqual(
    [driver.told(), driver.sent(), ticket.heldUntil],
    [["a queued", "a granted"], [], 1_000 + 8_820 - 10],
  );

  driver.wait(2_000);
  driver.answer({ renew: { status: "RENEWED", ttl: 7_000 } });
  assert.equal(ticket.heldUntil, 4_000 + 6_860 - 10);
});

test("a shortened final grant is renewed first, and its expiry counts as a missed grant", () => {
  for (const { asOf, delayMs, autoRenew } of [
    { asOf: 2, delayMs: 3_000, autoRenew: true },
    { asOf: 0, delayMs: 0, autoRenew: true },
    { asOf: 2, delayMs: 0, autoRenew: false },
  ]) {
    const driver = new Driver();
    const ticket = driver.request("a", { autoRenew });
    driver.answer({ queued: {} });
    driver.block(delayMs);
    driver.push(ticket, { ...GRANT, asOf, isFinalGrant: true });
    assert.deepEqual(driver.sent(), ["renew a"]);
    driver.push(ticket, { lost: { reason: "EXPIRED" } });
    assert.deepEqual(driver.told(), ["a queued", "a failed NOT_ACKED"]);
  }
});

test("a lost place counts as a missed grant if the request has promised to queue again", () => {
  for (const queuesAgain of [true, undefined]) {
    const driver = new Driver();
    const ticket = driver.request("a", { capacity: 3 });
    ticket.request.message.queuesAgain = queuesAgain;
    driver.answer({ queued: {} });
    driver.push(ticket, { refused: { reason: "DISCONNECTED" } });
    const reason = queuesAgain ? "NOT_ACKED" : "DISCONNECTED";
    assert.deepEqual(driver.told(), ["a queued", `a failed ${reason}`]);
  }
});

test("a grant that is read after its lease is renewed before the caller gets it", () => {
  const driver = new Driver();
  const ticket = driver.request("a");
  driver.calls();
  driver.block(9_000);
  driver.push(ticket, GRANT);
  assert.deepEqual([driver.told(), driver.sent()], [[], ["renew a"]]);
});

test("one heartbeat renews all locks, with the exceptions in its response", () => {
  const driver = new Driver();
  const [full, shorter, missed] = [
    driver.hold("full"),
    driver.hold("shorter"),
    driver.hold("missed"),
  ];
  driver.wait(3_000);
  const late = driver.request("late");
  assert.deepEqual(driver.sent(), ["heartbeat", "lock late"]);
  driver.push(late, { granted: { fencingToken: 8, ttl: 9_000 } });
  driver.receive({
    heartbeat: {
      notRenewed: [missed.callId],
      shorter: [{ id: shorter.callId, leaseLeft: 7_000 }],
    },
  });
  assert.deepEqual(
    [full, shorter, missed].map((it) => it.heldUntil),
    [12_810, 10_850, 9_810],
  );
  assert.deepEqual(driver.sent(), ["renew missed"]);
});

test("no heartbeat keeps a lock that is detached, or not renewed automatically", () => {
  for (const autoRenew of [true, false]) {
    const driver = new Driver();
    const [other] = [
      driver.hold("other", { autoRenew }),
      driver.hold("a"),
      driver.hold("b"),
    ];
    if (autoRenew) {
      driver.session.detach(other);
      assert.deepEqual(
        driver.answer(RENEWED).map((it) => it.renew?.detach),
        [true],
      );
    }
    driver.wait(3_000);
    assert.deepEqual(
      driver.answer(RENEWED).map((it) => it.renew?.key),
      ["a", "b"],
    );
    driver.push(other, { lost: { reason: "EXPIRED" } });
    driver.wait(3_000);
    assert.deepEqual(driver.sent(), ["heartbeat"]);
  }
});

test("a quiet session with a manual lock shows that it is alive, also without the permission to read", () => {
  const driver = new Driver();
  driver.hold("a", { autoRenew: false, ttlMs: 60_000 });
  driver.wait(10_000);
  assert(
    driver.answer({ error: { code: 7, reason: "PERMISSION_DENIED" } })[0]?.get,
  );
  driver.wait(10_000);
  assert.deepEqual(
    driver.messages().map((it) => [it.heartbeat, it.calls]),
    [[undefined, []]],
  );
});

test("a short lease and an extended one have renewals of their own", () => {
  const driver = new Driver();
  const [extended] = [
    driver.hold("extended"),
    driver.hold("long", { ttlMs: 600_000 }),
    driver.hold("short", { ttlMs: 6_000 }),
  ];
  driver.session.extend(extended, 90_000);
  driver.answer({ renew: { status: "RENEWED", ttl: 90_000 } });
  driver.wait(2_000);
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [["extended extended"], ["renew short"]],
  );
});

test("a lease ends in real time, and the server learns of it when its own lease is over", () => {
  const driver = new Driver();
  driver.hold("a", { lockDelayMs: 1_000 });
  driver.block(8_900);
  assert.deepEqual([driver.told(), driver.sent()], [["a lost EXPIRED"], []]);
  driver.wait(200);
  const [{ unlock } = {}] = driver.calls();
  assert.deepEqual([unlock?.abandoned, unlock?.outcome], [true, undefined]);
});

test("requests wait in the client while too many are unanswered, and renewals overtake them", () => {
  const driver = new Driver();
  driver.hold("held", { autoRenew: false });
  const held = driver.hold("extended");
  Array.from({ length: 5_000 }, (_, number) => driver.request(`${number}`));
  assert.equal(driver.calls().length, IN_FLIGHT_MAX / 2);
  driver.session.extend(held, undefined);
  assert.deepEqual([driver.sent(), driver.told()], [["renew extended"], []]);
});

test("only time in which the program could run counts against the server", () => {
  const driver = new Driver();
  driver.session.onStreamLost(noResponse(), driver.now);
  driver.request("a");
  driver.block(60_000);
  driver.session.onStreamLost(noResponse(), driver.now);
  assert.deepEqual(driver.told(), []);
  driver.wait(5_000);
  driver.session.onStreamLost(noResponse(), driver.now);
  assert.deepEqual(
    [driver.told()[0], driver.session.isEmpty],
    ["a failed DEADLINE_EXCEEDED", true],
  );
});

test("a new stream repeats held locks first, and waiters in their order", () => {
  const driver = new Driver();
  driver.request("first");
  driver.answer({ queued: {} });
  driver.told();
  driver.hold("held");
  driver.request("second");
  driver.reconnect();
  assert.deepEqual(
    driver.calls().map(({ lock }) => [lock?.key, lock?.attach?.mode]),
    [
      ["held", "ONLY"],
      ["first", undefined],
      ["second", undefined],
    ],
  );
});

test("a grant for a repeated request needs an acknowledgement", () => {
  const driver = new Driver();
  driver.request("a");
  driver.calls();
  driver.reconnect();
  driver.answer(GRANT);
  assert.deepEqual([driver.told(), driver.sent()], [[], ["renew a"]]);
});

test("an acknowledgement that is lost with its stream is sent for the next grant", () => {
  const driver = new Driver();
  const ticket = driver.request("a");
  driver.answer({ queued: {} });
  driver.push(ticket, GRANT);
  assert.deepEqual(driver.sent(), ["renew a"]);
  driver.reconnect();
  driver.answer({ granted: { fencingToken: 8, ttl: 9_000 } });
  assert.deepEqual(
    driver.answer(RENEWED).map((it) => it.renew?.fencingToken),
    [8],
  );
  assert.deepEqual(driver.told(), ["a queued", "a granted"]);
});

test("a wait that was resumed after an outage times out without blaming the server", () => {
  const driver = new Driver();
  const resumed = driver.request("resumed", { waitTimeoutMs: 1_000 });
  driver.request("unanswered", { waitTimeoutMs: 1_000 });
  driver.answer({ queued: {} });
  driver.reconnect();
  driver.calls();
  driver.push(resumed, { queued: {} });
  driver.request("new", { waitTimeoutMs: 1_000 });
  driver.answer({ queued: {} });
  driver.told();

  driver.wait(8_000);
  assert.deepEqual(driver.told(), [
    "resumed failed WAIT_TIMEOUT",
    "unanswered failed DEADLINE_EXCEEDED",
    "new failed DEADLINE_EXCEEDED",
  ]);
  assert(driver.sent().includes("unlock resumed"));
});

test("a timeout that the client ends itself names the holder of the last queue update", () => {
  const driver = new Driver();
  driver.request("a", { waitTimeoutMs: 1_000 });
  driver.answer({ queued: { holder: { owner: "bob" } } });
  driver.reconnect();
  driver.answer({
    queued: { holder: { owner: "eve", held: 2_140, fencingToken: 7 } },
  });
  driver.told();

  driver.wait(20_000);
  const { notification } = driver.session.notifications[0]!;
  assert.equal(
    notification.kind === "failed" && notification.error.message,
    "WAIT_TIMEOUT: lock a was not acquired: the wait timed out: held by eve for 2.1s with fencing token 7 when the request was queued or last updated",
  );
});

test("late responses after a reconnect do not delay the loss", () => {
  const driver = new Driver();
  const ticket = driver.request("a");
  driver.calls();
  driver.reconnect();
  driver.calls();
  driver.wait(2_000);
  driver.push(ticket, GRANT);
  const [acknowledgment] = driver.calls();
  driver.wait(8_500);
  assert.deepEqual(driver.told(), []);

  driver.receive({ events: [{ id: acknowledgment?.id, ...RENEWED }] });
  driver.wait(400);
  assert.deepEqual(driver.told(), ["a granted", "a lost EXPIRED"]);
});

test("a held lock is lost if a new stream reports its request as queued", () => {
  const driver = new Driver();
  driver.hold("a");
  driver.reconnect();
  driver.answer({ queued: {} });
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [["a lost DISCONNECTED"], ["unlock a"]],
  );
});

test("the time in the queue does not count as time without a server", () => {
  const driver = new Driver();
  driver.request("a");
  driver.answer({ queued: {} });
  driver.wait(60_000);
  driver.reconnect();
  assert.deepEqual([driver.told(), driver.sent()], [["a queued"], ["lock a"]]);
});

test("another store ends held locks and their unlocks", () => {
  const driver = new Driver();
  driver.hold("held");
  driver.session.unlock(driver.hold("unlocking"), undefined, driver.now);
  driver.request("waiting");
  driver.reconnect({ storeId: Buffer.from("second") });
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [
      ["held lost STORE_CHANGED", "unlocking unlocked STORE_CHANGED"],
      ["lock waiting"],
    ],
  );
});

test("a lock that has already ended counts as released only if a response was lost", () => {
  for (const [isRepeated, expected] of [
    [false, "a unlocked DISCONNECTED"],
    [true, "a unlocked"],
  ]) {
    const driver = new Driver();
    driver.session.unlock(driver.hold("a"), undefined, driver.now);
    if (isRepeated) {
      driver.calls();
    }
    driver.reconnect();
    driver.answer({
      unlock: { result: "ALREADY_RELEASED", releasedBy: "UNKNOWN" },
    });
    assert.deepEqual(driver.told(), [expected]);
  }
});

test("a detach is repeated after an outage, and never gives the lock up", () => {
  const driver = new Driver();
  driver.session.detach(driver.hold("a"));
  driver.calls();
  driver.session.onStreamLost(noResponse(), driver.now);
  driver.wait(60_000);
  assert.deepEqual(driver.told(), ["a overdue UNAVAILABLE"]);
  driver.open();
  assert.deepEqual(driver.sent(), ["renew a"]);
});

test("an unlock without a response is reported, and continues", () => {
  const driver = new Driver();
  driver.session.unlock(driver.hold("a"), undefined, driver.now);
  driver.session.onStreamLost(noResponse(), driver.now);
  driver.block(60_000);
  assert.deepEqual(driver.told(), []);
  driver.wait(30_400);
  driver.open();
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [["a overdue UNAVAILABLE"], ["unlock a"]],
  );
});

test("a cancellation only reaches the server if the request has", () => {
  const driver = new Driver();
  const sent = driver.request("sent");
  driver.calls();
  [sent, driver.request("unsent")].forEach((ticket) =>
    driver.session.cancel(ticket),
  );
  driver.push(sent, GRANT);
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [["unsent unlocked"], ["unlock sent"]],
  );
});

test("a request that is refused for the moment is repeated with the rest of its wait", () => {
  const driver = new Driver();
  const busy = { error: { code: 8, reason: "SHARD_BUSY", retryAfter: 500 } };
  driver.request("a", { waitTimeoutMs: 1_000 });
  driver.answer(busy);
  driver.wait(499);
  assert.deepEqual(driver.sent(), []);
  driver.wait(251);
  assert.equal(driver.answer(busy)[0]?.lock?.waitTimeout, 250);
  assert.deepEqual(
    [driver.told()[0], driver.sent()],
    ["a failed SHARD_BUSY", []],
  );
});

test("a session gives back the requests that exceed its limits", () => {
  const driver = new Driver({ locksMax: 3, waitersMax: 2 });
  ["a", "b", "c", "d"].forEach((key) => driver.request(key));
  assert.deepEqual(
    [
      driver.answer(GRANT).length,
      driver.sent(),
      driver.told().at(-1),
      driver.session.hasRoom,
    ],
    [2, ["lock c"], "d full", false],
  );
});

test("a message that is too large is split, and only a single call fails for it", () => {
  const driver = new Driver();
  driver.request("a");
  driver.request("b", { metadata: { large: "x".repeat(5_000) } });
  for (const sizes of [[2], [1, 1]]) {
    assert.deepEqual(
      driver.messages().map((it) => it.calls?.length),
      sizes,
    );
    driver.session.onStreamLost(
      new TicketlockError("MESSAGE_TOO_LARGE", ""),
      driver.now,
    );
    driver.open();
  }
  assert.deepEqual(
    [driver.told(), driver.sent()],
    [["b failed MESSAGE_TOO_LARGE"], ["unlock b", "lock a"]],
  );
});

test("a repeated unlock does not confirm the success of a job", () => {
  const driver = new Driver();
  driver.session.unlock(
    driver.hold("k", { once: "monday" }),
    { status: "SUCCESS" },
    driver.now,
  );
  driver.calls();
  driver.reconnect();
  driver.answer({ unlock: { result: "ALREADY_RELEASED" } });
  assert.deepEqual(driver.told(), ["k unlocked UNAVAILABLE"]);
});

test("the end of maxHoldMs is not reported as a failed renewal", () => {
  for (const autoRenew of [true, false]) {
    const driver = new Driver();
    driver.request("k", { maxHoldMs: 2_000, autoRenew });
    driver.answer({ granted: { fencingToken: 7, ttl: 2_000 } });
    assert.deepEqual(driver.told(), ["k granted"]);
    driver.session.onStreamLost(noResponse(), driver.now);
    driver.wait(2_000);
    const notification = driver.session.notifications[0]?.notification;
    assert(notification?.kind === "lost");
    assert.equal(
      notification.error.message,
      "MAX_HOLD: lock k was lost: its maximum hold time was reached",
    );
  }
});
