// Goal: work learns of an unconfirmed lease a little before its end, but only after a renewal has had its chance.
//
// The usual lease of these tests is 9 s. It is certain for 8,810 ms, its margin is 1,500 ms, and a last-chance
// renewal gets 750 ms.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Driver, GRANT, RENEWED } from "./driver.js";

const WORK = { isForWork: true };

/** Lets time pass without any response, and returns how long it has taken until the loss. */
function timeUntilLoss(driver: Driver, event = "lost"): number {
  const start = driver.now;
  while (!driver.told().some((it) => it.includes(event))) {
    assert(driver.now - start < 600_000, `no ${event}`);
    driver.wait(10);
  }
  return driver.now - start;
}

function timeUntilRenewal(driver: Driver): number {
  const start = driver.now;
  while (driver.sent().length === 0) {
    driver.wait(10);
  }
  return driver.now - start;
}

/** The session checks its leases at most every 10 ms, and so do these tests. */
function assertAbout(actualMs: number, expectedMs: number): void {
  assert(
    actualMs >= expectedMs && actualMs <= expectedMs + 30,
    `${actualMs} instead of ${expectedMs}`,
  );
}

test("only renewed work with a lease of at least 3 s has a margin, and renews that much earlier", () => {
  for (const { options, renewalMs, lossMs } of [
    { options: WORK, renewalMs: 1_468, lossMs: 7_310 },
    { options: { ...WORK, ttlMs: 60_000 }, renewalMs: 5_000, lossMs: 53_790 },
    { options: { ...WORK, ttlMs: 2_900 }, renewalMs: 944, lossMs: 2_832 },
    { options: {}, renewalMs: 2_936, lossMs: 8_810 },
  ]) {
    const driver = new Driver();
    driver.hold("k", options);
    const firstMs = timeUntilRenewal(driver);
    assertAbout(firstMs, renewalMs);
    assertAbout(firstMs + timeUntilLoss(driver), lossMs);
  }

  const driver = new Driver();
  driver.hold("k", { ...WORK, autoRenew: false });
  driver.hold("plain");
  assertAbout(timeUntilLoss(driver), 8_810);
});

test("the margin follows the length of an extension", () => {
  const driver = new Driver();
  driver.session.extend(driver.hold("k", WORK), 18_000);
  driver.answer({ renew: { status: "RENEWED", ttl: 18_000 } });
  assertAbout(timeUntilLoss(driver), 17_630 - 3_000);
});

test("a program that has stalled into the margin renews first, and a confirmation keeps its lock", () => {
  const driver = new Driver();
  driver.hold("k", WORK);
  for (let round = 0; round < 3; round++) {
    driver.block(7_000);
    assert.deepEqual(driver.sent(), ["heartbeat"]);
    driver.wait(700);
    driver.receive({ heartbeat: {} });
  }
  driver.block(7_000);
  assertAbout(timeUntilLoss(driver), 750);
});

test("a stall restarts the last-chance renewal once, but never beyond the lease", () => {
  const driver = new Driver();
  driver.hold("k", { ...WORK, ttlMs: 30_000 });
  driver.wait(23_500);
  driver.block(1_500);
  assert.deepEqual(driver.told(), []);
  driver.block(1_500);
  assert.deepEqual(driver.told(), ["k lost EXPIRED"]);

  driver.reconnect();
  driver.hold("late", WORK);
  driver.block(8_500);
  assertAbout(timeUntilLoss(driver), 310);
});

test("a lock that was lost early is not renewed, and only unlocked after its lease", () => {
  const driver = new Driver();
  driver.hold("k", WORK);
  timeUntilLoss(driver);
  driver.reconnect();
  driver.wait(1_600);
  assert.deepEqual(driver.sent(), []);
  driver.wait(200);
  assert.deepEqual(
    driver.calls().map(({ unlock }) => unlock?.abandoned),
    [true],
  );
});

test("a late answer does not revive a lock, and the heartbeats of others do not keep it", () => {
  const driver = new Driver();
  driver.hold("k", WORK);
  timeUntilRenewal(driver);
  timeUntilLoss(driver);
  driver.receive({ heartbeat: {} });
  driver.hold("a", { ttlMs: 900 });
  driver.hold("b", { ttlMs: 900 });
  driver.wait(300);
  assert.deepEqual(driver.sent(), ["renew a", "renew b"]);
});

