// Reports each lock request to the client's observer. None of this runs for a client without one.
//
// Invariant: only code that runs in the caller's async context reports, never a notification from the connection.

import type { Outcome } from "./api.js";
import { clock } from "./clock.js";
import { TicketlockError, type LockLost } from "./errors.js";
import { toHolder } from "./info.js";
import type { Lock } from "./lock.js";
import type { Observation, Observer } from "./observer.js";
import { entriesBytes } from "./options.js";
import type { Request } from "./ticket.js";

/** The server's default limit for the names and values of a request's metadata. */
const METADATA_BYTES_MAX = 1024;

/** Reports the wait of one call, or of one attempt of `lead`, for all its keys together. */
export class WaitReport {
  /** The requests to send in place of the original ones. They have the observer's metadata. */
  readonly requests: Request[];
  private readonly startedAt = clock();
  private refusal:
    { result: string; waitedMs: number; acquired: number } | undefined;

  /** Reports `waiting` for each request, except for re-entries. */
  constructor(
    observer: Observer,
    requests: Request[],
    isReentry: (request: Request) => boolean = () => false,
  ) {
    this.requests = requests.map((request) =>
      isReentry(request) ? request : new LockReport(observer, request).start(),
    );
  }

  /** Reports `granted`. The locks are in the order of the requests. */
  reportGrants(locks: Lock[]): void {
    const now = clock();
    const waitedMs = now - this.startedAt;
    for (const [index, { report }] of this.requests.entries()) {
      report?.reportGrant(locks[index]!.fencingToken, waitedMs, now);
    }
  }

  /** Records that the call failed with `acquired` keys. After `reportGrants`, that is no refusal. `signal` is the caller's. */
  onRefused(error: unknown, acquired: number, signal?: AbortSignal): void {
    const waitedMs = clock() - this.startedAt;
    this.refusal = { result: toResult(error, signal), waitedMs, acquired };
  }

  /** Reports `refused` if the wait failed. Call it after releasing the keys acquired so far, so that the observer does not delay that. */
  reportRefusals(): void {
    if (!this.refusal) {
      return;
    }
    const { result, waitedMs, acquired } = this.refusal;
    for (const [index, { report }] of this.requests.entries()) {
      report?.reportRefusal(result, waitedMs, index < acquired);
    }
  }
}

/** Reports the events of one key. */
export class LockReport {
  /** A copy of the original request, which `lead` uses again for its next attempt. */
  private readonly request: Request;
  private state: "waiting" | "held" | "ended" = "waiting";
  private fencingToken = 0;
  private waitedMs = 0;
  private grantedAt = 0;
  private endedAt: number | undefined;

  constructor(
    private readonly observer: Observer,
    private readonly original: Request,
  ) {
    const message = { ...original.message };
    this.request = { ...original, message, report: this };
  }

  /** Reports `waiting`, and returns the request to send. */
  start(): Request {
    const metadata = {};
    this.notify("waiting", { metadata });
    this.addMetadata(metadata);
    return this.request;
  }

  /** Removes the observer's metadata if that may be why the server rejected the request. Returns true if a retry may then succeed. */
  dropMetadata(error: unknown): boolean {
    const { request, original } = this;
    const isTooLarge =
      error instanceof TicketlockError &&
      ["INVALID_METADATA", "MESSAGE_TOO_LARGE"].includes(error.reason);
    if (!isTooLarge || request.message.metadata === original.message.metadata) {
      return false;
    }
    request.message.metadata = original.message.metadata;
    request.bytes = original.bytes;
    return true;
  }

  reportGrant(fencingToken: number, waitedMs: number, now: number): void {
    this.state = "held";
    this.fencingToken = fencingToken;
    this.waitedMs = waitedMs;
    this.grantedAt = now;
    this.notify("granted", { blocker: this.blocker() });
  }

  /** `wasAcquired` means that the call failed at a later key, so this key did not block it. */
  reportRefusal(result: string, waitedMs: number, wasAcquired: boolean): void {
    if (this.state === "waiting") {
      this.state = "ended";
      this.waitedMs = waitedMs;
      const blocker = wasAcquired ? undefined : this.blocker();
      this.notify("refused", { result, blocker });
    }
  }

  /** Records the end of the hold: the first unlock call, or the loss. */
  onHoldEnded(): void {
    if (this.state === "held") {
      this.endedAt ??= clock();
    }
  }

  /** Reports `lost` or `released`, once, and only after `granted`. */
  reportEnd(loss: LockLost | undefined, outcome: Outcome | undefined): void {
    if (this.state !== "held") {
      return;
    }
    this.state = "ended";
    const heldMs = (this.endedAt ?? clock()) - this.grantedAt;
    const result = loss?.reason ?? outcome?.status ?? "UNSPECIFIED";
    this.notify(loss ? "lost" : "released", { heldMs, result });
  }

  private blocker(): Observation["blocker"] {
    const { blocker } = this.request;
    return blocker && toHolder(blocker);
  }

  private addMetadata(metadata: Record<string, unknown>): void {
    const own = this.original.message.metadata ?? [];
    const added: { key: string; value: string }[] = [];
    for (const [key, value] of Object.entries(metadata)) {
      if (own.some((entry) => entry.key === key)) {
        continue;
      }
      if (typeof value !== "string") {
        return;
      }
      added.push({ key, value });
    }

    const all = [...added, ...own];
    const text = all.map(({ key = "", value = "" }) => key + value).join("");
    if (added.length > 0 && Buffer.byteLength(text) <= METADATA_BYTES_MAX) {
      this.request.message.metadata = all;
      this.request.bytes += entriesBytes(added);
    }
  }

  private notify(
    kind: Observation["kind"],
    details: Partial<Observation>,
  ): void {
    this.observer.notify({
      kind,
      key: this.request.key,
      fencingToken: this.fencingToken,
      waitedMs: this.waitedMs,
      heldMs: details.heldMs ?? 0,
      result: details.result ?? "",
      blocker: details.blocker,
      metadata: details.metadata ?? {},
    });
  }
}

/** Returns the `result` for a wait that failed with `error`. An abort reason can be any value, even the loss of another lock. */
function toResult(error: unknown, signal: AbortSignal | undefined): string {
  if (signal?.aborted && error === signal.reason) {
    const { name } = Object(error) as { name?: unknown };
    return name === "TimeoutError" ? "WAIT_TIMEOUT" : "CANCELLED";
  }
  return error instanceof TicketlockError ? error.reason : "CANCELLED";
}
