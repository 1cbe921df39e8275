// A minimal gRPC client for one HTTP/2 connection. It knows nothing about locks and never retries.
//
// Invariant: no application call is sent to a remembered address until the server there has reported the expected store ID.

import {
  connect,
  constants,
  type ClientHttp2Session,
  type ClientHttp2Stream,
  type IncomingHttpHeaders,
  type OutgoingHttpHeaders,
} from "node:http2";
import type { Socket } from "node:net";
import { unescape } from "node:querystring";
import { setImmediate } from "node:timers";

import {
  ERROR_INFO,
  GET_SERVER_INFO,
  RETRY_INFO,
  STATUS,
  type Method,
  type SessionEvent,
} from "./api.js";
import { afterRunning } from "./clock.js";
import {
  fromStatus,
  messageOf,
  noResponse,
  Unavailable,
  type TicketlockError,
} from "./errors.js";
import { handshakeRemedy, SEE_SERVER_LOG, USE_HTTPS } from "./remedies.js";
import { USER_AGENT } from "./settings.js";
import { authorityOf, describe, Dialer, type Network } from "./sockets.js";
import { Writer } from "./wire.js";

/** A server that does not respond within this time is considered unresponsive. */
export const RESPONSE_TIMEOUT_MS = 2_000;
/** The size of a gRPC message's prefix: a compression flag and the length. */
const PREFIX_BYTES = 5;
/** Bound: the size of a response, and the HTTP/2 flow control window, which limits unread data. */
const WINDOW_BYTES = 4 * 1024 * 1024;
/** Bound: how much of a GOAWAY frame's debug data is included in an error message. */
const DEBUG_BYTES_MAX = 256;
/** The names of the HTTP/2 error codes, indexed by code. */
const HTTP2_CODES = [
  "NO_ERROR",
  "PROTOCOL_ERROR",
  "INTERNAL_ERROR",
  "FLOW_CONTROL_ERROR",
  "SETTINGS_TIMEOUT",
  "STREAM_CLOSED",
  "FRAME_SIZE_ERROR",
  "REFUSED_STREAM",
  "CANCEL",
  "COMPRESSION_ERROR",
  "CONNECT_ERROR",
  "ENHANCE_YOUR_CALM",
  "INADEQUATE_SECURITY",
  "HTTP_1_1_REQUIRED",
];

/**
 * The only call that may be sent to a remembered address before its store ID is verified. It is a copy, to distinguish it from other
 * `GetServerInfo` calls, which have to wait.
 */
const STORE_CHECK = { ...GET_SERVER_INFO };

/** Receives a call's results. `onEnd` is called once, without an error if the status is OK. */
export interface Listener<Response> {
  onMessage(response: Response): void;
  onEnd(error?: TicketlockError): void;
}

/**
 * The peer did not execute the call, because it sent a graceful GOAWAY after accepting earlier calls on this connection. The call can be
 * retried immediately on a new connection.
 */
export class ConnectionUsedUp extends Unavailable {}

/** A call that is waiting for a stream or in flight. */
interface Call {
  method: object;
  headers: OutgoingHttpHeaders;
  listener: Listener<never>;
  /** Opens the stream. */
  start: () => void;
  stream?: ClientHttp2Stream;
}

export class Transport {
  /** Set if the connection has failed or was closed. */
  error: TicketlockError | undefined;
  /** True if the peer has reset a stream (RST_STREAM) but kept the connection open. */
  hasResetStream = false;
  private readonly dialer: Dialer;
  /** The calls that are waiting for a stream, oldest first. */
  private readonly waiting = new Set<Call>();
  private readonly running = new Set<Call>();
  /** The peer's limit for concurrent streams. No call starts before its SETTINGS have arrived. */
  private streamsMax = 0;
  private hasSettings = false;
  private hasStartedCall = false;
  private storeCheck: "none" | "running" | "passed" = "none";
  /** Describes the peer's GOAWAY, if it has sent one. */
  private goaway: string | undefined;
  private http2: ClientHttp2Session | undefined;

  constructor(
    readonly endpoint: URL,
    private readonly network: Network,
  ) {
    this.dialer = new Dialer(endpoint, network);
    this.dialer
      .open()
      .then((socket) => this.startHttp2(socket))
      .catch(this.fail);
  }

  /** The peer's IP address, once connected. */
  get address(): string | undefined {
    return this.dialer.address;
  }

  /** The hostnames that were looked up for this connection. */
  get names(): readonly string[] {
    return this.dialer.names;
  }

  /**
   * False once the connection has failed or the peer has sent GOAWAY. After a graceful GOAWAY, the calls that the peer has accepted
   * continue.
   */
  get acceptsCalls(): boolean {
    return !this.error && !this.goaway && !this.http2?.closed;
  }

