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
 * A thread-safe Ticketlock client that connects to the active server among its endpoints. Share one
 * instance between threads, so that it can batch their requests.
 *
 * <p>Blocking calls do not pin virtual threads. In a {@link java.util.concurrent.ForkJoinPool}, a
 * blocked worker runs no other tasks, and lets the pool add a spare thread.
 *
 * <pre>{@code
 * try (var client = new Client()) {
 *     var report = client.run("jobs/daily", lock -> writeReport(lock.fencingToken()));
 * }
 * }</pre>
 */
public final class Client implements AutoCloseable {
  /**
   * A callback that runs under a lock and returns a result, for {@link Client#run} and {@link
   * Client#withLock}. {@code E} is the checked exception that it throws, if any.
   */
  @FunctionalInterface
  public interface Work<T, E extends Exception> {
    /** Runs while the lock is held. */
    T run(Lock lock) throws E;
  }

  /** A callback that runs under multiple locks, for {@link Client#runMany}. */
  @FunctionalInterface
  public interface ManyWork<T, E extends Exception> {
    /**
     * Runs while all locks are held. {@code locks} is an unmodifiable map from key to lock, in
     * acquisition order.
     */
    T run(Map<String, Lock> locks) throws E;
  }

  /** A callback that runs under a lock and returns nothing, for {@link Client#runWithLock}. */
  @FunctionalInterface
  public interface Task<E extends Exception> {
    /** Runs while the lock is held. */
    void run(Lock lock) throws E;
  }

  /** Makes a claim's request and waits for its lock. */
  @FunctionalInterface
  private interface Wait<E extends Exception> {
    Lock run(Claim claim) throws E;
  }

  private static final Duration NO_TIMEOUT = Duration.ofNanos(Clock.NEVER);

  final Sessions sessions;

  /** The re-entry state that all {@link #reentrantLock} instances share. */
  private final Map<ReentrantKeyLock.Holder, Deque<Lock>> entries = new ConcurrentHashMap<>();

  /**
   * Creates a client for the servers in the TICKETLOCK_ENDPOINT environment variable, or else for
   * those in TICKETLOCK_INVITATION. Without either, it uses {@code http://127.0.0.1:8476}.
   *
   * @throws IllegalArgumentException if neither variable is set, but {@code ticketlock join} has
   *     set up this machine for another server
   */
  public Client() {
    this("");
  }

  /**
   * Creates a client for comma-separated server URLs, such as {@code http://a:8476,http://b:8476}.
   */
  public Client(String endpoints) {
    this(endpoints, new ClientOptions());
  }

  /**
   * Creates a client with custom options, such as TLS settings. If {@code endpoints} is empty, it
   * uses the same servers as {@link #Client()}.
   */
  public Client(String endpoints, ClientOptions options) {
    sessions =
        new Sessions(
            new Settings(
                Arguments.required("endpoints", endpoints),
                Arguments.required("options", options)));
  }

  /**
   * Runs a callback under the lock with default options, and returns its result. See {@link
   * #run(String, LockOptions, Work)}.
   */
  public <T, E extends Exception> T run(String key, Work<T, E> work)
      throws E, InterruptedException {
    return run(key, new LockOptions(), work);
  }

