// The errors of the client. `reason` is a name for programs: see docs/errors.md of the server.

import { Metadata, status, type ServiceError } from "@grpc/grpc-js";

import { readDetails, type ErrorDetails } from "./details.js";

/** A failed request. */
export class TicketlockError extends Error {
  /** Additional values, such as `partition` and `endpoints` for `WRONG_PARTITION`. */
  readonly metadata: Readonly<Record<string, string>>;
  /** The pause before a retry, if the server requests one. */
  readonly retryAfterMs: number | undefined;

  constructor(
    readonly reason: string,
    message: string,
    { metadata = {}, retryAfterMs }: ErrorDetails = {},
  ) {
    super(message ? `${reason}: ${message}` : reason);
    this.name = new.target.name;
    this.metadata = metadata;
    this.retryAfterMs = retryAfterMs;
  }
}

/** No server has accepted the request in time. */
export class Unavailable extends TicketlockError {}

/** The request has ended without a lock, for example because somebody else holds it. */
export class NotAcquired extends TicketlockError {}

/** The lock has ended before it was released, so somebody else may hold it now. */
export class LockLost extends TicketlockError {}

export function closed(): TicketlockError {
  return new TicketlockError("CLOSED", "the client is closed");
}

/** The error for a stream that has ended without an error or a last event. */
export function endedEarly(): ServiceError {
  const details = "the stream has ended without a result";
  return Object.assign(new Error(details), { code: status.UNKNOWN, details, metadata: new Metadata() });
}

/** Returns true if the same request can succeed later, or at another server. */
export function isTransient(error: ServiceError): boolean {
  // A status without a reason comes from a proxy or the network, whatever its code. Version 0.1 only has the reason in its details.
  const details = error.metadata?.get("grpc-status-details-bin")[0];
  const hasReason = error.metadata?.get("ticketlock-reason")[0] || details?.includes("ticketlock");
  const isFromProxy = typeof error.code === "number" && error.metadata !== undefined && !hasReason;
  return isFromProxy || [status.UNAVAILABLE, status.DEADLINE_EXCEEDED, status.INTERNAL, status.CANCELLED].includes(error.code);
}

/** Converts the error of a call. The server adds the reason to its trailers. Other errors stay the same. */
export function fromGrpc(error: ServiceError): Error {
  if (error.code === undefined) {
    return error;
  }
  const reason = error.metadata?.get("ticketlock-reason")[0]?.toString() ?? status[error.code] ?? "UNKNOWN";
  return new (isTransient(error) ? Unavailable : TicketlockError)(reason, error.details, readDetails(error));
}

/** Returns the pause after which a request can be repeated, if the server has refused it for the moment. */
export function backOffMs(error: ServiceError): number | undefined {
  const delay = error.code === status.RESOURCE_EXHAUSTED && !isTransient(error) ? readDetails(error).retryAfterMs : undefined;
  // The random part keeps the clients from coming back together.
  return delay === undefined ? undefined : delay * (1 + Math.random() / 2);
}