  /**
   * Starts a call as soon as the peer allows another stream. `onOpen` receives a function that sends a message, and half-closes the stream
   * if `isLast` is set. Neither `onOpen` nor the listener is called before this method returns.
   */
  open<Request, Response>(
    method: Method<Request, Response>,
    headers: OutgoingHttpHeaders,
    listener: Listener<Response>,
    onOpen: (send: (request: Request, isLast?: boolean) => void) => void,
  ): void {
    const start = (): void => {
      try {
        call.stream = this.http2!.request(this.headersOf(method.name, headers));
      } catch (error) {
        this.end(
          call,
          new Unavailable("UNAVAILABLE", (error as Error).message),
        );
        return;
      }
      this.hasStartedCall = true;
      const onMessage = (response: Response): void => {
        if (this.running.has(call)) {
          listener.onMessage(response);
        }
      };
      this.read(call.stream, method, onMessage, (error) =>
        this.end(call, error),
      );
      onOpen(sender(call.stream, method));
    };
    const call: Call = { method, headers, listener, start };
    this.waiting.add(call);
    queueMicrotask(this.startWaiting);
  }

  /** Makes a unary call. If the server is unresponsive, closes the whole connection. */
  call<Request, Response>(
    method: Method<Request, Response>,
    headers: OutgoingHttpHeaders,
    request: Request,
  ): Promise<Response> {
    return new Promise((resolve, reject) => {
      const onTimeout = (): void => this.close(this.timeoutError());
      // While this call waits for a stream, leave it to the running calls to detect an unresponsive server.
      const onLongWait = (): void => {
        if (this.running.size > 0) {
          cancel = afterRunning(RESPONSE_TIMEOUT_MS, onLongWait);
        } else {
          onTimeout();
        }
      };
      let cancel = afterRunning(RESPONSE_TIMEOUT_MS, onLongWait);
      let response: Response | undefined;
      const onEnd = (error?: TicketlockError): void => {
        cancel();
        if (response && !error) {
          resolve(response);
        } else {
          reject(error ?? endedEarly());
        }
      };
      const onMessage = (message: Response): void => {
        response = message;
      };
      const isLast = true;
      this.open(method, headers, { onMessage, onEnd }, (send) => {
        cancel();
        cancel = afterRunning(RESPONSE_TIMEOUT_MS, onTimeout);
        send(request, isLast);
      });
    });
  }

  /** Returns the error for a server that has not responded in time. */
  timeoutError(): Unavailable {
    return noResponse(this.dialer.problems);
  }

  ping(onResponse: () => void): void {
    if (this.http2 && !this.http2.destroyed) {
      this.http2.ping(onResponse);
    }
  }

  /** Closes the connection and fails all calls with `error`. */
  close(
    error: TicketlockError = new Unavailable(
      "UNAVAILABLE",
      "the connection was closed",
    ),
  ): void {
    if (!this.error && !this.hasSettings) {
      this.dialer.preferOtherWay();
    }
    this.error ??= error;
    this.http2?.destroy();
    this.dialer.close();
    for (const call of [...this.running, ...this.waiting]) {
      this.end(call, error);
    }
  }

  private get isTrusted(): boolean {
    return !this.dialer.isRemembered || this.storeCheck === "passed";
  }

  /**
   * Verifies the store ID of a server at a remembered address, and starts the waiting calls if it matches. Otherwise, fails them with
   * `Unavailable`, so that the caller does not act on that server's rejection or redirect.
   */
  private async checkStore(headers: OutgoingHttpHeaders): Promise<void> {
    if (this.storeCheck !== "none") {
      return;
    }
    this.storeCheck = "running";

    let problem = "uses a different store";
    try {
      const { storeId } = await this.call(STORE_CHECK, headers, {});
      if (storeId && this.network.storeId?.equals(storeId)) {
        this.storeCheck = "passed";
        this.startWaiting();
        return;
      }
    } catch (error) {
      problem = `did not report its store ID: ${messageOf(error)}`;
    }
    const text = `DNS resolution of ${this.names.join(" or ")} is slow or failing, and the server at the cached address ${problem}`;
    this.close(this.unavailable(text));
  }

  private headersOf(
    name: string,
    headers: OutgoingHttpHeaders,
  ): OutgoingHttpHeaders {
    return {
      "user-agent": USER_AGENT,
      ...headers,
      ":method": "POST",
      ":path": `/ticketlock.v1.LockService/${name}`,
      // Set explicitly, because Node.js would omit the brackets around an IPv6 address.
      ":authority": authorityOf(this.endpoint),
      "content-type": "application/grpc",
      te: "trailers",
    };
  }

