// gRPC calls on one HTTP/2 connection. It knows nothing of locks, and repeats nothing.

import {
  connect,
  type ClientHttp2Session,
  type ClientHttp2Stream,
  type IncomingHttpHeaders,
  type OutgoingHttpHeaders,
} from "node:http2";
import type { Socket } from "node:net";
import { unescape } from "node:querystring";
import { setImmediate } from "node:timers";
import type { SecureContext } from "node:tls";

import {
  ERROR_INFO,
  RETRY_INFO,
  STATUS,
  type Method,
  type SessionEvent,
} from "./api.js";
import { afterRunning } from "./clock.js";
import {
  fromStatus,
  noResponse,
  Unavailable,
  type TicketlockError,
} from "./errors.js";
import { authorityOf, openSocket, type Addresses } from "./sockets.js";
import { Writer } from "./wire.js";

/** A server that works responds within this time. */
export const SILENCE_MS = 2_000;
/** A message begins with a flag for compression, and its length. */
const PREFIX_BYTES = 5;
/** Bound: the size of a response, and of the data that is not read yet. */
const WINDOW_BYTES = 4 * 1024 * 1024;

/** The receiver of a call's results. `onEnd` is called once, and without an error if the status is OK. */
export interface Listener<Response> {
  onMessage(response: Response): void;
  onEnd(error?: TicketlockError): void;
}

export class Transport {
  /** The IP address of the peer, as soon as it is connected. */
  address: string | undefined;
  /** Set if the connection has failed or was closed. */
  error: TicketlockError | undefined;
  private readonly sockets: Socket[] = [];
  private readonly listeners = new Set<Listener<never>>();
  private readonly opened: Promise<void>;
  private http2: ClientHttp2Session | undefined;

  constructor(
    readonly endpoint: URL,
    addresses: Addresses,
    context: () => SecureContext,
  ) {
    const fail = (error: Error): void => {
      // If a name has several addresses, there is one error for each.
      const causes: Error[] = (error as AggregateError).errors ?? [error];
      const problems = causes.map((cause) => cause.message.trim());
      this.close(
        new Unavailable(
          "UNAVAILABLE",
          `${endpoint.host}: ${problems.join("; ")}`,
        ),
      );
    };
    const onSocket = (socket: Socket): void => {
      socket.on("error", fail);
      socket.on("connect", () => {
        this.address = socket.remoteAddress;
      });
      this.sockets.push(socket);
    };
    const start = (socket: Socket): void => {
      if (this.error) {
        socket.destroy();
        return;
      }
      const settings = { enablePush: false, initialWindowSize: WINDOW_BYTES };
      this.http2 = connect(endpoint.origin, {
        createConnection: () => socket,
        settings,
      });
      this.http2.on("error", fail);
      this.http2.on("close", () =>
        fail(new Error("the connection was closed")),
      );
      this.http2.setLocalWindowSize(WINDOW_BYTES);
    };
    this.opened = openSocket(endpoint, addresses, context, onSocket)
      .then(start)
      .catch(fail);
  }

  /** False after a failure, and after the peer has asked for a new connection. Open calls continue in the second case. */
  get acceptsCalls(): boolean {
    return !this.error && !this.http2?.closed;
  }

