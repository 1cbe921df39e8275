package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.v1.GetLockRequest;
import io.ticketlock.v1.GetLockResponse;
import io.ticketlock.v1.LockInfo;
import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewResult;
import io.ticketlock.v1.RenewStatus;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResponse;
import io.ticketlock.v1.UnlockResult;
import java.time.Duration;
import java.util.Collection;
import java.util.Collections;
import java.util.Deque;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;

/**
 * Connects to the active one of several servers. Threads should share a client, because it sends
 * their requests together. A wait does not pin a virtual thread. In a {@link
 * java.util.concurrent.ForkJoinPool}, it runs no other tasks, and lets the pool add a thread.
 *
 * <pre>{@code
 * try (var client = new Client()) {
 *     var report = client.run("jobs/daily", lock -> writeReport(lock.fencingToken()));
 * }
 * }</pre>
 */
public final class Client implements AutoCloseable {
  /**
   * Work with a result, for {@link Client#run} and {@link Client#withLock}. {@code E} is the
   * checked exception that it throws, if any.
   */
  @FunctionalInterface
  public interface Work<T, E extends Exception> {
    /** Runs while the lock is held. */
    T run(Lock lock) throws E;
  }

  /** Work under several locks, for {@link Client#runMany}. */
  @FunctionalInterface
  public interface ManyWork<T, E extends Exception> {
    /** Gets the lock of each key, in the order of their grants. The map cannot be changed. */
    T run(Map<String, Lock> locks) throws E;
  }

  /** Work without a result, for {@link Client#runWithLock}. */
  @FunctionalInterface
  public interface Task<E extends Exception> {
    /** Runs while the lock is held. */
    void run(Lock lock) throws E;
  }

  private static final Duration NO_TIMEOUT = Duration.ofNanos(Clock.NEVER);

  final Sessions sessions;

  /** The state that all objects from {@link #reentrantLock} share. */
  private final Map<ReentrantKeyLock.Holder, Deque<Lock>> entries = new ConcurrentHashMap<>();

  /**
   * Connects to the servers in the variable TICKETLOCK_ENDPOINT, by default to {@code
   * http://127.0.0.1:8476}.
   */
  public Client() {
    this("");
  }

  /** Connects to one or more servers, such as {@code http://a:8476,http://b:8476}. */
  public Client(String endpoints) {
    this(endpoints, new ClientOptions());
  }

  /**
   * Connects with options, for example for TLS. If {@code endpoints} is empty, the default applies.
   */
  public Client(String endpoints, ClientOptions options) {
    sessions =
        new Sessions(
            new Settings(
                Arguments.required("endpoints", endpoints),
                Arguments.required("options", options)));
  }

  /** Like {@link #run(String, LockOptions, Work)}, with the default options. */
  public <T, E extends Exception> T run(String key, Work<T, E> work)
      throws E, InterruptedException {
    return run(key, new LockOptions(), work);
  }

  /**
   * Waits for a lock, runs the work in this thread, and releases the lock when the work has ended.
   * Returns the result of the work, or passes on its exception. The next holder learns whether the
   * work has thrown.
   *
   * <p>The client interrupts the work once if the lock is lost, the client is closed, or the work
   * of an enclosing call in this thread has to stop. It clears its own interrupt before this call
   * ends. A loop that catches exceptions can miss the interrupt, so it has to check {@link
   * Lock#isStopRequested}. If the work then throws {@link InterruptedException} itself, that is no
   * cancellation.
   *
   * <p>If no server confirms a lease of at least 3 s, the lock counts as lost a sixth of the lease
   * before its end, but at most 5 s. So the work has time to stop before the next holder begins.
   *
   * <p>To cancel the call, interrupt the thread: that ends the wait with {@link
   * InterruptedException}, and otherwise leaves the interrupt status set. An interrupt is no
   * cancellation if the work handles and clears it before the client's own, as it does for a
   * timeout.
   *
   * <p>Once the work has done blocking I/O on a channel of {@code java.nio}, Java does not reveal
   * who interrupts it. If both the client and the application then do so, the client can take the
   * two interrupts for its own. {@link #close} stops the call in any case.
   *
   * <p>The exceptions of {@link #lock(String, LockOptions)} mean that the work never began. A
   * closed client throws {@link UnavailableException} with the reason {@code CLOSED} here.
   *
   * @throws WorkInterruptedException if the work has begun, but has lost its lock or was cut short
   * @throws WorkUnconfirmedException if a job has finished, but no server has confirmed its success
   */
  public <T, E extends Exception> T run(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    return run(key, options, NO_TIMEOUT, work);
  }