  private startHttp2(socket: Socket): void {
    if (this.error) {
      socket.destroy();
      return;
    }
    socket.on("error", this.fail);
    const settings = { enablePush: false, initialWindowSize: WINDOW_BYTES };
    this.http2 = connect(this.endpoint.origin, {
      createConnection: () => socket,
      settings,
    });
    this.http2.on("remoteSettings", ({ maxConcurrentStreams = Infinity }) => {
      this.hasSettings = true;
      this.streamsMax = maxConcurrentStreams;
      // Defer the calls, because the same packet may also contain a GOAWAY.
      setImmediate(this.startWaiting);
    });
    this.http2.on("goaway", this.onGoaway);
    this.http2.on("error", this.fail);
    // Order: deferred, so that the streams report their results first.
    this.http2.on("close", () => setImmediate(this.onClosed));
    this.http2.setLocalWindowSize(WINDOW_BYTES);
  }

  /** Starts as many waiting calls as the peer allows. Fails them if the connection no longer accepts calls. */
  private readonly startWaiting = (): void => {
    for (const call of this.waiting) {
      if (this.error) {
        this.end(call, this.error);
      } else if (this.goaway) {
        this.end(call, this.unavailable(this.goaway));
      } else if (this.running.size >= this.streamsMax) {
        break;
      } else if (this.isTrusted || call.method === STORE_CHECK) {
        this.waiting.delete(call);
        this.running.add(call);
        call.start();
      } else {
        void this.checkStore(call.headers);
      }
    }
  };

  /** Reports the end of a call to its listener, at most once. */
  private end(call: Call, error?: TicketlockError): void {
    const wasOpen = this.running.delete(call) || this.waiting.delete(call);
    if (!wasOpen) {
      return;
    }
    if (this.waiting.size > 0) {
      queueMicrotask(this.startWaiting);
    }
    call.listener.onEnd(error);
  }

  /**
   * Fails the calls that the peer will not execute. After a graceful GOAWAY (NO_ERROR), the peer still finishes the streams up to
   * `lastStreamId`.
   */
  private readonly onGoaway = (
    code: number,
    lastStreamId: number,
    debugData?: Buffer,
  ): void => {
    this.goaway = `the peer sent GOAWAY with ${nameOfCode(code)}`;
    if (debugData?.length) {
      const text = debugData.toString("latin1", 0, DEBUG_BYTES_MAX);
      this.goaway += `: ${text.replace(/[^ -~]/g, "?")}`;
    }
    if (code !== constants.NGHTTP2_NO_ERROR) {
      this.close(this.unavailable(this.goaway));
      return;
    }
    // If the peer has accepted no call at all, immediate retries could loop forever.
    const isUsedUp = this.hasStartedCall && lastStreamId > 0;
    const kind = isUsedUp ? ConnectionUsedUp : Unavailable;
    const error = new kind(
      "UNAVAILABLE",
      `${this.endpoint.host}: ${this.goaway}`,
    );
    for (const call of [...this.running, ...this.waiting]) {
      const id = call.stream?.id ?? Infinity;
      if (id > lastStreamId) {
        this.end(call, error);
      }
    }
  };

  private readonly onClosed = (): void => {
    this.fail(new Error("the connection was closed"));
  };

  private readonly fail = (error: Error): void => {
    const problems = [describe(error)];
    const explanation = this.goaway ?? this.remedyFor(error);
    if (explanation) {
      problems.push(explanation);
    }
    this.close(this.unavailable(problems.join("; ")));
  };

  /** Returns a configuration hint if the peer was reached but never sent its HTTP/2 SETTINGS. */
  private remedyFor(error: Error): string | undefined {
    if (this.hasSettings) {
      return undefined;
    }
    if (this.endpoint.protocol === "https:") {
      return this.http2 ? SEE_SERVER_LOG : handshakeRemedy(error);
    }
    return this.http2 ? USE_HTTPS : undefined;
  }

  private unavailable(problem: string): Unavailable {
    return new Unavailable("UNAVAILABLE", `${this.endpoint.host}: ${problem}`);
  }

