package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewRequest;
import io.ticketlock.v1.RenewResponse;
import io.ticketlock.v1.RenewResult;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.stream.Collectors;

/**
 * A client's sessions and locks. Confined to the {@link Loop} thread; other threads go through
 * {@link #ask}.
 */
final class Sessions {
  /**
   * The maximum time that closing waits for {@code onLost} listeners, for code that runs under a
   * lock, and for unlocks.
   */
  private static final long CLOSE_NANOS = TimeUnit.SECONDS.toNanos(5);

  /** The part of {@link #CLOSE_NANOS} that {@code onLost} listeners may use. */
  private static final long CALLBACK_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** How often closing checks whether a thread has finished without unlocking. */
  private static final long THREAD_CHECK_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  private static final String CLOSED_TEXT = "the client is closed";

  final Loop loop = new Loop(this::step);
  final Senders senders = new Senders();
  final Alarm alarm = new Alarm(senders);
  final Callbacks callbacks;
  final Log log;
  final Partitions partitions;

  /** Null if the application has set none. Only for the application's threads. */
  final Observer observer;

  /** Locks that are held or requested. */
  final Set<Hold> holds = new HashSet<>();

  /** Held locks, by thread and key. */
  final Map<Hold.Place, Hold> own = new HashMap<>();

  final LostHolds lost = new LostHolds();
  final Nesting nesting = new Nesting();

  /** Counted down when the client starts closing. */
  final CountDownLatch closing = new CountDownLatch(1);

  /** Completed when the client has finished closing. */
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  /** The threads that have called {@link Client#close}, which must not wait for their own locks. */
  final Set<Thread> closers = new HashSet<>();

  /** Completed when closing has nothing left to wait for but the blocks of the {@link #closers}. */
  private final CompletableFuture<Void> closedExceptBlocks = new CompletableFuture<>();

  /** True once the client starts closing and rejects new requests. Any thread may read it. */
  volatile boolean isClosing;

  private final Settings settings;
  private final Map<List<Endpoint>, List<Connection>> byEndpoints = new HashMap<>();
  private final List<Connection> connections = new ArrayList<>();
  private final Map<String, HostLookup> lookups = new HashMap<>();
  private boolean isReleasing;

  Sessions(Settings settings) {
    this.settings = settings;
    log = settings.log;
    observer = settings.observer;
    callbacks = new Callbacks(log);
    partitions = new Partitions(settings);
  }

  static IllegalStateException closedError() {
    return new IllegalStateException(CLOSED_TEXT);
  }

  /**
   * Returns the error for a {@link Run} whose client was closed before the callback started. The
   * caller could mistake {@link #closedError} for an exception from the callback.
   */
  static UnavailableException closedBeforeWork() {
    return new UnavailableException("CLOSED", CLOSED_TEXT);
  }

  /**
   * Recognizes {@link #closedError} by its message. It has no class of its own, because
   * applications expect exactly {@link IllegalStateException}.
   */
  static boolean isClosedError(Throwable error) {
    return error instanceof IllegalStateException && CLOSED_TEXT.equals(error.getMessage());
  }

  /** Recreates an exception from the loop thread with the current thread's stack trace. */
  static RuntimeException forCaller(Throwable error) {
    return error instanceof TicketlockException known
        ? known.copy()
        : new IllegalStateException(error.getMessage());
  }

  static <T> T join(CompletableFuture<T> result) {
    try {
      return Waits.join(result);
    } catch (CompletionException error) {
      throw forCaller(error.getCause());
    }
  }

  /**
   * Runs a task on the loop thread, and waits uninterruptibly until the task completes the future
   * that it is given.
   */
  <T> T ask(Consumer<CompletableFuture<T>> task) {
    CompletableFuture<T> result = new CompletableFuture<>();
    loop.post(() -> task.accept(result));
    return join(result);
  }

  /** Renews a lock by its fencing token, and waits uninterruptibly for the result. */
  RenewResult askToRenew(RenewItem item) {
    RenewRequest request = RenewRequest.newBuilder().addItems(item).build();
    Message response = ask(result -> call(item.getKey(), request, result, 0));
    return ((RenewResponse) response).getResults(0);
  }

  /**
   * Returns whether a reentrant request of the current thread would be granted or rejected without
   * contacting a server. Waits uninterruptibly for the loop.
   */
  boolean askIfReentry(String key) {
    Hold.Place place = new Hold.Place(Thread.currentThread(), key);
    return ask(result -> result.complete(findHeld(place) != null || lost.find(place) != null));
  }

  /** Returns the thread's lock on the key, or null if it has none or its lease has expired. */
  Hold findHeld(Hold.Place place) {
    Hold hold = own.get(place);
    if (hold != null) {
      hold.expireIfDue();
    }
    return hold == null || hold.loss != null ? null : hold;
  }

  /**
   * Records that a thread unlocked its own lock by fencing token, so that it can lock the key again
   * as after a normal unlock.
   */
  void noteUnlockByToken(Hold.Place place, long token) {
    Hold hold = own.containsKey(place) ? own.get(place) : lost.find(place);
    if (hold != null && hold.ticket.token == token) {
      hold.noteUnlockedByApplication();
    }
  }