  /**
   * Runs a callback while holding the lock, and returns its result or rethrows its exception. The
   * callback runs in the calling thread. When it exits, the client releases the lock and reports
   * failure to the next holder if it threw, or success otherwise.
   *
   * <p>The client cancels the callback by interrupting its thread once. This happens if the lock is
   * lost, the client is closed, or an enclosing callback on this thread is cancelled. A loop that
   * catches exceptions can swallow the interrupt, so it must check {@link Lock#isStopRequested}.
   * The client clears its own interrupt before this call exits.
   *
   * <p>If no server acknowledges the renewals, the callback is cancelled shortly before the lease
   * expires, so that it can stop before the next holder starts. It gets one sixth of the TTL to
   * stop, at most 5 s. This requires automatic renewal and a TTL of at least 3 s.
   *
   * <p>The callback is also cancelled before {@link LockOptions#maxHold} or the deadline of a
   * {@code ticketlock revoke}, by one sixth of that time, at most 5 s. The lock stays held until
   * the callback exits or the time is up, and the call is interrupted with the reason {@code
   * MAX_HOLD} or {@code REVOKED}.
   *
   * <p>To cancel the call yourself, interrupt the thread. If the call is still waiting for the
   * lock, it throws {@link InterruptedException}. If the callback has started, the call exits with
   * the interrupt status set. There are three special cases:
   *
   * <ul>
   *   <li>The callback can use an interrupt for its own purposes, such as a timeout. That does not
   *       cancel the call if the callback clears it before the client interrupts the thread.
   *   <li>A callback that the client has cancelled can throw its own {@link InterruptedException}.
   *       That does not count as an interrupt from you.
   *   <li>After the callback has done blocking I/O on a {@code java.nio} channel, your interrupt
   *       can be missed if the client also interrupts the thread. {@link #close} always cancels the
   *       call.
   * </ul>
   *
   * <p>With {@link LockOptions#once} or {@link LockOptions#sequence}, a callback that returns after
   * a cancellation may have stopped halfway. It counts as interrupted and reports failure. That
   * includes any interrupt from another thread, even if the callback cleared it. If the callback
   * did finish, call {@link Lock#unlock(boolean, String)} before it returns. After blocking I/O on
   * a {@code java.nio} channel, the client cannot see an interrupt of yours that the callback
   * clears, so rethrow it or restore the interrupt status.
   *
   * <p>The exceptions of {@link #lock(String, LockOptions)} mean that the callback never started.
   * On a closed client, this method throws {@link UnavailableException} with reason {@code CLOSED}.
   *
   * @throws WorkInterruptedException if the callback started, but lost its lock or was aborted
   * @throws WorkUnconfirmedException if a job (a lock with {@link LockOptions#once}, {@link
   *     LockOptions#sequence} or {@link LockOptions#recordRun}) completed, but no server
   *     acknowledged the success
   */
  public <T, E extends Exception> T run(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    return run(key, options, NO_TIMEOUT, work);
  }

  /**
   * Runs a callback under the lock like {@link #run(String, LockOptions, Work)}, with a timeout for
   * the whole call that also applies during an outage.
   *
   * <p>What happens at the timeout depends on how far the call got:
   *
   * <ul>
   *   <li>If it is waiting for the lock, it throws {@link NotAcquiredException}. If the client
   *       knows that no server is responding, it throws {@link UnavailableException} instead.
   *   <li>If the callback is running, the client interrupts it and keeps the lock until it exits.
   * </ul>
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

  /**
   * Runs a callback with all keys locked, using default options. See {@link #runMany(Collection,
   * LockOptions, ManyWork)}.
   */
  public <T, E extends Exception> T runMany(Collection<String> keys, ManyWork<T, E> work)
      throws E, InterruptedException {
    return runMany(keys, new LockOptions(), work);
  }

  /**
   * Runs a callback with all keys locked, and returns its result. This is the multi-key form of
   * {@link #run(String, LockOptions, Work)}.
   *
   * <p>Keys are deduplicated and acquired in UTF-8 byte order, so multi-key calls cannot deadlock
   * each other. An empty collection is rejected with {@code INVALID_KEY}. Options apply per key,
   * except that {@link LockOptions#waitTimeout} is a single timeout across all keys.
   *
   * <p>Any failure releases all keys. If a lock is lost while the call waits for a later key, it
   * throws {@link LockLostException} without starting the callback.
   *
   * <p>To save round trips, the client requests up to 100 uncontended keys at once, as many as fit
   * in one message. Ten keys typically take one round trip. With UUIDs in the keys, 100 keys take 5
   * to 19 round trips, and 500 keys take 45 or more. The {@code once}, {@code sequence}, {@code
   * recordRun}, {@code newest}, {@code minHold}, {@code lockDelay} and {@code reentrant} options
   * each disable batching.
   */
  public <T, E extends Exception> T runMany(
      Collection<String> keys, LockOptions options, ManyWork<T, E> work)
      throws E, InterruptedException {
    return runMany(keys, options, NO_TIMEOUT, work);
  }

