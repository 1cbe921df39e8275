package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.google.protobuf.TextFormat;
import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import java.lang.reflect.Proxy;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.stream.Stream;

/** Gives a state machine its time, and messages in the text format of protobuf. */
abstract class ScriptedSession {
  static final long START = seconds(1_000);
  static final UnavailableException BROKEN = new UnavailableException("UNAVAILABLE", "broken");

  final Session session = new Session("owner", seconds(30));
  long now = START;
  TicketlockException lastError;
  private final List<String> events = new ArrayList<>();
  private long lastSent;

  ScriptedSession() {
    open("store", 10_000);
  }

  static long seconds(long count) {
    return Duration.ofSeconds(count).toNanos();
  }

  static long millis(long count) {
    return Duration.ofMillis(count).toNanos();
  }

  final void open(String store, int limit) {
    session.onStreamOpened();
    assertEquals(15, sent().get(0).getHello().getAckPatience().getSeconds());
    receive(
        "welcome { store_id: '%s' heartbeat { seconds: 10 } locks_max: %d waiters_max: %d"
            + " calls_max: 300 }",
        store, limit, limit);
  }

  final void receive(String format, Object... values) {
    try {
      session.onMessage(
          TextFormat.parse(String.format(Locale.ROOT, format, values), SessionResponse.class), now);
    } catch (TextFormat.ParseException error) {
      throw new IllegalArgumentException(error);
    }
  }

  final void answer(SessionCall call, String event) {
    receive("events { id: %d as_of: %d %s }", call.getId(), lastSent, event);
  }

  final List<SessionRequest> sent() {
    List<SessionRequest> messages =
        Stream.generate(() -> session.nextMessage(now)).takeWhile(Objects::nonNull).toList();
    messages.forEach(message -> lastSent = message.getNumber());
    return messages;
  }

  final List<SessionCall> calls() {
    return sent().stream().flatMap(message -> message.getCallsList().stream()).toList();
  }

  final SessionCall onlyCall() {
    List<SessionCall> calls = calls();
    assertEquals(1, calls.size(), calls::toString);
    return calls.get(0);
  }

  /** Returns the new notifications, each with its key, its name and the reason of its error. */
  final List<String> events() {
    while (!session.notifications.isEmpty()) {
      session.notifications.remove().run();
    }
    List<String> taken = List.copyOf(events);
    events.clear();
    return taken;
  }

  /** The client cannot run. */
  final void pause(long nanos) {
    now += nanos;
    session.tick(now);
  }

  final void runFor(long nanos) {
    long end = now + nanos;
    while (now < end) {
      now = Math.max(now, Math.min(end, session.nextDeadline(now)));
      session.tick(now);
    }
  }

  final Ticket request(String key, LockOptions options) {
    Ticket ticket = newTicket(key, options);
    session.lock(ticket);
    return ticket;
  }

  final Ticket newTicket(String key, LockOptions options) {
    Class<?>[] types = {Ticket.Recipient.class};
    Object recipient =
        Proxy.newProxyInstance(
            getClass().getClassLoader(),
            types,
            (it, method, values) -> {
              if (method.getName().equals("onTimesChanged")) {
                // The application does not see this one.
                return null;
              }
              String reason = "";
              if (values != null && values[0] instanceof TicketlockException error) {
                lastError = error;
                reason = " " + error.reason();
              }
              events.add(
                  key
                      + " "
                      + method.getName().substring("on".length()).toLowerCase(Locale.ROOT)
                      + reason);
              return null;
            });
    long waitEnd =
        options.terms.hasWaitTimeout()
            ? Clock.after(now, Messages.nanos(options.terms.getWaitTimeout()))
            : Clock.NEVER;
    return new Ticket((Ticket.Recipient) recipient, key, options.terms, options.autoRenew, waitEnd);
  }

  /** Gets a lock with a lease of 30 s. */
  final Ticket hold(String key, LockOptions options) {
    Ticket ticket = request(key, options);
    answer(onlyCall(), "granted { fencing_token: 7 ttl { seconds: 30 } }");
    assertEquals(List.of(key + " answer"), events());
    return ticket;
  }
}
