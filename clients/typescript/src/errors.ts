// The errors of the client. `reason` is a name for programs: see docs/errors.md of the server.

import { Metadata, status, type ServiceError } from "@grpc/grpc-js";

/** A failed request. */
export class TicketlockError extends Error {
  constructor(
    readonly reason: string,
    message: string,
  ) {
    super(message ? `${reason}: ${message}` : reason);
    this.name = new.target.name;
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
  return isTransient(error) ? new Unavailable(reason, error.details) : new TicketlockError(reason, error.details);
}