  /**
   * Runs a callback with all keys locked, with a timeout for the whole call. See {@link
   * #runMany(Collection, LockOptions, ManyWork)} for locking, and {@link #run(String, LockOptions,
   * Duration, Work)} for the timeout.
   */
  public <T, E extends Exception> T runMany(
      Collection<String> keys, LockOptions options, Duration timeout, ManyWork<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    long nanos = Clock.nanos(Arguments.required("timeout", timeout));
    Run run = Run.withTimeout(sessions, options, nanos);
    return run.attempt(Arguments.sortedKeys(keys), locks -> work.run(byKey(locks))).<E>conclude();
  }

  /** Joins a leader election with default options. See {@link #lead(String, LockOptions, Work)}. */
  public <T, E extends Exception> T lead(String key, Work<T, E> work)
      throws E, InterruptedException {
    return lead(key, new LockOptions(), work);
  }

  /**
   * Joins a leader election, and runs the callback each time this caller becomes the leader (the
   * holder of the key). It waits indefinitely, even through outages. Setting {@link
   * LockOptions#waitTimeout} is an error, so interrupt the thread to stop waiting.
   *
   * <p>If the lock is lost or about to reach {@link LockOptions#maxHold}, or an operator runs
   * {@code ticketlock revoke}, the client interrupts the callback and waits for it to exit. It then
   * logs the callback's exception, and rejoins the election after a backoff of up to 5 s.
   *
   * <p>The call returns or throws like {@link #run(String, LockOptions, Work)} in these cases:
   *
   * <ul>
   *   <li>The callback exits on its own.
   *   <li>Your application interrupts the thread or closes the client.
   *   <li>A non-retryable error occurs, such as an invalid key or a missing permission.
   * </ul>
   *
   * <p>A callback that takes additional locks must catch {@link UnavailableException} from those
   * requests. Otherwise, an outage makes this call fail.
   */
  public <T, E extends Exception> T lead(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    Leader leader = new Leader(sessions, key, options);
    return leader.lead(locks -> work.run(locks.get(0))).<E>conclude();
  }

  /**
   * Acquires a lock, blocking until it is granted. Interrupting the thread removes the request from
   * the queue.
   */
  public Lock lock(String key) throws InterruptedException {
    return lock(key, new LockOptions());
  }

  /**
   * Acquires a lock with the given options, blocking until it is granted.
   *
   * @throws NotAcquiredException if the lock is not granted, for example because the wait times out
   */
  public Lock lock(String key, LockOptions options) throws InterruptedException {
    return acquire(key, options, Client::await);
  }

  /** Returns the lock if it is available without queuing, or {@code null} otherwise. */
  public Lock tryLock(String key) throws InterruptedException {
    return tryLock(key, new LockOptions());
  }

  /**
   * Returns the lock if it is available without queuing, or {@code null} if it is taken or an
   * operator has frozen the key.
   *
   * @throws AlreadyDoneException if a job with the same {@link LockOptions#once} ID has already
   *     succeeded
   * @throws NotAcquiredException with reason {@code REPLACED} if a higher {@link
   *     LockOptions#sequence} supersedes this one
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

  /**
   * Runs a callback under the lock with default options, and returns its result. See {@link
   * #withLock(String, LockOptions, Work)}.
   */
  public <T, E extends Exception> T withLock(String key, Work<T, E> work)
      throws E, InterruptedException {
    return withLock(key, new LockOptions(), work);
  }

