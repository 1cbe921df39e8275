// Runs a session on a stream: it reconnects, watches for a silent server, and delivers notifications. It knows nothing of the rules of locks.

import { clearTimeout, setImmediate, setTimeout } from "node:timers";

import {
  SESSION,
  type Method,
  type SessionEvent,
  type SessionRequest,
  type SessionResponse,
} from "./api.js";
import { clock, CLOCK_MS, STEP_MS } from "./clock.js";
import { fromStatus, Unavailable, type TicketlockError } from "./errors.js";
import { RETRY_MS, type Introduction, type Servers } from "./servers.js";
import type { Session } from "./session.js";
import { Stalls } from "./stalls.js";
import type { Delivery } from "./ticket.js";
import { describeRefusal, explainRefusal } from "./tokens.js";
import { endedEarly, SILENCE_MS, type Transport } from "./transport.js";

/** A quiet connection is checked at this interval. Otherwise, a server that hangs and a broken network would go unnoticed. */
const PING_MS = 3_000;
/** A connection without locks is closed after this time, so a client that is never closed does not keep it forever. */
const IDLE_MS = 300_000;

/** From this number of results in one message on, half of the callers get theirs in the next turn of the event loop. */
const SPLIT_MIN = 16;

/** The status code of gRPC for a temporary failure. */
const UNAVAILABLE = 14;

/** One attempt to run the session. */
interface Stream {
  transport: Transport;
  /** The headers with which it was opened. */
  headers: Introduction["headers"];
  /** Set if it was opened with the previous token. */
  tokenProblem: string | undefined;
  /** Set as soon as the stream is open. */
  send?: (request: SessionRequest) => void;
  isPinging: boolean;
  /** On the session's `runMs`: the time since which a response is expected, and none has arrived. */
  silentSince: number;
  /** The time of the last message or response to a ping. */
  heardAt: number;
  /** The time of the last check for new credentials. */
  checkedAt: number;
  /** The number of such checks that wait for the token. */
  checks: number;
  /** The number of responses that wait for such a check, or for the next stream. */
  heldBack: number;
  /** On the session's `runMs`: the latest time at which new credentials replace the stream. If this is set, it gets no further messages. */
  replaceAt?: number;
}

export class Connection {
  readonly stalls = new Stalls();
  private stream: Stream | undefined;
  /** The next stream waits for its token. */
  private isConnecting = false;
  /** The earliest time of the next attempt to connect. */
  private connectAt = 0;
  /** The last time at which the session had a ticket. */
  private usedAt = 0;
  private timer: NodeJS.Timeout | undefined;
  private timerAt = Infinity;
  private isFlushPlanned = false;
  /** Results that wait for the next turn of the event loop; see `deliver`. */
  private postponed: Delivery[] = [];
  /** The requests whose denials were held back. A function can return a new token for each call, so each request gets only one more try. */
  private readonly denied = new WeakSet<object>();
  private onEmpty: (() => void)[] = [];

  constructor(
    readonly session: Session,
    private readonly servers: Servers,
  ) {}

  /** Call this after a call of the session. All calls that the program makes until it waits share a message. */
  wake(): void {
    if (!this.isFlushPlanned) {
      this.isFlushPlanned = true;
      process.nextTick(this.flush);
    }
  }

