package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import io.ticketlock.Observation.Kind;
import io.ticketlock.v1.Holder;
import java.io.IOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/**
 * Goal: a refusal names the holder, the observer gets one complete sequence of events per request,
 * and nothing that the observer does harms a lock.
 */
class ObserverIT extends WithServers {
  private static final Duration PAUSE = Duration.ofMillis(50);

  private final List<Observation> events = new CopyOnWriteArrayList<>();

  /** What the observer does after recording an event. */
  private volatile Consumer<Observation> then = event -> {};

  private Client client;
  private Client other;

  @BeforeEach
  void start() throws IOException {
    String address = serve("--metadata-bytes-max 80").address();
    Consumer<Observation> record = events::add;
    client = connect(address, new ClientOptions().observer(record.andThen(it -> then.accept(it))));
    other = connect(address, new ClientOptions().owner("other"));
    client.get("k");
  }

  @Test
  void errorsNameTheHolder() throws Exception {
    Map<String, String> metadata = Map.of("trace", "abc", "note", "a\nb $1 ё", "command", "secret");
    long token = other.lock("k", new LockOptions().metadata(metadata)).fencingToken();
    String holder =
        "held by other for [\\d.]+ s with fencing token "
            + token
            + "\\Q (note=a\\u000ab $1 ё, trace=abc)\\E";
    Map<String, Client.Task<Exception>> calls =
        Map.of(
            ": the lock is not free: ",
            unused -> client.lock("k", waiting(Duration.ZERO)),
            ": the wait timed out: ",
            unused -> client.runMany(List.of("a", "k"), waiting(PAUSE), locks -> null),
            " before the call timed out; while the request was queued, the lock was ",
            unused -> client.run("k", new LockOptions(), Duration.ofSeconds(1), lock -> null));

    calls.forEach((cause, call) -> {
      var error = assertThrows(NotAcquiredException.class, () -> call.run(null));
      assertTrue(error.text().matches("lock k was not acquired" + cause + holder), error.text());
      assertEquals(metadata, error.holder().orElseThrow().getMetadataMap());
    });
    assertFalse(events.toString().contains("secret"));
  }

  @Test
  void itSeesAWaitAndAHold() throws Exception {
    Lock held = other.lock("k");
    Future<Lock> waiter = queue(client, "k");
    Thread.sleep(PAUSE.toMillis());
    held.unlock();
    Lock lock = waiter.get();
    Thread.sleep(PAUSE.toMillis());
    lock.close();
    lock.close();

    List<Observation> seen = expect("WAITING k", "GRANTED k other", "RELEASED k UNSPECIFIED");
    assertTrue(seen.get(1).waited().compareTo(PAUSE) >= 0);
    assertEquals(seen.get(1).waited(), seen.get(2).waited());
    assertTrue(seen.get(2).held().compareTo(PAUSE) >= 0);
    assertEquals(
        List.of(0L, lock.fencingToken(), lock.fencingToken()),
        seen.stream().map(Observation::fencingToken).toList());
  }

  @Test
  void itSeesEachOutcomeInTheCallersThread() throws Exception {
    List<Thread> threads = new CopyOnWriteArrayList<>();
    then = event -> threads.add(Thread.currentThread());
    client.lead("k", lock -> null);
    expect("WAITING k", "GRANTED k", "RELEASED k SUCCESS");

    Client.Task<IOException> failing =
        lock -> {
          throw new IOException();
        };
    assertThrows(IOException.class, () -> client.runWithLock("k", failing));
    expect("WAITING k", "GRANTED k", "RELEASED k FAILURE");

    client.run("k", lock -> inThread(lock::release).get());
    expect("WAITING k", "GRANTED k", "RELEASED k SUCCESS");

    try (Lock lock = client.lock("k")) {
      assertTrue(client.unlockToken("k", lock.detach()));
    }
    expect("WAITING k", "GRANTED k");
    assertEquals(List.of(Thread.currentThread()), threads.stream().distinct().toList());
  }

  @Test
  void itSeesEachRefusal() throws Exception {
    other.lock("k");
    assertNull(client.tryLock("k"));
    assertFalse(client.reentrantLock("k").tryLock());
    expect("WAITING k", "REFUSED k WOULD_WAIT other", "WAITING k", "REFUSED k WOULD_WAIT other");

    List<String> keys = List.of("z", "k", "a");
    assertFails(
        "WAIT_TIMEOUT",
        () -> client.runMany(keys, new LockOptions(), Duration.ofSeconds(1), locks -> null));
    expect(
        "WAITING a",
        "WAITING k",
        "WAITING z",
        "REFUSED a WAIT_TIMEOUT",
        "REFUSED k WAIT_TIMEOUT other",
        "REFUSED z WAIT_TIMEOUT");

    Thread caller = Thread.currentThread();
    LockOptions interrupting = new LockOptions().onQueued(ahead -> caller.interrupt());
    assertThrows(InterruptedException.class, () -> client.lock("k", interrupting));
    expect("WAITING k", "REFUSED k CANCELLED other");

    Future<Lock> waiter = queue(client, "k");
    client.close();
    assertThrows(ExecutionException.class, waiter::get);
    assertFails("CLOSED", () -> client.run("k", new LockOptions().reentrant(), lock -> null));
    expect("WAITING k", "REFUSED k CLOSED other", "WAITING k", "REFUSED k CLOSED");
  }