  /**
   * Like {@link #run(String, LockOptions, Work)}, with a limit for the whole call, also in an
   * outage. The timeout ends the wait with {@link NotAcquiredException}, or with {@link
   * UnavailableException} if the client knows that no server responds. Work that has begun is
   * interrupted, and keeps its lock until it ends.
   */
  public <T, E extends Exception> T run(
      String key, LockOptions options, Duration timeout, Work<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    long nanos = Clock.nanos(Arguments.required("timeout", timeout));
    Run run = Run.withTimeout(sessions, options, nanos);
    List<String> keys = List.of(Arguments.required("key", key));
    return run.attempt(keys, locks -> work.run(locks.get(0))).<E>conclude();
  }

  /** Like {@link #runMany(Collection, LockOptions, ManyWork)}, with the default options. */
  public <T, E extends Exception> T runMany(Collection<String> keys, ManyWork<T, E> work)
      throws E, InterruptedException {
    return runMany(keys, new LockOptions(), work);
  }

  /**
   * Like {@link #run(String, LockOptions, Work)}, for one or more keys. It removes duplicates, and
   * acquires the keys in the order of their bytes in UTF-8, so that two such calls cannot wait for
   * each other. The options apply to each key, but {@link LockOptions#waitTimeout} is one limit for
   * all.
   *
   * <p>Free keys share a round trip, as far as they fit into one message. Each key takes its own
   * for a job, and with {@link LockOptions#newest}, {@link LockOptions#minHold}, {@link
   * LockOptions#lockDelay} or {@link LockOptions#reentrant}.
   *
   * <p>A failure releases all keys. If a key is lost during the wait for a later one, this throws
   * {@link LockLostException}, and the work never begins.
   */
  public <T, E extends Exception> T runMany(
      Collection<String> keys, LockOptions options, ManyWork<T, E> work)
      throws E, InterruptedException {
    return runMany(keys, options, NO_TIMEOUT, work);
  }

  /**
   * Like {@link #runMany(Collection, LockOptions, ManyWork)}, with a limit for the whole call as in
   * {@link #run(String, LockOptions, Duration, Work)}.
   */
  public <T, E extends Exception> T runMany(
      Collection<String> keys, LockOptions options, Duration timeout, ManyWork<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    long nanos = Clock.nanos(Arguments.required("timeout", timeout));
    Run run = Run.withTimeout(sessions, options, nanos);
    return run.attempt(Arguments.sortedKeys(keys), locks -> work.run(byKey(locks))).<E>conclude();
  }

  /** Like {@link #lead(String, LockOptions, Work)}, with the default options. */
  public <T, E extends Exception> T lead(String key, Work<T, E> work)
      throws E, InterruptedException {
    return lead(key, new LockOptions(), work);
  }

  /**
   * Runs the work whenever this caller holds the key. It waits through outages of any length, so
   * {@link LockOptions#waitTimeout} is not allowed. After a loss or an operator's request for the
   * lock, it interrupts the work, awaits its end, logs its exception, and queues again after a
   * pause of up to 5 s.
   *
   * <p>The call ends like {@link #run(String, LockOptions, Work)} if the work ends by itself, the
   * application interrupts the thread, or the client is closed. An error that a retry cannot cure
   * ends it, too, such as an invalid key or a missing permission. So work that takes further locks
   * has to catch their {@link UnavailableException}, or an outage ends the call.
   */
  public <T, E extends Exception> T lead(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    Leader leader = new Leader(sessions, key, options);
    return leader.lead(locks -> work.run(locks.get(0))).<E>conclude();
  }