  /**
   * Acquires a lock, runs the callback in the calling thread, releases the lock and returns the
   * callback's result. The unlock reports failure to the next holder if the callback threw, and
   * success otherwise.
   *
   * <p>Unlike {@link #run}, this method never interrupts the callback. If the lock is lost or the
   * client is closed, it throws {@link LockLostException} after the callback returns. If the
   * callback throws, you get that exception instead, with the loss attached as a suppressed
   * exception.
   *
   * <p>If the callback ends with an interrupt, the call waits only 250 ms for a server to
   * acknowledge the unlock. The unlock continues in the background, and delays the JVM's exit by up
   * to 5 s.
   *
   * <p>{@link #close} sets {@link Lock#isStopRequested}, and waits up to 5 s for the callback. The
   * unlock then reports failure, unless the callback has called {@link Lock#unlock(boolean,
   * String)}.
   *
   * <p>With {@link LockOptions#once}, {@link LockOptions#sequence} or {@link
   * LockOptions#recordRun}, it also throws if the server did not acknowledge the success.
   *
   * @throws WorkInterruptedException if a callback with {@link LockOptions#once} or {@link
   *     LockOptions#sequence} returns with the interrupt status set. It may have stopped halfway,
   *     so it reports failure, unless it has called {@link Lock#unlock(boolean, String)}.
   */
  public <T, E extends Exception> T withLock(String key, LockOptions options, Work<T, E> work)
      throws E, InterruptedException {
    Arguments.required("work", work);
    Lock lock = acquire(key, options, Client::awaitForBlock);
    // The observer may have taken long.
    lock.requireHeld();

    T result;
    try {
      result = lock.runBlock(work);
    } catch (Throwable error) {
      boolean isCancelled =
          Thread.currentThread().isInterrupted() || Interrupter.wrapsInterrupt(error);
      try {
        lock.endWork(Messages.FAILURE, isCancelled);
      } catch (TicketlockException loss) {
        error.addSuppressed(loss);
      }
      throw error;
    }

    boolean isCancelled = Thread.currentThread().isInterrupted();
    if (isCancelled && lock.isUnfinishedJob()) {
      // The interrupt may have made the callback return early.
      lock.endWork(Messages.FAILURE, true);
      throw new WorkInterruptedException(
          key, Ending.Cause.CANCELLED.name(), "its thread was interrupted", null);
    }
    lock.endWork(Messages.SUCCESS, isCancelled);
    return result;
  }

  /**
   * Runs a void callback under the lock with default options. See {@link #runWithLock(String,
   * LockOptions, Task)}.
   */
  public <E extends Exception> void runWithLock(String key, Task<E> task)
      throws E, InterruptedException {
    runWithLock(key, new LockOptions(), task);
  }

  /** Runs a void callback under the lock, like {@link #withLock(String, LockOptions, Work)}. */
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

  /** Returns a {@link java.util.concurrent.locks.Lock} for the key, without acquiring it. */
  public ReentrantKeyLock reentrantLock(String key) {
    return reentrantLock(key, new LockOptions());
  }

  /**
   * Returns a {@link java.util.concurrent.locks.Lock} for the key that uses the given options for
   * each acquisition.
   */
  public ReentrantKeyLock reentrantLock(String key, LockOptions options) {
    return new ReentrantKeyLock(this, key, options, entries);
  }

  /** Returns the key's current holders and its first 100 waiters, in queue order. */
  public LockInfo get(String key) {
    return ((GetLockResponse)
            call(key, GetLockRequest.newBuilder().setKey(Arguments.required("key", key)).build()))
        .getLock();
  }

  /**
   * Renews the lease of a lock that its holder handed off (see {@link Lock#detach}). Returns how
   * long the lock is guaranteed to remain held, or zero if it was already released or lost.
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
   * Releases a lock that its holder handed off (see {@link Lock#detach}), given its fencing token.
   * Returns false if it was already released or lost.
   *
   * <p>This does not report success or failure. If the lock was acquired with {@link
   * LockOptions#once}, {@link LockOptions#sequence} or {@link LockOptions#recordRun}, use {@link
   * #unlockToken(String, long, boolean, String)} to record a success.
   */
  public boolean unlockToken(String key, long fencingToken) {
    return sendUnlock(key, fencingToken, Outcome.getDefaultInstance());
  }