  /** Decodes a stream's responses for `onMessage`, and calls `end` with the final status. `end` may be called more than once. */
  private read<Request, Response>(
    stream: ClientHttp2Stream,
    method: Method<Request, Response>,
    onMessage: (response: Response) => void,
    end: (error?: TicketlockError) => void,
  ): void {
    let unread: Buffer | undefined;
    let trailers: IncomingHttpHeaders | undefined;
    let streamError: Error | undefined;
    const finish = (): void => {
      if (trailers) {
        end(readStatus(trailers));
      } else if (this.http2!.destroyed) {
        // The whole connection has closed, not just this stream.
        this.fail(streamError ?? new Error("the connection was closed"));
      } else if (stream.rstCode) {
        this.hasResetStream = true;
        end(
          this.unavailable(
            `the stream was reset by RST_STREAM with ${nameOfCode(stream.rstCode)}`,
          ),
        );
      } else {
        end(endedEarly());
      }
    };
    stream.on("response", (headers) => {
      if (headers["grpc-status"] !== undefined) {
        end(readStatus(headers));
      } else if (
        headers[":status"] !== 200 ||
        !headers["content-type"]?.startsWith("application/grpc")
      ) {
        end(
          new Unavailable(
            "UNAVAILABLE",
            `${this.endpoint.host}: received HTTP status ${headers[":status"]} instead of a gRPC response`,
          ),
        );
      }
    });
    stream.on("data", (chunk: Buffer) => {
      const data = unread ? Buffer.concat([unread, chunk]) : chunk;
      let start = 0;
      while (start + PREFIX_BYTES <= data.length) {
        const next = start + PREFIX_BYTES + data.readUInt32BE(start + 1);
        let response: Response;
        try {
          if (data[start] !== 0 || next - start > WINDOW_BYTES) {
            throw new RangeError(
              data[start] !== 0
                ? "the gRPC message is compressed, which this client does not support"
                : `the gRPC message exceeds the size limit of ${WINDOW_BYTES} bytes`,
            );
          } else if (next > data.length) {
            break;
          }
          response = method.response.decode(
            data.subarray(start + PREFIX_BYTES, next),
          );
        } catch (error) {
          const text = `${this.endpoint.host}: invalid response: ${(error as Error).message}`;
          this.close(new Unavailable("INTERNAL", text));
          return;
        }
        start = next;
        onMessage(response);
      }
      unread = start < data.length ? data.subarray(start) : undefined;
    });
    // Order: these two handlers only record their argument. `trailers` can fire before the last `data`. `error` is followed by `close`, and
    // a connection error is more informative than the stream's.
    stream.on("trailers", (headers) => {
      trailers = headers;
    });
    stream.on("error", (error) => {
      streamError = error;
    });
    stream.on("end", () => {
      if (trailers) {
        finish();
      } else {
        setImmediate(finish);
      }
    });
    stream.on("close", () => setImmediate(finish));
  }
}

/** Returns a function that sends a message on this stream. */
function sender<Request, Response>(
  stream: ClientHttp2Stream,
  method: Method<Request, Response>,
): (request: Request, isLast?: boolean) => void {
  const writer = new Writer();
  return (request, isLast) => {
    const frame = toFrame(writer, method, request);
    if (isLast) {
      stream.end(frame);
    } else {
      stream.write(frame);
    }
  };
}

function toFrame<Request, Response>(
  writer: Writer,
  method: Method<Request, Response>,
  request: Request,
): Buffer {
  writer.position = PREFIX_BYTES;
  method.request.encode(writer, request);
  const frame = Buffer.from(writer.bytes.subarray(0, writer.position));
  // Write the prefix: the flag for an uncompressed message, and the length.
  frame.writeUInt8(0, 0);
  frame.writeUInt32BE(frame.length - PREFIX_BYTES, 1);
  return frame;
}

function nameOfCode(code: number): string {
  return HTTP2_CODES[code] ?? `code ${code}`;
}

export function endedEarly(): Unavailable {
  return new Unavailable("UNKNOWN", "the stream ended without a result");
}

/** Returns the error that a call's trailers report, or undefined if the status is OK. */
function readStatus(
  trailers: IncomingHttpHeaders,
): TicketlockError | undefined {
  const header = (name: string): string => trailers[name]?.toString() ?? "";
  if (header("grpc-status") === "0") {
    return undefined;
  }
  const status: SessionEvent["error"] = {
    code: Number(header("grpc-status") || NaN),
    reason: header("ticketlock-reason"),
    message: unescape(header("grpc-message")),
  };
  try {
    const encoded = Buffer.from(header("grpc-status-details-bin"), "base64");
    const { details = [] } = STATUS.decode(encoded);
    for (const { typeUrl = "", value = Buffer.of() } of details) {
      if (typeUrl.endsWith("/google.rpc.ErrorInfo")) {
        status.metadata = ERROR_INFO.decode(value).metadata;
      } else if (typeUrl.endsWith("/google.rpc.RetryInfo")) {
        status.retryAfter = RETRY_INFO.decode(value).retryDelay ?? 0;
      }
    }
  } catch {
    // Ignore malformed details, which a proxy may send. The rest of the status is still valid.
  }
  return fromStatus(status);
}
