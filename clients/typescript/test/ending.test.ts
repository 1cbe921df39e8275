// Goal: each ending of a run has the result that the table of all clients states. That table explains its words.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import type { Refused, SessionEvent, UnlockResponse } from "../dist/api.js";
import {
  closed,
  fromStatus,
  LockLost,
  notAcquired,
  TicketlockError,
  Unavailable,
  WorkInterrupted,
  WorkUnconfirmed,
} from "../dist/errors.js";
import {
  conclude,
  judgeRelease,
  queuesAgain,
  type Ending,
  type Release,
  type Result,
} from "../dist/work/ending.js";
import { Driver } from "./driver.js";

const TABLE = new URL(
  "../../../tests/client_scenarios/services/endings.txt",
  import.meta.url,
);
const VALUE = "the value";
const CODES = {
  INVALID_ARGUMENT: 3,
  PERMISSION_DENIED: 7,
  RESOURCE_EXHAUSTED: 8,
  UNAVAILABLE: 14,
};
const FLAGS = { yes: true, no: false };
const STOPS = {
  cancelled: "CANCELLED",
  closed: "CLOSED",
  "-": undefined,
} as const;

type Row = Record<
  | "clients"
  | "work"
  | "stop"
  | "revoked"
  | "job"
  | "locks"
  | "result"
  | "again",
  string
>;

function readRows(): Row[] {
  const [columns = [], ...lines] = readFileSync(TABLE, "utf8")
    .split("\n")
    .filter((line) => line.trim() !== "" && !line.startsWith("#"))
    .map((line) => line.trim().split(/\s+/));
  const rows = lines.map(
    (words) =>
      Object.fromEntries(columns.map((name, at) => [name, words[at]])) as Row,
  );
  return rows.filter(
    ({ clients }) =>
      clients === "all" || clients.split(",").includes("typescript"),
  );
}

function meaningOf<T>(word: string, meanings: Record<string, T>): T {
  assert(word in meanings, `unknown word: ${word}`);
  return meanings[word] as T;
}

function toResult(word: string): Result<string> {
  const [kind, reason = ""] = word.split(":");
  switch (kind) {
    case "value":
      return { kind: "returned", value: VALUE };
    case "error":
      return { kind: "threw", error: new RangeError("the work has failed") };
    case "nested":
      return { kind: "threw", error: toRefusal(`not_acquired:${reason}`) };
    default:
      return { kind: "refused", error: toRefusal(word) };
  }
}

function toRefusal(word: string): Error {
  const [kind, ...details] = word.split(":");
  const reason = details.at(-1) ?? "";
  switch (kind) {
    case "not_acquired":
      return notAcquired("k", { reason } as Refused);
    case "status":
      return fromStatus({ code: meaningOf(details[0]!, CODES), reason });
    case "busy":
      return fromStatus({
        code: CODES.RESOURCE_EXHAUSTED,
        reason,
        retryAfter: 500,
      });
    case "lost":
    case "reentry":
      return toLoss(word);
    case "closed":
      return closed();
    default:
      assert.fail(`unknown word: ${word}`);
  }
}

function toReleases(locks: string): Release[] {
  const words = locks === "-" ? [] : locks.split(",");
  const lost = words.find((word) => /^(lost|reentered):/.test(word));
  const firstLoss = lost ? toLoss(lost) : undefined;
  return words.map((word) => {
    const endedBy = word.startsWith("late:") ? toLoss(word).reason : undefined;
    return judgeRelease("k", firstLoss, toUnlockError(word), { endedBy });
  });
}

function toUnlockError(word: string): Error | undefined {
  const [kind] = word.split(":");
  switch (kind) {
    case "held":
    case "ending":
      return undefined;
    case "forgotten":
      return toLoss("forgotten:DISCONNECTED");
    case "unconfirmed":
      return new Unavailable("UNAVAILABLE", "no answer");
    case "lost":
    case "reentered":
    case "late":
      return toLoss(word);
    default:
      assert.fail(`unknown word: ${word}`);
  }
}

function toLoss(word: string): LockLost {
  const [, reason = ""] = word.split(":");
  return new LockLost(reason, "the lock was lost");
}

function toEnding({ work, stop, revoked, job, locks }: Row): Ending<string> {
  const near = locks.split(",").find((word) => word.startsWith("ending:"));
  const isRevoked = meaningOf(revoked, FLAGS);
  return {
    result: toResult(work),
    signals: {
      stop: meaningOf(stop, STOPS),
      revocation: isRevoked ? new TicketlockError("REVOKED", "") : undefined,
      nearEnd: near ? toLoss(near) : undefined,
      isSkippable: job === "yes",
      hasReportedSuccess: false,
    },
    releases: toReleases(locks),
    isJob: meaningOf(job, { ...FLAGS, log: true }),
    isReentry: work.startsWith("reentry:") || locks.startsWith("reentered:"),
    workMs: 0,
  };
}

/** Returns the table's word for what the caller gets. */
function resultOf(ending: Ending<string>): string {
  const { result } = ending;
  try {
    return conclude(ending) === VALUE ? "value" : "another value";
  } catch (error) {
    if (result.kind !== "returned" && error === result.error) {
      return result.kind === "threw" ? "error" : "refusal";
    }
    if (error instanceof WorkUnconfirmed) {
      assert.equal(error.value, VALUE);
      return "unconfirmed";
    }

    assert(error instanceof WorkInterrupted);
    if (result.kind === "threw") {
      assert.equal(error.cause, result.error);
    } else if (
      ending.signals.nearEnd ||
      ending.releases.some(({ kind }) => kind === "lost")
    ) {
      assert(error.cause instanceof LockLost);
    }
    return `interrupted:${error.reason}`;
  }
}

const rows = readRows();
assert(rows.length > 0);
for (const row of rows) {
  test(Object.values(row).join(" "), () => {
    const ending = toEnding(row);
    assert.equal(resultOf(ending), row.result);
    assert.equal(queuesAgain(ending), meaningOf(row.again, FLAGS));
  });
}

test("a repeated unlock counts as a loss if the lock can have ended during the work", () => {
  const unknown = { result: "ALREADY_RELEASED" } as const;
  const late = { ...unknown, endedBy: "DISCONNECTED" } as const;
  const cases: [SessionEvent, UnlockResponse, Release["kind"]][] = [
    [{ unlocked: {} }, unknown, "held"],
    [{ lost: { reason: "EXPIRED" } }, unknown, "held"],
    [{ lost: { reason: "REVOKED" } }, unknown, "lost"],
    [{ refused: { reason: "NOT_HELD" } }, unknown, "lost"],
    [{ refused: { reason: "NOT_HELD" } }, late, "unconfirmed"],
    [{}, { result: "NOT_FOUND" }, "lost"],
  ];
  for (const [event, unlock, expected] of cases) {
    const driver = new Driver();
    const ticket = driver.hold("k");
    driver.session.unlock(ticket, undefined, driver.now);
    driver.calls();
    driver.push(ticket, event);
    driver.reconnect();
    driver.answer({ unlock });

    const { notification } = driver.session.notifications.at(-1)!;
    assert(notification.kind === "unlocked");
    const release = judgeRelease(
      "k",
      undefined,
      notification.error,
      ticket.unlock,
    );
    assert.equal(release.kind, expected, JSON.stringify([event, unlock]));
  }
});
