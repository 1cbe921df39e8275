import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockOptions;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/**
 * Goal: no wait pins a virtual thread. All of them share one carrier, so the second request could
 * not start while the first one waits. This needs a server in TICKETLOCK_ENDPOINT.
 */
final class VirtualThreads {
  private static final int THREADS = 1_000;

  private VirtualThreads() {}

  public static void main(String[] arguments) throws Exception {
    System.setProperty("jdk.virtualThreadScheduler.parallelism", "1");
    System.setProperty("jdk.virtualThreadScheduler.maxPoolSize", "1");
    ExecutorService threads = Executors.newVirtualThreadPerTaskExecutor();
    try (Client client = new Client()) {
      Lock holder = client.lock("virtual");
      List<Future<?>> results = new ArrayList<>();
      List<CountDownLatch> queued = new ArrayList<>();
      for (int index = 0; index < THREADS; index++) {
        int number = index;
        queued.add(new CountDownLatch(1));
        CountDownLatch own = queued.get(number);
        results.add(
            threads.submit(
                () -> work(client, number, new LockOptions().onQueued(ahead -> own.countDown()))));
      }
      for (CountDownLatch request : queued) {
        if (!request.await(60, TimeUnit.SECONDS)) {
          throw new AssertionError("a virtual thread that waits keeps the only carrier");
        }
      }
      holder.unlock();
      for (Future<?> result : results) {
        result.get(60, TimeUnit.SECONDS);
      }
    }
    System.out.println(
        THREADS
            + " virtual threads have waited on one carrier with Java "
            + Runtime.version().feature());
  }

  private static Object work(Client client, int number, LockOptions options)
      throws InterruptedException {
    if (number % 3 == 0) {
      return client.run("virtual", options, lock -> client.get("other"));
    }
    if (number % 3 == 1) {
      return client.withLock("virtual", options, lock -> client.get("other"));
    }
    java.util.concurrent.locks.Lock lock = client.reentrantLock("virtual", options);
    lock.lock();
    lock.unlock();
    return lock;
  }
}