test("the end of the work sends that unlock once, before the next request", () => {
  const driver = new Driver();
  const ticket = driver.hold("k", WORK);
  timeUntilRenewal(driver);
  timeUntilLoss(driver);
  driver.request("k", WORK);
  driver.session.onWorkEnded(ticket);
  assert.deepEqual(driver.sent(), ["unlock k", "lock k"]);
  driver.wait(3_000);
  assert.deepEqual(driver.sent(), []);
});

test("a lease that reaches the end of maxHoldMs or of a revoke is not given up early", () => {
  const whole = new Driver();
  whole.request("k", { ...WORK, maxHoldMs: 9_000 });
  whole.answer({ granted: { ...GRANT.granted, maxHoldLeft: 9_000 } });
  assertAbout(timeUntilLoss(whole), 8_810);

  // The grant is slow, so the client expects the deadline later than the renewal says.
  const cut = new Driver();
  const ticket = cut.request("k", { ...WORK, maxHoldMs: 9_900 });
  cut.calls();
  cut.wait(1_000);
  cut.push(ticket, { granted: { ...GRANT.granted, maxHoldLeft: 9_900 } });
  cut.session.extend(ticket, undefined);
  cut.answer({ renew: { status: "RENEWED", ttl: 8_900 } });
  assertAbout(timeUntilLoss(cut), 8_712);

  for (const { timeLeft, lossMs } of [
    { timeLeft: 8_900, lossMs: 8_810 },
    { timeLeft: 60_000, lossMs: 7_310 },
  ]) {
    const revoked = new Driver();
    revoked.push(revoked.hold("k", WORK), { revokeRequested: { timeLeft } });
    assertAbout(timeUntilLoss(revoked), lossMs);
  }
});

test("work does not begin with a final grant whose renewal is due, nor when a last-chance renewal is due", () => {
  const driver = new Driver();
  const ticket = driver.request("k", WORK);
  driver.answer({ queued: {} });
  driver.wait(2_000);
  driver.push(ticket, { ...GRANT, asOf: 2, isFinalGrant: true });
  const [renewal] = driver.calls();
  driver.wait(6_600);
  driver.receive({ events: [{ id: renewal?.id, ...RENEWED }] });
  assert.deepEqual(driver.told(), ["k queued"]);
  driver.answer(RENEWED);
  assert.deepEqual(driver.told(), ["k granted"]);
});

test("a known end has a margin of a sixth of its limit, whatever the lease", () => {
  for (const autoRenew of [true, false]) {
    for (const [limitMs, marginMs] of [
      [2_400, 400],
      [12_000, 2_000],
      [60_000, 5_000],
    ] as const) {
      const driver = new Driver();
      driver.request("k", {
        ...WORK,
        autoRenew,
        ttlMs: limitMs,
        maxHoldMs: limitMs,
      });
      driver.answer({
        granted: { fencingToken: 7, ttl: limitMs, maxHoldLeft: limitMs },
      });
      assertAbout(
        timeUntilLoss(driver, "nearEnd MAX_HOLD"),
        0.98 * limitMs - 10 - marginMs,
      );
    }
  }
});

test("the earliest margin wins, and the unlock names it", () => {
  const driver = new Driver();
  const ticket = driver.hold("k", { ...WORK, ttlMs: 30_000 });
  driver.push(ticket, { revokeRequested: { timeLeft: 12_000 } });
  driver.push(ticket, { revokeRequested: { timeLeft: 120_000 } });
  driver.wait(9_000);
  driver.push(ticket, { revokeRequested: { timeLeft: 3_000 } });
  assertAbout(timeUntilLoss(driver, "nearEnd REVOKED"), 1_000);

  driver.session.unlock(ticket, { status: "FAILURE" }, driver.now);
  const { unlock } = driver.calls().at(-1)!;
  assert(
    unlock?.stoppedByRevoke && !unlock.maxHoldReached && !unlock.abandoned,
  );
});

test("the last lease corrects the end of a grant that was read late", () => {
  const driver = new Driver();
  const ticket = driver.request("k", {
    ...WORK,
    ttlMs: 30_000,
    maxHoldMs: 35_000,
  });
  driver.calls();
  driver.block(10_000);
  driver.push(ticket, {
    granted: { fencingToken: 7, ttl: 30_000, maxHoldLeft: 35_000 },
  });
  driver.session.extend(ticket, undefined);
  driver.answer({ renew: { status: "RENEWED", ttl: 25_000 } });
  assertAbout(timeUntilLoss(driver, "nearEnd MAX_HOLD"), 24_490 - 5_000);
});