  /** Sends a call with the credentials of the session before it returns, if a server is connected. It has no result. */
  sendNow<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
  ): void {
    this.stream?.transport.sendNow(method, this.stream.headers, request);
  }

  /** Waits until the session has neither locks nor unlocks. */
  emptied(): Promise<void> {
    this.wake();
    return new Promise((resolve) => this.onEmpty.push(resolve));
  }

  close(): void {
    this.session.close();
    this.disconnect(new Unavailable("UNAVAILABLE", "the client is closed"));
    this.deliver();
  }

  /** Connects if needed, sends all that the session has pending, sets the timer, and delivers the notifications. */
  private readonly flush = (): void => {
    this.isFlushPlanned = false;
    const { session } = this;
    this.leaveOldCredentials();
    const now = clock();
    if (!session.isEmpty) {
      this.usedAt = now;
      if (!this.stream && !this.isConnecting && now >= this.connectAt) {
        void this.connect(now);
      }
    }
    const { stream } = this;
    if (stream?.send && stream.replaceAt === undefined) {
      let message = session.nextMessage(now);
      while (message) {
        stream.send(message);
        message = session.nextMessage(now);
      }
    }
    const deadline = Math.min(session.nextDeadline(now), this.nextCheck(now));
    this.setTimer(deadline, now);
    this.deliver();
  };

  /** Returns the time at which the stream has to be checked, or at which a missing one has to be opened. */
  private nextCheck(now: number): number {
    const { session, stream } = this;
    if (!stream) {
      return session.isEmpty || this.isConnecting ? Infinity : this.connectAt;
    }
    if (session.isAwaiting || stream.isPinging) {
      return now + STEP_MS;
    }
    return stream.heardAt + PING_MS;
  }

  /** Passes the notifications of the session to the owners of their tickets, and wakes the callers of `emptied` if no ticket is left. */
  private deliver(): void {
    const { notifications } = this.session;
    if (notifications.length > 0) {
      this.session.notifications = [];
      this.deliverPostponed();
      // If all callers ran together, client and server would wait for each other in turns. This way, the server executes the calls of the
      // first half while the second one runs.
      if (
        notifications.length >= SPLIT_MIN &&
        !this.session.isAwaiting &&
        notifications.every(isResult)
      ) {
        const half = Math.floor(notifications.length / 2);
        this.postponed = notifications.splice(half);
        setImmediate(this.deliverPostponed);
      }
      notifications.forEach(notify);
    }
    if (this.onEmpty.length > 0 && this.session.isEmpty) {
      for (const resolve of this.onEmpty.splice(0)) {
        resolve();
      }
    }
  }

  private readonly deliverPostponed = (): void => {
    const deliveries = this.postponed.splice(0);
    deliveries.forEach(notify);
  };

  /** Makes `onTimer` run by this time at the latest. */
  private setTimer(at: number, now: number): void {
    if (at < this.timerAt) {
      clearTimeout(this.timer);
      this.timerAt = at;
      // A timer stops while the machine sleeps, so none is long.
      const delayMs = Math.min(Math.max(1, at - now), PING_MS);
      this.timer = setTimeout(this.onTimer, Math.ceil(delayMs)).unref();
      this.stalls.expectTimer(now + delayMs, now);
    }
  }

  private readonly onTimer = (): void => {
    // Order: in a busy program, each turn of the event loop takes long, so renewals leave in this one. Node.js reads its sockets before it
    // runs immediates, so `tick` knows all that has arrived.
    this.flush();
    setImmediate(this.tick);
  };

  private readonly tick = (): void => {
    const { session, stream } = this;
    const now = clock();
    this.timerAt = Infinity;
    this.stalls.expectTimer(Infinity, now);
    // Order: what the session plans now has not been sent yet.
    const wasAwaiting = session.isAwaiting;
    session.tick(now);
    if (!session.isWelcomed && this.servers.hasSlowLookup) {
      session.onSlowLookup();
    }
    if (stream) {
      // The session also waits for the responses that are held back, but the server has sent them.
      if ((!wasAwaiting && !stream.isPinging) || stream.heldBack > 0) {
        stream.silentSince = session.runMs;
      }
      this.watch(stream, now);
    }
    this.flush();
  };

  /** Ends a stream that is silent, is unused or has old credentials. Otherwise, pings the server if nothing has arrived for some time. */
  private watch(stream: Stream, now: number): void {
    const { session } = this;
    if (session.runMs - stream.silentSince > SILENCE_MS) {
      this.fail(stream, stream.transport.silenceError());
      return;
    }
    session.testServer(stream.silentSince);
    if (session.isEmpty && now > this.usedAt + IDLE_MS) {
      this.disconnect(endedEarly());
      return;
    }
    if (now >= stream.checkedAt + PING_MS && stream.checks === 0) {
      void this.checkCredentials(stream, []);
      // A lookup delays the end of the process, so a short script makes none that it does not need.
      this.servers.prepareAddresses();
    }
    if (
      now >= stream.heardAt + PING_MS &&
      !session.isAwaiting &&
      !stream.isPinging
    ) {
      stream.isPinging = true;
      stream.transport.ping(() => {
        stream.isPinging = false;
        stream.heardAt = clock();
      });
    }
  }

  /** Gets the token, and opens a stream. Leases are watched meanwhile, because a function of the application can take long. */
  private async connect(now: number): Promise<void> {
    this.connectAt = now + RETRY_MS;
    this.isConnecting = true;
    try {
      const introduction = await this.servers.introduction();
      if (!this.session.isEmpty) {
        this.stream = this.openStream(introduction, clock());
      }
    } catch (error) {
      this.disconnect(error as TicketlockError);
    }
    this.isConnecting = false;
    this.wake();
  }

  private openStream(
    { headers, tokenProblem }: Introduction,
    now: number,
  ): Stream {
    const transport = this.servers.connect();
    const stream: Stream = {
      transport,
      headers,
      tokenProblem,
      isPinging: false,
      silentSince: this.session.runMs,
      heardAt: now,
      checkedAt: now,
      checks: 0,
      heldBack: 0,
    };
    const listener = {
      onMessage: (response: SessionResponse) =>
        this.onMessage(stream, response),
      onEnd: (error: TicketlockError = endedEarly()) =>
        this.fail(stream, error),
    };
    transport.open(SESSION, headers, listener, (send) => {
      stream.send = send;
      stream.silentSince = this.session.runMs;
      this.session.onStreamOpened();
      this.wake();
    });
    return stream;
  }

  private onMessage(stream: Stream, response: SessionResponse): void {
    const now = clock();
    const errors =
      response.events
        ?.filter((event) => event.error)
        .map((event) => event.error!) ?? [];
    if (errors.some(isDenial)) {
      const passed: SessionEvent[] = [];
      const heldBack: SessionEvent[] = [];
      for (const event of response.events!) {
        if (this.holdBack(event)) {
          heldBack.push(event);
        } else {
          passed.push(event);
        }
      }
      response.events = passed;
      void this.checkCredentials(stream, heldBack);
    }
    stream.heardAt = now;
    stream.silentSince = this.session.runMs;
    this.servers.rememberStore(response.welcome?.storeId);
    this.session.onMessage(response, now);
    const standby = errors.find(({ reason }) => reason === "NOT_ACTIVE");
    if (standby) {
      this.fail(stream, fromStatus(standby));
    }
    this.deliver();
    // The callers that have been woken run first, so that their next calls join the message.
    queueMicrotask(() => this.wake());
  }

  /** Returns true for the first denial of a request, and records it. A new token may help, so that request does not fail yet. */
  private holdBack({ id = 0, error }: SessionEvent): boolean {
    // Order: all that concerns a granted lock must keep its order with heartbeats.
    if (!isDenial(error) || this.session.isGranted(id)) {
      return false;
    }
    const request = this.session.requestOf(id);
    if (!request || this.denied.has(request)) {
      return false;
    }
    this.denied.add(request);
    return true;
  }

  /** Gives the session the denials that were held back. If it repeats their requests, a later token can still help them. */
  private passDenials(
    denials: SessionEvent[],
    tokenProblem: string | undefined,
  ): void {
    for (const denial of denials) {
      const request = this.session.requestOf(denial.id ?? 0);
      if (request) {
        this.denied.delete(request);
      }
      if (tokenProblem && denial.error?.reason === "UNAUTHENTICATED") {
        const message = describeRefusal(tokenProblem);
        denial.error = { code: UNAVAILABLE, message };
      }
    }
    this.session.onEvents(denials, clock());
    this.wake();
  }

  /**
   * A stream keeps the token with which it was opened. Plans its end if there is a new one, and the next stream repeats the calls that were denied.
   * Otherwise, passes the denials to the session.
   */
  private async checkCredentials(
    stream: Stream,
    denials: SessionEvent[],
  ): Promise<void> {
    stream.checkedAt = clock();
    stream.checks += 1;
    stream.heldBack += denials.length;
    // This cannot fail, because the stream has had a token, which serves as the previous one.
    const { headers, tokenProblem } = await this.servers.introduction();
    stream.checks -= 1;
    if (stream !== this.stream) {
      return;
    }
    if (JSON.stringify(headers) === JSON.stringify(stream.headers)) {
      stream.heldBack -= denials.length;
      this.passDenials(denials, tokenProblem);
    } else {
      stream.replaceAt ??= this.session.runMs + SILENCE_MS;
      this.wake();
    }
  }

  /** First waits for the responses on the stream, because only they can confirm the success of a job. */
  private leaveOldCredentials(): void {
    const { session, stream } = this;
    if (stream?.replaceAt === undefined) {
      return;
    }
    const isAnswered = session.inFlight <= stream.heldBack;
    if (isAnswered || session.runMs >= stream.replaceAt) {
      this.disconnect(
        new Unavailable(
          "UNAVAILABLE",
          "reconnecting because the credentials changed",
        ),
      );
    }
  }

  /** Ends a stream that has failed, unless it was already replaced. If the server is unavailable, the next stream goes to another one. */
  private fail(stream: Stream, error: TicketlockError): void {
    if (stream !== this.stream) {
      return;
    }
    // If a proxy ends a stream that has worked, the address is probably still the right one.
    const hasOnlyStreamEnded =
      stream.transport.hasResetStream ||
      ["CANCELLED", "INTERNAL", "UNKNOWN"].includes(error.reason);
    const isReset =
      this.session.isWelcomed && !stream.transport.error && hasOnlyStreamEnded;
    if (error instanceof Unavailable && !isReset) {
      this.servers.failOver(stream.transport, error);
    }
    const explained = this.servers.explain(error);
    this.disconnect(explainRefusal(explained, stream.tokenProblem));
  }

  private disconnect(error: TicketlockError): void {
    const { stream } = this;
    const now = clock();
    this.stream = undefined;
    stream?.transport.close();
    // An attempt to connect keeps the process alive. Without a pause between two of them, it could never end.
    this.connectAt = Math.max(this.connectAt, now + CLOCK_MS);
    this.session.onStreamLost(error, now);
    this.wake();
  }
}

function isDenial(error: SessionEvent["error"]): boolean {
  return (
    error?.reason === "UNAUTHENTICATED" || error?.reason === "PERMISSION_DENIED"
  );
}

function notify({ ticket, notification }: Delivery): void {
  ticket.observer.onNotification(notification);
}

/** Returns true for the end of a `lock` or `unlock`, after which the caller probably makes its next call. */
function isResult({ notification }: Delivery): boolean {
  return notification.kind === "granted" || notification.kind === "unlocked";
}
