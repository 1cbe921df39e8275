package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: in a {@link ForkJoinPool}, no wait runs another task, and the pool can add a thread. */
class ForkJoinIT extends WithServers {
  private Client client;

  @BeforeEach
  void start() throws IOException {
    client = connect(serve("").address());
  }

  @Test
  void noCallRunsAnotherTaskOrFailsInAFullPool() throws Exception {
    ForkJoinPool pool = poolOfOne(1);
    Future<Boolean> hasRunOther =
        pool.submit(() -> {
          Future<Void> other = CompletableFuture.runAsync(() -> {}, pool);
          makeEachCall();
          return other.isDone();
        });
    assertFalse(hasRunOther.get());
  }

  @Test
  void allItemsOfAParallelStreamCanWait() throws Exception {
    int items = 4;
    Lock holder = client.lock("k");
    CountDownLatch queued = new CountDownLatch(items);
    ReentrantKeyLock lock =
        client.reentrantLock("k", new LockOptions().onQueued(ahead -> queued.countDown()));
    IntStream stream = IntStream.range(0, items).parallel();
    Future<Long> tokens =
        poolOfOne(100).submit(() -> stream.mapToLong(item -> takeTurn(lock)).distinct().count());

    assertTrue(queued.await(1, TimeUnit.MINUTES));
    holder.unlock();
    assertEquals(items, tokens.get());
  }

  @Test
  void anUninterruptibleWaitOutlastsItsPool() throws Exception {
    Lock holder = client.lock("k");
    ForkJoinPool pool = poolOfOne(100);
    CountDownLatch queued = new CountDownLatch(1);
    ReentrantKeyLock lock =
        client.reentrantLock("k", new LockOptions().onQueued(ahead -> queued.countDown()));
    Future<Long> token = CompletableFuture.supplyAsync(() -> takeTurn(lock), pool);

    queued.await();
    pool.shutdownNow();
    holder.unlock();
    assertTrue(token.get() > holder.fencingToken());
  }

  private void makeEachCall() throws InterruptedException {
    Duration minute = Duration.ofMinutes(1);
    client.run("k", Lock::key);
    client.run("k", new LockOptions(), minute, Lock::key);
    client.runMany(List.of("a", "b"), locks -> client.get("a"));
    client.lead("k", Lock::key);
    client.runWithLock("k", lock -> lock.extend(minute));
    takeTurn(client.reentrantLock("k"));

    long token = client.tryLock("k").detach();
    client.renew("k", token, minute);
    client.unlockToken("k", token);

    client.lock("k");
    client.close();
  }

  private static long takeTurn(ReentrantKeyLock lock) {
    lock.lock();
    try {
      return lock.fencingToken();
    } finally {
      lock.unlock();
    }
  }

  /** The pool runs one task at a time, and replaces blocked threads up to the limit. */
  private ForkJoinPool poolOfOne(int threadsMax) {
    ForkJoinPool pool =
        new ForkJoinPool(
            1,
            ForkJoinPool.defaultForkJoinWorkerThreadFactory,
            null,
            false,
            1,
            threadsMax,
            1,
            null,
            1,
            TimeUnit.MINUTES);
    closedLater(pool::shutdownNow);
    return pool;
  }
}
