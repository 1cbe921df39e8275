package io.ticketlock;

import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.SessionRequest;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.PriorityQueue;
import java.util.Queue;
import java.util.TreeMap;

/**
 * The part of a {@link Session} that keeps calls until they are answered, and limits how many of
 * them are in flight.
 */
final class Outbox {
  /**
   * Further calls wait in the client, so that a renewal is never far behind in the queue of the
   * server.
   */
  private static final int IN_FLIGHT_MAX = 1_000;

  /** The id of a call, and the tags and lengths around it. */
  private static final int CALL_BYTES = 16;

  /** Gets each call just before it is sent, and can change it. Returns false to drop it. */
  interface Admission {
    boolean admit(Call call, long id, long now);
  }

  /** A unary call in flight, and the id with which its result must be reported. */
  record Unary(long id, Call call) {}

  private record Delayed(long at, long number, Call call) {}

  /** The maximum number of calls in a message, from the welcome. */
  int callsMax = 1;

  /** A larger request names no enclosing keys, because the server may refuse its size. */
  int nestedBytesMax = Integer.MAX_VALUE;

  /** The number of the last message on the stream. */
  long lastSent;

  /** The times of the latest messages, by their numbers modulo the length. */
  private final long[] sentTimes = new long[IN_FLIGHT_MAX];

  /** The calls on the session's stream. */
  private final Map<Long, Call> inFlight = new HashMap<>();

  private final Map<Long, Call> unaryInFlight = new TreeMap<>();

  /** The unary calls that are still running on the connections of earlier streams. */
  private final Map<Long, Call> finishing = new HashMap<>();

  /** Calls for existing locks overtake the requests for new ones. */
  private final Queue<Call> urgent = new ArrayDeque<>();

  private final Queue<Call> requests = new ArrayDeque<>();
  private final Queue<Call> unary = new ArrayDeque<>();
  private final Queue<Delayed> delayed =
      new PriorityQueue<>(Comparator.comparingLong(Delayed::at).thenComparingLong(Delayed::number));
  private long lastId;

  /** At first, half of the server's default limit for a message. */
  private int batchBytes = 32 * 1024;

  /** The size of the largest message on this stream, and its call if it had only one. */
  private int largestBytes;

  private Call largestCall;

  static int bytesOf(Call call) {
    return call.body.getSerializedSize() + CALL_BYTES;
  }

  boolean fitsIntoMessage(int bytes) {
    return bytes <= batchBytes;
  }

  boolean isEmpty() {
    return inFlight.isEmpty()
        && unaryInFlight.isEmpty()
        && finishing.isEmpty()
        && urgent.isEmpty()
        && requests.isEmpty()
        && unary.isEmpty()
        && delayed.isEmpty();
  }

  boolean hasInFlight() {
    return !inFlight.isEmpty();
  }

  boolean hasUnaryInFlight() {
    return !unaryInFlight.isEmpty();
  }

  boolean hasBatch() {
    return !(urgent.isEmpty() && requests.isEmpty()) && inFlight.size() < IN_FLIGHT_MAX;
  }

  boolean hasUnary() {
    return !unary.isEmpty();
  }

  long nextRetry() {
    return delayed.isEmpty() ? Clock.NEVER : delayed.peek().at();
  }

  List<Call> sent() {
    List<Call> calls = new ArrayList<>(inFlight.values());
    calls.addAll(unaryInFlight.values());
    return calls;
  }

  /** Leaves out the requests for new locks, and the delayed calls. */
  List<Call> unsent() {
    List<Call> calls = new ArrayList<>(urgent);
    calls.addAll(unary);
    return calls;
  }

  void dropObsoleteUnary() {
    unary.removeIf(Call::isObsolete);
  }

  void add(Call call) {
    call.unanswered.reset();
    if (call.kind == Call.Kind.UNARY) {
      unary.add(call);
    } else if (call.kind == Call.Kind.LOCK && !call.ticket.mayExist) {
      requests.add(call);
    } else {
      urgent.add(call);
    }
  }

