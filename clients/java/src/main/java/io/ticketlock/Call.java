package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.UnlockRequest;

/** A call to the server that is queued or in flight. */
final class Call {
  /**
   * A {@code KEEPALIVE} is a no-op unlock that keeps an idle stream open and prompts the server to
   * respond. A {@code UNARY} call is a separate RPC outside the session's stream, and can refer to
   * any owner's locks.
   */
  enum Kind {
    LOCK,
    UNLOCK,
    RENEW,
    KEEPALIVE,
    UNARY
  }

  /**
   * Receives the response to a unary call, or the error. For a lease extension, the response is
   * always null, and so is the error unless the call failed.
   */
  interface Done {
    void accept(Message response, TicketlockException error);
  }

  final Kind kind;

  /** Null for unary calls. */
  final Ticket ticket;

  /** Set while a caller is waiting for a lease extension or a unary call. */
  Done done;

  Message body;

  /** When the caller requested the unlock. Only set for unlocks. */
  long started;

  /** When the call was last sent. A lease that the response confirms is measured from this time. */
  long sent;

  int attempts;

  /** When the call first failed or was queued while disconnected, in {@link Session#runTime}. */
  long unservedSince = Clock.NEVER;

  /** How long the call has gone unanswered on the current stream. */
  final Stopwatch unanswered = new Stopwatch();

  /**
   * The error with which the server rejected an unlock that carried an outcome. The unlock is
   * resent without the outcome, and the caller then gets this error.
   */
  TicketlockException refusal;

  Call(Kind kind, Message body, Ticket ticket, Done done) {
    this.kind = kind;
    this.body = body;
    this.ticket = ticket;
    this.done = done;
  }

  /**
   * Builds a lock call. Omits the enclosing keys if they would make the request larger than {@code
   * nestedBytesMax}.
   */
  static Call lock(Ticket ticket, int nestedBytesMax) {
    LockRequest.Builder request =
        ticket.terms.toBuilder().setKey(ticket.key).setRequestId(ticket.requestId);
    request.setQueuesAgain(ticket.offersToQueueAgain());

    for (Ticket outer : ticket.enclosing) {
      if (outer.isWanted()) {
        request.getEnclosingBuilder().addKeys(outer.key);
      }
    }
    if (request.hasEnclosing() && request.build().getSerializedSize() > nestedBytesMax) {
      request.clearEnclosing();
    }
    return new Call(Kind.LOCK, request.build(), ticket, null);
  }

  boolean isObsolete() {
    return switch (kind) {
      case LOCK -> ticket.phase != Phase.WAITING && ticket.phase != Phase.HELD;
      case UNLOCK -> ticket.phase != Phase.UNLOCKING && ticket.phase != Phase.GIVEN_UP;
      case RENEW ->
          ticket.phase != Phase.GRANTED && ticket.phase != Phase.HELD
              || ((RenewItem) body).getFencingToken() != ticket.token;
      case UNARY -> done == null;
      case KEEPALIVE -> false;
    };
  }

  SessionCall toProto(long id) {
    SessionCall.Builder call = SessionCall.newBuilder().setId(id);
    switch (kind) {
      case LOCK -> call.setLock((LockRequest) body);
      case RENEW -> call.setRenew((RenewItem) body);
      default -> call.setUnlock((UnlockRequest) body);
    }
    return call.build();
  }
}