  @Test
  void itSeesALossAtTheUnlock() throws Exception {
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    long started = Clock.now();
    Lock lock = client.lock("k", new LockOptions().onLost(lost::complete));
    other.unlockToken("k", lock.fencingToken());
    lost.get();
    long heldMax = Clock.now() - started;
    Thread.sleep(PAUSE.toMillis());
    expect("WAITING k", "GRANTED k");
    assertFails("UNLOCKED", lock::unlock);
    assertTrue(expect("LOST k UNLOCKED").get(0).held().toNanos() <= heldMax);

    try (Lock last = client.lock("k")) {
      client.close();
    }
    expect("WAITING k", "GRANTED k", "LOST k CLOSED");
  }

  @Test
  void itSeesAReenteredLockOnce() throws Exception {
    LockOptions reentrant = new LockOptions().reentrant();
    Lock outer = client.lock("k", reentrant);
    Lock inner = client.lock("k", reentrant);
    client.runMany(List.of("a", "k"), reentrant, locks -> null);
    outer.unlock();
    expect("WAITING k", "GRANTED k", "WAITING a", "GRANTED a", "RELEASED a SUCCESS");
    inner.unlock(false, "");
    expect("RELEASED k FAILURE");
  }

  @Test
  void itsMetadataNeverFailsARequest() throws Exception {
    Map<String, String> values = new HashMap<>();
    values.put("fits", "abc");
    values.put("large", "x".repeat(100_000));
    values.put("limit", "x".repeat(100));
    values.put("null", null);
    then =
        event -> {
          event.metadata().put("trace", values.get(event.key()));
          event.metadata().put("label", "observer");
        };
    LockOptions options = new LockOptions().metadata(Map.of("label", "own"));

    for (String key : values.keySet()) {
      client.runWithLock(key, options, lock -> checkMetadata(key));
      expect("WAITING " + key, "GRANTED " + key, "RELEASED " + key + " SUCCESS");
    }
    for (String keys : List.of("fits large limit null", "fits limit", "limit null")) {
      client.runMany(
          List.of(keys.split(" ")),
          options,
          locks -> {
            locks.keySet().forEach(this::checkMetadata);
            return null;
          });
    }

    options.metadata(Map.of("label", values.get("limit")));
    assertFails("INVALID_METADATA", () -> client.lock("fits", options));
  }

  @Test
  void itsErrorIsLoggedAndItConsumesNoInterrupt() throws Exception {
    Future<String> warning = warning("the observer failed");
    then =
        event -> {
          Thread.interrupted();
          throw new NoClassDefFoundError("exporter");
        };
    assertEquals("done", client.run("k", lock -> "done"));
    expect("WAITING k", "GRANTED k", "RELEASED k SUCCESS");
    warning.get();

    Thread.currentThread().interrupt();
    assertThrows(InterruptedException.class, () -> client.run("k", lock -> "done"));
    assertFalse(Thread.interrupted());
    expect("WAITING k", "REFUSED k CANCELLED");
  }

  @Test
  void blockingItStopsNoRenewalAndHidesNoLoss() throws Exception {
    CompletableFuture<Long> granted = new CompletableFuture<>();
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    then =
        event -> {
          if (event.kind() == Kind.GRANTED) {
            granted.complete(event.fencingToken());
            lost.join();
          }
        };
    LockOptions options = new LockOptions().ttl(Duration.ofSeconds(2)).onLost(lost::complete);
    Future<String> call = inThread(() -> client.run("k", options, lock -> "began"));
    long token = granted.get();
    assertFails("WAIT_TIMEOUT", () -> other.lock("k", waiting(Duration.ofSeconds(3))));

    assertTrue(other.unlockToken("k", token));
    Throwable error = assertThrows(ExecutionException.class, call::get).getCause();
    assertEquals(LockLostException.class, error.getClass());
    expect("WAITING k", "GRANTED k", "LOST k UNLOCKED");
  }

  @Test
  void withLockDoesNotStartAfterLossDuringTheObserver() {
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    then =
        event -> {
          if (event.kind() == Kind.GRANTED) {
            other.unlockToken("k", event.fencingToken());
            lost.join();
          }
        };
    LockOptions options = new LockOptions().onLost(lost::complete);
    assertThrows(
        LockLostException.class, () -> client.withLock("k", options, lock -> fail("began")));
    expect("WAITING k", "GRANTED k", "LOST k UNLOCKED");
  }

  private static LockOptions waiting(Duration timeout) {
    return new LockOptions().waitTimeout(timeout);
  }

  private void checkMetadata(String key) {
    assertEquals(
        key.equals("fits") ? Map.of("label", "own", "trace", "abc") : Map.of("label", "own"),
        other.get(key).getHolders(0).getMetadataMap());
  }

  /** Checks the events since the last call, and returns them. */
  private List<Observation> expect(String... expected) {
    List<Observation> seen = List.copyOf(events);
    events.clear();
    assertEquals(List.of(expected), seen.stream().map(ObserverIT::summary).toList());
    return seen;
  }

  /** Returns "KIND KEY RESULT BLOCKER" without its empty parts. */
  private static String summary(Observation event) {
    String blocker = event.blocker().map(Holder::getOwner).orElse("");
    String text = event.kind() + " " + event.key() + " " + event.result() + " " + blocker;
    return text.replaceAll(" +", " ").strip();
  }
}