  /** Waits for a lock. If the thread is interrupted, the request leaves the queue. */
  public Lock lock(String key) throws InterruptedException {
    return lock(key, new LockOptions());
  }

  /**
   * Waits for a lock, with options. Throws {@link NotAcquiredException} if the request ends without
   * a lock.
   */
  public Lock lock(String key, LockOptions options) throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    Claim claim = request(key, options);
    try {
      return Waits.get(claim.answer);
    } catch (InterruptedException error) {
      sessions.loop.post(() -> claim.unlock(null, new CompletableFuture<>()));
      throw error;
    } catch (ExecutionException error) {
      throw Sessions.forCaller(error.getCause());
    }
  }

  /** Returns the lock if it is free, and {@code null} otherwise. */
  public Lock tryLock(String key) throws InterruptedException {
    return tryLock(key, new LockOptions());
  }

  /**
   * Returns the lock if it is free, and {@code null} if it is taken or frozen. Throws {@link
   * NotAcquiredException} if a job must not run: {@link AlreadyDoneException} for {@link
   * LockOptions#once}, and one with the reason {@code REPLACED} for {@link LockOptions#sequence}.
   */
  public Lock tryLock(String key, LockOptions options) throws InterruptedException {
    try {
      return lock(key, Arguments.required("options", options).copy().waitTimeout(Duration.ZERO));
    } catch (NotAcquiredException error) {
      if (error instanceof AlreadyDoneException
          || error.reason().equals("REPLACED") && options.terms.hasSequence()) {
        throw error;
      }
      return null;
    }
  }

  /** Like {@link #withLock(String, LockOptions, Work)}, with the default options. */
  public <T, E extends Exception> T withLock(String key, Work<T, E> work)
      throws E, InterruptedException {
    return withLock(key, new LockOptions(), work);
  }

  /**
   * Waits for a lock, runs the work in this thread, releases the lock, and returns the result of
   * the work. The next holder learns whether the work has thrown. If the lock was lost or the
   * client was closed meanwhile, this throws {@link LockLostException}, or adds it as a suppressed
   * exception to that of the work. With {@link LockOptions#once}, {@link LockOptions#sequence} or
   * {@link LockOptions#recordRun}, it also throws if the server has not confirmed the success.
   */
  public <T, E extends Exception> T withLock(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    Lock lock = lock(key, options);
    T result;
    try {
      result = lock.runBlock(work);
    } catch (Throwable error) {
      try {
        lock.endWork(Messages.FAILURE);
      } catch (TicketlockException loss) {
        error.addSuppressed(loss);
      }
      throw error;
    }
    lock.endWork(Messages.SUCCESS);
    return result;
  }

  /** Like {@link #runWithLock(String, LockOptions, Task)}, with the default options. */
  public <E extends Exception> void runWithLock(String key, Task<E> task)
      throws E, InterruptedException {
    runWithLock(key, new LockOptions(), task);
  }

  /** Like {@link #withLock(String, LockOptions, Work)}, for work without a result. */
  public <E extends Exception> void runWithLock(String key, LockOptions options, Task<E> task)
      throws E, InterruptedException {
    Arguments.required("task", task);
    withLock(
        key,
        options,
        lock -> {
          task.run(lock);
          return null;
        });
  }

  /** Returns the key as a {@link java.util.concurrent.locks.Lock}. This does not lock it yet. */
  public ReentrantKeyLock reentrantLock(String key) {
    return reentrantLock(key, new LockOptions());
  }

  /**
   * Returns the key as a {@link java.util.concurrent.locks.Lock}, whose requests have these
   * options.
   */
  public ReentrantKeyLock reentrantLock(String key, LockOptions options) {
    return new ReentrantKeyLock(this, key, options, entries);
  }

  /** Returns who holds the key, and its first 100 waiters in the order of the queue. */
  public LockInfo get(String key) {
    return ((GetLockResponse)
            call(key, GetLockRequest.newBuilder().setKey(Arguments.required("key", key)).build()))
        .getLock();
  }

  /**
   * Extends the lease of a detached lock. Returns the time for which it is certainly held, or zero
   * if it has ended.
   */
  public Duration renew(String key, long fencingToken, Duration ttl) {
    RenewItem item = Messages.renewItem(Arguments.required("key", key), fencingToken, ttl);
    long sent = Clock.now();
    RenewResult result = sessions.askToRenew(item);
    if (result.getStatus() == RenewStatus.RENEW_STATUS_INVALID_TTL) {
      throw TicketlockException.invalidTtl(item);
    }
    long deadline = Clock.after(sent, Leases.certainPart(Messages.nanos(result.getTtl())));
    return Duration.ofNanos(Math.max(0, deadline - Clock.now()));
  }

  /**
   * Releases a detached lock. Returns false if it had already ended. This reports no outcome, so a
   * job does not count as done: use {@link #unlockToken(String, long, boolean, String)} for that.
   */
  public boolean unlockToken(String key, long fencingToken) {
    return sendUnlock(key, fencingToken, Outcome.getDefaultInstance());
  }

  /**
   * Releases a detached lock, and reports whether the work was successful. Returns false if the
   * lock had already ended. The outcome then does not count.
   */
  public boolean unlockToken(String key, long fencingToken, boolean success, String note) {
    Outcome outcome = Messages.outcome(success, Arguments.required("note", note));
    return sendUnlock(key, fencingToken, outcome);
  }

  private boolean sendUnlock(String key, long fencingToken, Outcome outcome) {
    UnlockRequest request =
        UnlockRequest.newBuilder()
            .setKey(Arguments.required("key", key))
            .setFencingToken(fencingToken)
            .setOutcome(outcome)
            // With the id, the server gives a repetition the answer to the first attempt.
            .setUnlockId(RequestIds.single())
            .build();
    Hold.Place place = new Hold.Place(Thread.currentThread(), key);
    sessions.loop.post(() -> sessions.noteUnlockByToken(place, fencingToken));
    return ((UnlockResponse) call(key, request)).getResult() == UnlockResult.UNLOCK_RESULT_RELEASED;
  }

  /**
   * Releases all locks, cancels all requests, and closes the connections. Before that, each
   * holder's {@link LockOptions#onLost} is called with the reason {@code CLOSED}. Waits at most 5
   * s, of which these callbacks can use 1 s.
   *
   * <p>The work of {@link #run}, {@link #runMany} and {@link #lead} is interrupted instead, and
   * keeps its lock until it ends. If it still runs after the 5 s, its lock counts as lost, and ends
   * with its lease.
   */
  @Override
  public void close() {
    sessions.<Void>ask(
        result -> {
          sessions.close();
          result.complete(null);
        });
    sessions.callbacks.runPendingIfInCallback();
    Waits.join(sessions.closed);
  }

  Lock lockUninterruptibly(String key, LockOptions options) {
    return Sessions.join(request(key, options).answer);
  }

  private static Map<String, Lock> byKey(List<Lock> locks) {
    Map<String, Lock> byKey = new LinkedHashMap<>();
    for (Lock lock : locks) {
      byKey.put(lock.key(), lock);
    }
    return Collections.unmodifiableMap(byKey);
  }

  private Claim request(String key, LockOptions options) {
    Claim claim = new Claim(sessions, key, options);
    sessions.loop.post(claim::acquire);
    return claim;
  }

  private Message call(String key, Message request) {
    return sessions.ask(result -> sessions.call(key, request, result, 0));
  }
}