  void addLater(Call call, long at) {
    delayed.add(new Delayed(at, ++lastId, call));
  }

  /** Sends the delayed unlock of a ticket now, if it has one. */
  void hastenUnlock(Ticket ticket) {
    for (Delayed entry : delayed) {
      if (entry.call().ticket == ticket && entry.call().kind == Call.Kind.UNLOCK) {
        delayed.remove(entry);
        add(entry.call());
        return;
      }
    }
  }

  Call takeRetry() {
    return delayed.remove().call();
  }

  /** Returns the number for a message that is sent now. */
  long startMessage(long now) {
    lastSent++;
    sentTimes[Math.floorMod(lastSent, IN_FLIGHT_MAX)] = now;
    return lastSent;
  }

  /** Returns the time at which a message was sent, or {@link Clock#NEVER} if that is unknown. */
  long sentAt(long number) {
    boolean isKnown = number > 0 && number <= lastSent && lastSent - number < IN_FLIGHT_MAX;
    return isKnown ? sentTimes[Math.floorMod(number, IN_FLIGHT_MAX)] : Clock.NEVER;
  }

  void fill(SessionRequest.Builder message, long now, Admission admission) {
    int room = Math.min(callsMax, IN_FLIGHT_MAX - inFlight.size());
    int bytes = 0;
    Call last = null;
    while (message.getCallsCount() < room && !(urgent.isEmpty() && requests.isEmpty())) {
      Queue<Call> queue = urgent.isEmpty() ? requests : urgent;
      int callBytes = bytesOf(queue.peek());
      if (last != null && !fitsIntoMessage(bytes + callBytes)) {
        break;
      }
      Call call = queue.remove();
      if (admission.admit(call, ++lastId, now)) {
        message.addCalls(call.toProto(lastId));
        inFlight.put(lastId, call);
        call.sent = now;
        call.attempts++;
        bytes += callBytes;
        last = call;
      }
    }
    if (bytes > largestBytes) {
      largestBytes = bytes;
      largestCall = message.getCallsCount() == 1 ? last : null;
    }
  }

  Unary nextUnary() {
    Call call = unary.remove();
    unaryInFlight.put(++lastId, call);
    return new Unary(lastId, call);
  }

  /** Returns the call with this id, or null if it has already had a response. */
  Call takeAnswered(long id) {
    return inFlight.remove(id);
  }

  /** Returns the unary call with this id, or null if the session has been closed. */
  Call takeAnsweredUnary(long id) {
    Call call = unaryInFlight.remove(id);
    return call == null ? finishing.remove(id) : call;
  }

  /**
   * The unary calls in flight will get their results, so the end of the stream does not repeat
   * them.
   */
  void letUnaryFinish() {
    finishing.putAll(unaryInFlight);
    unaryInFlight.clear();
  }

  List<Call> takeFinishing() {
    List<Call> calls = new ArrayList<>(finishing.values());
    finishing.clear();
    return calls;
  }

  /**
   * The server has refused a message for its size. Returns the call that is too large by itself, or
   * makes batches or nested requests smaller.
   */
  Call onTooLarge() {
    if (largestCall == null) {
      batchBytes = largestBytes / 2;
    } else if (largestCall.body instanceof LockRequest request && request.hasEnclosing()) {
      nestedBytesMax = request.getSerializedSize() / 2;
      return null;
    }
    return largestCall;
  }

  /**
   * Removes the calls of a stream that has ended, and returns them in their order. Delayed and
   * finishing calls stay.
   */
  List<Call> takeAll() {
    List<Call> calls = new ArrayList<>(new TreeMap<>(inFlight).values());
    inFlight.clear();
    calls.addAll(unaryInFlight.values());
    unaryInFlight.clear();
    for (Queue<Call> queue : List.of(urgent, requests, unary)) {
      calls.addAll(queue);
      queue.clear();
    }
    largestBytes = 0;
    largestCall = null;
    return calls;
  }
}