  /** Starts a call. `onOpen` receives a function that sends a message, and ends the request if `isLast` is set. */
  open<Request, Response>(
    method: Method<Request, Response>,
    headers: OutgoingHttpHeaders,
    listener: Listener<Response>,
    onOpen: (send: (request: Request, isLast?: boolean) => void) => void,
  ): void {
    this.listeners.add(listener);
    // A call has ended if its listener is not in the set.
    const end = (error?: TicketlockError): void => {
      const wasOpen = this.listeners.delete(listener);
      if (wasOpen) {
        listener.onEnd(error);
      }
    };
    const onMessage = (response: Response): void => {
      if (this.listeners.has(listener)) {
        listener.onMessage(response);
      }
    };
    void this.opened.then(() => {
      if (this.error) {
        end(this.error);
        return;
      }
      let stream: ClientHttp2Stream;
      try {
        const path = `/ticketlock.v1.LockService/${method.name}`;
        stream = this.http2!.request({
          ...headers,
          ":method": "POST",
          ":path": path,
          // Node.js would leave out the brackets of an IPv6 address.
          ":authority": authorityOf(this.endpoint),
          "content-type": "application/grpc",
          te: "trailers",
        });
      } catch (error) {
        end(new Unavailable("UNAVAILABLE", (error as Error).message));
        return;
      }
      this.read(stream, method, onMessage, end);
      const writer = new Writer();
      onOpen((request, isLast) => {
        writer.position = PREFIX_BYTES;
        method.request.encode(writer, request);
        const frame = Buffer.from(writer.bytes.subarray(0, writer.position));
        // The prefix says that the message is not compressed, and how long it is.
        frame.writeUInt8(0, 0);
        frame.writeUInt32BE(frame.length - PREFIX_BYTES, 1);
        if (isLast) {
          stream.end(frame);
        } else {
          stream.write(frame);
        }
      });
    });
  }

  /** Makes a call with one response. If the server is silent, the whole connection is closed. */
  call<Request, Response>(
    method: Method<Request, Response>,
    headers: OutgoingHttpHeaders,
    request: Request,
  ): Promise<Response> {
    return new Promise((resolve, reject) => {
      const cancel = afterRunning(SILENCE_MS, () => this.close(noResponse()));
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
      this.open(method, headers, { onMessage, onEnd }, (send) =>
        send(request, isLast),
      );
    });
  }

  ping(onResponse: () => void): void {
    if (this.http2 && !this.http2.destroyed) {
      this.http2.ping(onResponse);
    }
  }

  /** Ends all calls with this error. */
  close(
    error: TicketlockError = new Unavailable(
      "UNAVAILABLE",
      "the connection was closed",
    ),
  ): void {
    this.error ??= error;
    this.http2?.destroy();
    for (const socket of this.sockets.splice(0)) {
      socket.destroy();
    }
    const listeners = [...this.listeners];
    this.listeners.clear();
    listeners.forEach((listener) => listener.onEnd(error));
  }

  /** Decodes the responses of a stream for `onMessage`, and calls `end` with its status. It can call `end` more than once. */
  private read<Request, Response>(
    stream: ClientHttp2Stream,
    method: Method<Request, Response>,
    onMessage: (response: Response) => void,
    end: (error?: TicketlockError) => void,
  ): void {
    let unread: Buffer | undefined;
    let trailers: IncomingHttpHeaders | undefined;
    const finish = (): void => {
      if (trailers) {
        end(readStatus(trailers));
      } else if (!stream.session || stream.session.destroyed) {
        // The whole connection has ended, and not only this stream.
        this.close();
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
            `${this.endpoint.host} has answered with HTTP status ${headers[":status"]} instead of gRPC`,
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
            throw new RangeError("the message is compressed or too long");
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
    // Order: the trailers can be reported before the last data. An error is followed by `close`, and that of the connection says more.
    stream.on("trailers", (headers) => {
      trailers = headers;
    });
    stream.on("error", () => undefined);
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

export function endedEarly(): Unavailable {
  return new Unavailable("UNKNOWN", "the stream has ended without a result");
}

/** Returns the error that the trailers of a call report, or nothing if the status is OK. */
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
        const { reason, domain, metadata } = ERROR_INFO.decode(value);
        // Version 0.1 only has the reason here.
        if (!status.reason && domain === "ticketlock") {
          status.reason = reason;
        }
        status.metadata = metadata;
      } else if (typeUrl.endsWith("/google.rpc.RetryInfo")) {
        status.retryAfter = RETRY_INFO.decode(value).retryDelay ?? 0;
      }
    }
  } catch {
    // A proxy can send details of any form. The rest of the status is still valid.
  }
  return fromStatus(status);
}