  /**
   * Returns the connection for a key. With {@code needsRoom}, opens another session if the existing
   * ones have reached the server's ticket limit.
   */
  Connection connection(String key, boolean needsRoom) {
    List<Endpoint> endpoints = partitions.endpoints(key);
    List<Connection> existing = byEndpoints.computeIfAbsent(endpoints, absent -> new ArrayList<>());
    for (Connection connection : existing) {
      if (!needsRoom || connection.session.hasRoom()) {
        return connection;
      }
    }

    Session session = new Session(settings.owner, settings.timeout);
    AddressSearch search = new AddressSearch(loop, lookups);
    if (existing.isEmpty()) {
      search.prefetch(endpoints.subList(1, endpoints.size()), settings.proxies);
    } else {
      session.learnFrom(existing.get(0).session);
    }
    Connection added =
        new Connection(loop, settings, endpoints, session, search, this::startSignalThreads);
    existing.add(added);
    connections.add(added);
    return added;
  }

  /**
   * Makes a unary call, following partition redirects. {@code hops} counts the redirects so far.
   */
  void call(String key, Message request, CompletableFuture<Message> result, int hops) {
    if (closed.isDone()) {
      result.completeExceptionally(closedError());
      return;
    }
    Connection connection = connection(key, false);
    connection.session.call(
        request,
        (response, error) -> {
          if (error == null) {
            result.complete(response);
          } else if (partitions.follow(key, error, connection.servers.current(), hops)) {
            loop.postLater(
                Partitions.redirectDelay(hops), () -> call(key, request, result, hops + 1));
          } else {
            result.completeExceptionally(error);
          }
        });
  }

  /**
   * Starts closing the client. Notifies the holders, and releases their locks once the {@code
   * onLost} listeners have returned or {@link #CALLBACK_NANOS} has passed. A lock that is in use
   * stays held until its holder unlocks it. The connections are closed last. Returns what the
   * caller must wait for.
   */
  CompletableFuture<Void> close(Thread caller) {
    closers.add(caller);
    if (!isClosing) {
      isClosing = true;
      closing.countDown();
      for (Connection connection : connections) {
        connection.session.stopAnsweringTurnNotices();
      }
      Set<Thread> finished = findFinishedHolders();
      boolean hasTold = false;
      for (Hold hold : List.copyOf(holds)) {
        hasTold |= hold.announceClose(finished);
      }
      loop.postLater(CLOSE_NANOS, this::finish);
      if (hasTold) {
        callbacks.run(() -> loop.post(this::startReleasing));
        loop.postLater(CALLBACK_NANOS, this::startReleasing);
      } else {
        startReleasing();
      }
    }

    List<Hold> ownBlocks = holds.stream().filter(hold -> hold.isHeldByBlockOf(caller)).toList();
    for (Hold hold : ownBlocks) {
      log.warn(
          "the client was closed inside the callback of lock "
              + hold.place.key()
              + "; if the JVM exits before that callback does, the lock stays held until its lease"
              + " expires");
    }
    return ownBlocks.isEmpty() ? closed : closedExceptBlocks;
  }

  /** Returns the threads with locks that have ended or are inside {@link System#exit}. */
  private Set<Thread> findFinishedHolders() {
    return holds.stream()
        .map(hold -> hold.place.thread())
        .distinct()
        .filter(thread -> !thread.isAlive() || JvmShutdown.isExiting(thread))
        .collect(Collectors.toSet());
  }

  private boolean startSignalThreads() {
    return callbacks.start() && senders.start() && SpareLogThread.retain(log);
  }

  private void startReleasing() {
    if (!isReleasing) {
      isReleasing = true;
      keepReleasing();
    }
  }

  /** Polls, because nothing reports that a thread has ended or has called {@link System#exit}. */
  private void keepReleasing() {
    if (!closed.isDone()) {
      releaseUnused();
      loop.postLater(THREAD_CHECK_NANOS, this::keepReleasing);
    }
  }

  private void releaseUnused() {
    Set<Thread> finished = findFinishedHolders();
    for (Hold hold : List.copyOf(holds)) {
      hold.endUnusedClaims(finished);
      if (hold.claims.isEmpty()) {
        hold.release(null);
      }
    }
  }

  private long step() {
    long deadline = Clock.NEVER;
    for (int index = 0; index < connections.size() && !closed.isDone(); index++) {
      deadline = Math.min(deadline, connections.get(index).step());
    }
    if (isReleasing
        && holds.stream().allMatch(hold -> closers.contains(hold.place.thread()))
        && connections.stream().noneMatch(connection -> connection.session.hasUnlocks())) {
      if (holds.isEmpty()) {
        finish();
      } else {
        closedExceptBlocks.complete(null);
      }
    }
    return closed.isDone() ? Clock.NEVER : deadline;
  }

  private void finish() {
    if (!closed.isDone()) {
      releaseUnused();
      List.copyOf(holds).forEach(Hold::abandon);
      if (connections.stream().anyMatch(connection -> connection.session.hasUnlocks())) {
        log.warn(
            "no server acknowledged the release of some locks; they will be released when their"
                + " leases expire");
      }
      connections.forEach(
          connection -> connection.close(new UnavailableException("UNAVAILABLE", CLOSED_TEXT)));
      callbacks.stop();
      senders.stop();
      SpareLogThread.release(log);
      loop.stop();
      closed.complete(null);
      closedExceptBlocks.complete(null);
    }
  }
}
