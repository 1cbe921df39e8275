package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.UnlockRequest;

/** A call that has no response yet. */
final class Call {
  /**
   * A probe only asks for a response. A unary call has a stream of its own, and can concern the
   * locks of any owner.
   */
  enum Kind {
    LOCK,
    UNLOCK,
    RENEW,
    PROBE,
    UNARY
  }

  /**
   * Receives the response to a unary call, or the error. Both are null for an extension that has
   * not failed.
   */
  interface Done {
    void accept(Message response, TicketlockException error);
  }

  final Kind kind;

  /** Null for unary calls. */
  final Ticket ticket;

  /** Set as long as a caller waits for an extension or a unary call. */
  Done done;

  Message body;

  /** The time at which the caller has asked for an unlock. */
  long started;

  /** The time of the last attempt. A lease counts from it. */
  long sent;

  int attempts;

  /** The run time of the first failure. */
  long unservedSince = Clock.NEVER;

  /** For how long the present stream has owed the response. */
  final Stopwatch unanswered = new Stopwatch();

  /**
   * The server has refused the outcome of an unlock. The caller gets this error after the unlock
   * without it.
   */
  TicketlockException refusal;

  Call(Kind kind, Message body, Ticket ticket, Done done) {
    this.kind = kind;
    this.body = body;
    this.ticket = ticket;
    this.done = done;
  }

  /** Leaves out the enclosing keys if the request would exceed {@code nestedBytesMax} with them. */
  static Call lock(Ticket ticket, int nestedBytesMax) {
    LockRequest.Builder request =
        ticket.terms.toBuilder().setKey(ticket.key).setRequestId(ticket.requestId);
    request.setQueuesAgain(ticket.offersToQueueAgain());
    if (Messages.dependsOnRuns(ticket.terms)) {
      // An older server refuses this mode, instead of ignoring the options.
      request.setMode(LockMode.LOCK_MODE_EXCLUSIVE_JOB);
    }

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
      case PROBE -> false;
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
