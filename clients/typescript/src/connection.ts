// Drives a session over a gRPC stream: reconnects, detects an unresponsive server and delivers notifications. It contains no locking logic.

import { clearTimeout, setImmediate, setTimeout } from "node:timers";

import {
  GET_SERVER_INFO,
  SESSION,
  type SessionEvent,
  type SessionRequest,
  type SessionResponse,
} from "./api.js";
import { clock, CLOCK_MS, STEP_MS } from "./clock.js";
import { fromStatus, Unavailable, type TicketlockError } from "./errors.js";
import { RETRY_MS, type CallHeaders, type Servers } from "./servers.js";
import type { Session } from "./session.js";
import { Stalls } from "./stalls.js";
import {
  compareStores,
  endpointsToCheck,
  serverTooOld,
  type Welcome,
} from "./store-check.js";
import type { Delivery, Recipient } from "./ticket.js";
import { describeRejection, explainRejection } from "./tokens.js";
import {
  endedEarly,
  RESPONSE_TIMEOUT_MS,
  type Transport,
} from "./transport.js";

/** The ping interval on an idle connection. Without pings, a hung server or a broken network would go unnoticed. */
const PING_MS = 3_000;
/** A connection without locks is closed after this long, so that a client that is never closed does not keep it open forever. */
const IDLE_MS = 300_000;

/** A batch with at least this many results is split, and half of it is delivered in the next turn of the event loop; see `deliver`. */
const SPLIT_MIN = 16;

/** The gRPC status code for a transient failure. */
const UNAVAILABLE = 14;

/** The start of an `authorization` header that contains a JWT. */
const JWT_PREFIX = "Bearer eyJ";

/** The state of one `Session` stream. Each connection attempt creates a new one. */
interface Stream {
  transport: Transport;
  /** The headers that the stream was opened with. */
  headers: CallHeaders["headers"];
  /** Why `tokenFunction` supplied no new token, if the stream was opened with the previous one. */
  tokenProblem: string | undefined;
  /** Set as soon as the stream is open. */
  send?: (request: SessionRequest) => void;
  isPinging: boolean;
  /** When the client started waiting for a response that has not arrived yet, on the session's `runMs` clock. */
  awaitingSince: number;
  /** When the last message or ping response arrived. */
  heardAt: number;
  /** The time of the last check for new credentials. */
  checkedAt: number;
  /** The number of credential checks that are waiting for the token. */
  checks: number;
  /** The number of denials that are held back until a credential check finishes or the stream is replaced. */
  heldBack: number;
  /**
   * The deadline for replacing the stream because the credentials changed, on the session's `runMs` clock. Once it is set, no more messages
   * are sent on the stream.
   */
  replaceAt?: number;
}

export class Connection {
  readonly stalls = new Stalls();
  private stream: Stream | undefined;
  /** True while `connect` is waiting for the access token. */
  private isConnecting = false;
  /** The earliest time for the next connection attempt. */
  private connectAt = 0;
  /** When the session last had a ticket. */
  private usedAt = 0;
  private timer: NodeJS.Timeout | undefined;
  private timerAt = Infinity;
  private isFlushPlanned = false;
  /** Results that are deferred to the next turn of the event loop; see `deliver`. */
  private postponed: Delivery[] = [];
  /** The requests whose denials were held back. `tokenFunction` may return a new token every time, so each request gets only one retry. */
  private readonly denied = new WeakSet<object>();
  private readonly onEmpty = new Map<() => void, ReadonlySet<Recipient>>();

  constructor(
    readonly session: Session,
    private readonly servers: Servers,
  ) {}

  /**
   * Schedules a flush. Call it after each call to the session. Calls that the application makes before it yields are batched into one
   * message.
   */
  wake(): void {
    if (!this.isFlushPlanned) {
      this.isFlushPlanned = true;
      process.nextTick(this.flush);
    }
  }

  /** Waits until the session has no requests, locks or pending unlocks, other than those of `ignored`. */
  emptied(ignored: ReadonlySet<Recipient> = new Set()): Promise<void> {
    this.wake();
    return new Promise((resolve) => this.onEmpty.set(resolve, ignored));
  }

  close(): void {
    this.session.close();
    this.disconnect(new Unavailable("UNAVAILABLE", "the client is closed"));
    this.deliver();
  }