  /**
   * Releases a lock that its holder handed off (see {@link Lock#detach}), given its fencing token,
   * and reports success or failure. If the lock was already released or lost, this returns false
   * and the outcome is ignored.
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
            // The ID lets the server answer a retry with the result of the first attempt.
            .setUnlockId(RequestIds.single())
            .build();
    Hold.Place place = new Hold.Place(Thread.currentThread(), key);
    sessions.loop.post(() -> sessions.noteUnlockByToken(place, fencingToken));
    return ((UnlockResponse) call(key, request)).getResult() == UnlockResult.UNLOCK_RESULT_RELEASED;
  }

  /**
   * Releases all locks, cancels all requests and closes the connections. Waits at most 5 s in
   * total, plus 1 s if a log handler is blocked.
   *
   * <ul>
   *   <li>A lock from {@link #run}, {@link #runMany} or {@link #lead} is released when its callback
   *       exits. The client interrupts the callback and waits. If the callback is still running
   *       after 5 s, its lock is treated as lost and expires with its lease.
   *   <li>The same applies to {@link #withLock} and {@link #runWithLock}, except that the client
   *       does not interrupt the callback. It sets {@link Lock#isStopRequested} and calls the
   *       {@link LockOptions#onLost} listener with reason {@code CLOSED}. If such a callback calls
   *       this method itself, the method returns without waiting for it, and it has the rest of the
   *       5 s to exit.
   *   <li>A lock from {@link #lock}, {@link #tryLock} or {@link #reentrantLock} is reported as lost
   *       in the same way, and stays held until you unlock it, for example at the end of its {@code
   *       try} block. If that takes more than 5 s, the client logs the key, and the lock expires
   *       with its lease.
   *   <li>Such a lock is released without an unlock only if the thread that acquired it calls this
   *       method, has ended or is inside {@link System#exit}. The client first waits up to 1 s for
   *       the {@link LockOptions#onLost} listeners.
   * </ul>
   */
  @Override
  public void close() {
    Thread caller = Thread.currentThread();
    CompletableFuture<Void> closed =
        sessions.ask(result -> result.complete(sessions.close(caller)));
    sessions.callbacks.runPendingIfInCallback();
    Waits.join(closed);
    sessions.log.flush();
  }

  Lock lockUninterruptibly(String key, LockOptions options) {
    return acquire(key, options, Client::awaitUninterruptibly);
  }

  private static Map<String, Lock> byKey(List<Lock> locks) {
    Map<String, Lock> byKey = new LinkedHashMap<>();
    for (Lock lock : locks) {
      byKey.put(lock.key(), lock);
    }
    return Collections.unmodifiableMap(byKey);
  }

  /** Acquires a lock outside of a {@link Run}, and reports the wait to the observer. */
  private <E extends Exception> Lock acquire(String key, LockOptions options, Wait<E> wait)
      throws E {
    if (sessions.observer == null) {
      return wait.run(new Claim(sessions, key, options));
    }

    LockOptions checked = Arguments.required("options", options).copy().checked();
    ObservedCall observed =
        new ObservedCall(sessions, List.of(Arguments.required("key", key)), checked);
    Claim claim = new Claim(sessions, key, checked.afterWaitingSince(observed.started));
    observed.addMetadata(claim);
    try {
      Lock lock = wait.run(claim);
      observed.endWait();
      observed.reportGrants(List.of(claim));
      return lock;
    } catch (Throwable error) {
      observed.endWait();
      observed.reportRefusal(error, claim);
      throw error;
    }
  }

  private static Lock awaitForBlock(Claim claim) throws InterruptedException {
    claim.isForBlock = true;
    return await(claim);
  }

  private static Lock awaitUninterruptibly(Claim claim) {
    claim.sessions.loop.post(claim::acquire);
    return Sessions.join(claim.answer);
  }

  private static Lock await(Claim claim) throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    claim.sessions.loop.post(claim::acquire);
    try {
      return Waits.get(claim.answer);
    } catch (InterruptedException error) {
      claim.noteUnlock(null);
      claim.sessions.loop.post(() -> claim.unlock(null, new CompletableFuture<>()));
      throw error;
    } catch (ExecutionException error) {
      throw Sessions.forCaller(error.getCause());
    }
  }

  private Message call(String key, Message request) {
    return sessions.ask(result -> sessions.call(key, request, result, 0));
  }
}