  /** Connects if necessary, sends the session's pending messages, sets the timer and delivers notifications. */
  private readonly flush = (): void => {
    this.isFlushPlanned = false;
    const { session } = this;
    this.closeIfCredentialsChanged();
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

  /** Returns when to check the stream next or, if there is no stream, when to open one. */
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

  /** Delivers the session's notifications to their tickets' recipients, and wakes the callers of `emptied` if no ticket is left. */
  private deliver(): void {
    const { notifications } = this.session;
    if (notifications.length > 0) {
      this.session.notifications = [];
      this.deliverPostponed();
      // If all callers resumed at once, the client and the server would take turns waiting for each other. Splitting the batch lets the
      // server execute the first half's next calls while the second half runs.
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
    for (const [resolve, ignored] of this.onEmpty) {
      if (this.session.hasOnly(ignored)) {
        this.onEmpty.delete(resolve);
        resolve();
      }
    }
  }

  private readonly deliverPostponed = (): void => {
    const deliveries = this.postponed.splice(0);
    deliveries.forEach(notify);
  };

  /** Ensures that `onTimer` runs no later than `at`. */
  private setTimer(at: number, now: number): void {
    if (at < this.timerAt) {
      clearTimeout(this.timer);
      this.timerAt = at;
      // Timers stop during a system suspend, so keep the delay short.
      const delayMs = Math.min(Math.max(1, at - now), PING_MS);
      this.timer = setTimeout(this.onTimer, Math.ceil(delayMs)).unref();
      this.stalls.expectTimer(now + delayMs, now);
    }
  }

  private readonly onTimer = (): void => {
    // Order: flush first, so that renewals go out in this turn of the event loop, because turns are long in a busy process. Node.js polls
    // its sockets before it runs immediates, so `tick` sees every response that has arrived.
    this.flush();
    setImmediate(this.tick);
  };

  private readonly tick = (): void => {
    const { session, stream } = this;
    const now = clock();
    this.timerAt = Infinity;
    this.stalls.expectTimer(Infinity, now);
    // Order: read `isAwaiting` before `session.tick`, because whatever that schedules has not been sent yet.
    const wasAwaiting = session.isAwaiting;
    session.tick(now);
    if (!session.isWelcomed && this.servers.hasSlowLookup) {
      session.onSlowLookup();
    }
    if (stream) {
      // Restart the response timeout if no response was due. The session still counts held-back denials as outstanding, but the server has
      // already sent them.
      if ((!wasAwaiting && !stream.isPinging) || stream.heldBack > 0) {
        stream.awaitingSince = session.runMs;
      }
      this.watch(stream, now);
    }
    this.flush();
  };

  /**
   * Closes the stream if the server is unresponsive or the session has long been unused. Otherwise, starts the probe, credential check or
   * ping that is due.
   */
  private watch(stream: Stream, now: number): void {
    const { session } = this;
    if (session.runMs - stream.awaitingSince > RESPONSE_TIMEOUT_MS) {
      this.fail(stream, stream.transport.timeoutError());
      return;
    }
    session.probeServer(stream.awaitingSince);
    if (session.isEmpty && now > this.usedAt + IDLE_MS) {
      this.disconnect(endedEarly());
      return;
    }
    if (now >= stream.checkedAt + PING_MS && stream.checks === 0) {
      void this.checkCredentials(stream, []);
      // A pending DNS lookup delays process exit, so prefetching starts only here, which a short script never reaches.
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

  /** Gets the access token and opens a stream. Lease timers keep running in the meantime, because `tokenFunction` can be slow. */
  private async connect(now: number): Promise<void> {
    this.connectAt = now + RETRY_MS;
    this.isConnecting = true;
    try {
      const callHeaders = await this.servers.callHeaders();
      if (!this.session.isEmpty) {
        this.stream = this.openStream(callHeaders, clock());
      }
    } catch (error) {
      this.disconnect(error as TicketlockError);
    }
    this.isConnecting = false;
    this.wake();
  }

  private openStream(
    { headers, tokenProblem }: CallHeaders,
    now: number,
  ): Stream {
    const transport = this.servers.connect();
    const stream: Stream = {
      transport,
      headers,
      tokenProblem,
      isPinging: false,
      awaitingSince: this.session.runMs,
      heardAt: now,
      checkedAt: now,
      checks: 0,
      heldBack: 0,
    };
    const listener = {
      onMessage: (response: SessionResponse) =>
        response.welcome
          ? void this.onWelcome(stream, response, response.welcome)
          : this.onMessage(stream, response),
      onEnd: (error: TicketlockError = endedEarly()) =>
        this.fail(stream, error),
    };
    transport.open(SESSION, headers, listener, (send) => {
      stream.send = send;
      stream.awaitingSince = this.session.runMs;
      this.session.onStreamOpened();
      this.wake();
    });
    return stream;
  }

  /** Order: checks the server's version and store before the session sees the `Welcome`, which makes it send its lock requests. */
  private async onWelcome(
    stream: Stream,
    response: SessionResponse,
    welcome: Welcome,
  ): Promise<void> {
    const { servers } = this;
    const { endpoint } = stream.transport;
    // A server that omits `store` may ignore options such as `permits`.
    if (!welcome.store) {
      this.fail(stream, serverTooOld(endpoint));
      return;
    }

    const others = endpointsToCheck(servers, endpoint, welcome);
    if (others.length > 0) {
      stream.awaitingSince = this.session.runMs;
      const conflict = await compareStores(
        servers,
        endpoint,
        welcome,
        others,
        stream.headers,
      );
      if (stream !== this.stream) {
        return;
      }
      if (conflict) {
        this.fail(stream, conflict);
        return;
      }
    }

    servers.hasConnected = true;
    servers.rememberStore(welcome.storeId);
    this.onMessage(stream, response);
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
    stream.awaitingSince = this.session.runMs;
    this.session.onMessage(response, now);
    const standby = errors.find(({ reason }) => reason === "NOT_ACTIVE");
    if (standby) {
      this.fail(stream, fromStatus(standby));
    }
    this.deliver();
    // Let the woken callers run before the flush, so that their next calls are batched into the same message.
    queueMicrotask(() => this.wake());
  }

  /**
   * Returns true for a request's first denial (an authentication or permission error), and records it. The request does not fail yet,
   * because a new token may help.
   */
  private holdBack({ id = 0, error }: SessionEvent): boolean {
    // Order: events for a granted lock must stay in order with heartbeats, so they are never held back.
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

  /** Passes held-back denials to the session. If it retries those requests, they can be held back again, so that a later token can help. */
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
        const message = describeRejection(tokenProblem);
        denial.error = { code: UNAVAILABLE, message };
      }
    }
    this.session.onEvents(denials, clock());
    this.wake();
  }

  /**
   * Checks whether the credentials have changed, since a stream keeps the token that it was opened with. If so, schedules the stream's
   * replacement, and the next stream resends the denied calls. Otherwise, passes the denials to the session.
   */
  private async checkCredentials(
    stream: Stream,
    denials: SessionEvent[],
  ): Promise<void> {
    stream.checkedAt = clock();
    stream.checks += 1;
    stream.heldBack += denials.length;
    // This cannot throw: the stream was opened with a token, which is available as the fallback.
    const { headers, tokenProblem } = await this.servers.callHeaders();
    const isChanged =
      JSON.stringify(headers) !== JSON.stringify(stream.headers);
    const rejection = isChanged
      ? await this.checkJwt(stream, headers)
      : undefined;
    stream.checks -= 1;
    if (stream !== this.stream) {
      return;
    }
    if (!isChanged || rejection) {
      stream.heldBack -= denials.length;
      this.passDenials(
        denials,
        rejection instanceof Unavailable ? rejection.message : tokenProblem,
      );
    } else {
      stream.replaceAt ??= this.session.runMs + RESPONSE_TIMEOUT_MS;
      this.wake();
    }
  }

  /**
   * Returns the error if `headers` contain a JWT with which a call fails. The server may be unable to fetch its signing key, whereas the
   * open stream keeps its locks even after its own JWT has expired.
   */
  private async checkJwt(
    stream: Stream,
    headers: CallHeaders["headers"],
  ): Promise<unknown> {
    if (
      stream !== this.stream ||
      !String(headers.authorization).startsWith(JWT_PREFIX)
    ) {
      return undefined;
    }
    // Use another connection, because a proxy may allow only one stream, and because a timeout closes the connection.
    const transport = this.servers.connect(stream.transport.endpoint.href);
    try {
      await transport.call(GET_SERVER_INFO, headers, {});
      return undefined;
    } catch (error) {
      return error;
    } finally {
      transport.close();
    }
  }

  /**
   * Closes a stream whose credentials have changed. It first waits for outstanding responses, until `replaceAt`, because only they can
   * confirm a job's success.
   */
  private closeIfCredentialsChanged(): void {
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

  /** Closes a failed stream, unless it was already replaced. If the server is unavailable, the next stream fails over to another server. */
  private fail(stream: Stream, error: TicketlockError): void {
    if (stream !== this.stream) {
      return;
    }
    // If a proxy merely reset a working stream, the address is probably still correct, so do not fail over.
    const hasOnlyStreamEnded =
      stream.transport.hasResetStream ||
      ["CANCELLED", "INTERNAL", "UNKNOWN"].includes(error.reason);
    const isReset =
      this.session.isWelcomed && !stream.transport.error && hasOnlyStreamEnded;
    if (error instanceof Unavailable && !isReset) {
      this.servers.failOver(stream.transport, error);
    }
    const explained = this.servers.explain(error);
    this.disconnect(explainRejection(explained, stream.tokenProblem));
  }

  private disconnect(error: TicketlockError): void {
    const { stream } = this;
    const now = clock();
    this.stream = undefined;
    stream?.transport.close();
    // A connection attempt keeps the process alive. Without a delay between attempts, the process could never exit.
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
  ticket.recipient.onNotification(notification);
}

/** Returns true if the notification completes a `lock` or `unlock`, after which the caller will probably make another call. */
function isResult({ notification }: Delivery): boolean {
  return notification.kind === "granted" || notification.kind === "unlocked";
}
