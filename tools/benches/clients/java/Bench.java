import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockOptions;
import io.ticketlock.TicketlockException;
import java.lang.management.CompilationMXBean;
import java.lang.management.ManagementFactory;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;
import java.util.stream.LongStream;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.params.SetParams;

/**
 * The program of the Java client for compare.py, which describes the tasks. Each worker is a
 * thread.
 *
 * <p>The rival {@code redis} is Jedis with a connection for each worker, which saves the time of a
 * pool: {@code SET NX PX}, and DELEX or a script that compares and deletes. It polls a taken lock
 * every millisecond. The rival {@code redisson} is Redisson's fair lock with its defaults.
 */
final class Bench {
  /**
   * The warm-up ends when the compiler of the JVM has worked for less than a twentieth of the last
   * step.
   */
  private static final long WARM_UP_STEP_MS = 2_000;

  private static final int WARM_UP_STEPS_MAX = 12;
  private static final int WARM_UP_WORKERS = 64;
  private static final long POLL_MS = 1;
  private static final long TTL_MS = 30_000;
  private static final long STACK_BYTES = 256 * 1024;

  /** The threads that request and release the locks to hold. */
  private static final int HOLD_THREADS = 64;

  private static final byte[] DELEX = "DELEX".getBytes(StandardCharsets.US_ASCII);
  private static final String RELEASE =
      "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return"
          + " 0 end";

  /** Locks a key, and unlocks it. */
  private interface Pair {
    void run(String key) throws InterruptedException;
  }

  private interface Worker<T> {
    T run(int number) throws InterruptedException;
  }

  private Bench() {}

  public static void main(String[] task) {
    try {
      System.out.println(
          switch (task[0]) {
            case "pairs" ->
                pairs(
                    service(task[1], task[2]),
                    count(task[3]),
                    count(task[4]),
                    Double.parseDouble(task[5]));
            case "serve" -> serve(service(task[1], task[2]));
            case "burst" -> burst(new Client(task[1]), count(task[2]));
            case "hold" ->
                hold(
                    new Client(task[1]),
                    count(task[2]),
                    count(task[3]),
                    Double.parseDouble(task[4]));
            default -> throw new IllegalArgumentException("unknown task: " + task[0]);
          });
    } catch (InterruptedException | ExecutionException | RuntimeException error) {
      error.printStackTrace();
      System.exit(1);
    }
    // The threads of Redisson would keep the program alive.
    System.exit(0);
  }

  /** The result is called once for each worker. */
  private static Supplier<Pair> service(String name, String address) {
    return switch (name) {
      case "ticketlock" -> ticketlock(address);
      case "redis" -> () -> jedis(address);
      case "redisson" -> redisson(address);
      default -> throw new IllegalArgumentException("unknown service: " + name);
    };
  }

  /** Uses {@code run}, which the manual recommends. BENCH_FORM=plain selects the plain lock. */
  private static Supplier<Pair> ticketlock(String address) {
    Client client = new Client(address);
    LockOptions options = new LockOptions().ttl(Duration.ofMillis(TTL_MS));
    if ("plain".equals(System.getenv("BENCH_FORM"))) {
      return () -> key -> client.lock(key, options).unlock();
    }
    return () -> key -> client.run(key, options, lock -> null);
  }

  private static Pair jedis(String address) {
    Jedis jedis = new Jedis(HostAndPort.from(address));
    String release = jedis.scriptLoad(RELEASE);
    boolean hasDelex = System.getenv("HAS_DELEX") != null;
    SetParams options = SetParams.setParams().nx().px(TTL_MS);
    return key -> {
      String value = UUID.randomUUID().toString();
      while (jedis.set(key, value, options) == null) {
        Thread.sleep(POLL_MS);
      }
      if (hasDelex) {
        jedis.sendCommand(() -> DELEX, key, "IFEQ", value);
      } else {
        jedis.evalsha(release, 1, key, value);
      }
    };
  }

  private static Supplier<Pair> redisson(String address) {
    Config config = new Config();
    config.useSingleServer().setAddress("redis://" + address);
    RedissonClient client = Redisson.create(config);
    return () ->
        key -> {
          RLock lock = client.getFairLock(key);
          lock.lock();
          lock.unlock();
        };
  }

  private static String pairs(Supplier<Pair> service, int workers, int keys, double seconds)
      throws InterruptedException, ExecutionException {
    AtomicLong start = new AtomicLong(System.nanoTime() + Duration.ofHours(1).toNanos());
    long length = (long) (seconds * 1e9);
    new Thread(new FutureTask<>(() -> start.getAndSet(awaitWarmUp()))).start();
    long[] durations =
        inThreads(
                workers,
                number -> {
                  Pair pair = service.get();
                  String key = "key/" + number % keys;
                  LongStream.Builder own = LongStream.builder();
                  long started = System.nanoTime();
                  while (started - start.get() < length) {
                    pair.run(key);
                    long now = System.nanoTime();
                    long measured = now - start.get();
                    if (measured >= 0 && measured < length) {
                      own.add(now - started);
                    }
                    started = now;
                  }
                  return own.build();
                })
            .stream()
            .flatMapToLong(own -> own)
            .sorted()
            .toArray();
    return json(
        "pairs_per_second",
        durations.length / seconds,
        "median_microseconds",
        durations[durations.length / 2] / 1e3);
  }

  private static String serve(Supplier<Pair> service)
      throws InterruptedException, ExecutionException {
    // Let the JIT compiler finish first.
    pairs(service, WARM_UP_WORKERS, WARM_UP_WORKERS, 0.1);

    ThreadLocal<Pair> pair = ThreadLocal.withInitial(service);
    ExecutorService threads = Executors.newCachedThreadPool();
    for (String line = IO.readln(); line != null; line = IO.readln()) {
      String key = line;
      threads.execute(() -> {
        try {
          pair.get().run(key);
          System.out.println(key);
        } catch (InterruptedException | RuntimeException error) {
          error.printStackTrace();
          System.exit(1);
        }
      });
    }
    return "{}";
  }

  /** Returns the time of its end. */
  private static long awaitWarmUp() throws InterruptedException {
    CompilationMXBean compiler = ManagementFactory.getCompilationMXBean();
    for (int step = 0; step < WARM_UP_STEPS_MAX; step++) {
      long before = compiler.getTotalCompilationTime();
      Thread.sleep(WARM_UP_STEP_MS);
      if (compiler.getTotalCompilationTime() - before < WARM_UP_STEP_MS / 20) {
        break;
      }
    }
    return System.nanoTime();
  }

  /** The API blocks, so each request has a thread. The time does not include their start. */
  private static String burst(Client client, int count)
      throws InterruptedException, ExecutionException {
    CountDownLatch ready = new CountDownLatch(count);
    CountDownLatch locked = new CountDownLatch(count);
    record Result(boolean isReleased, long started, long ended) {}

    List<Result> results =
        inThreads(
            count,
            number -> {
              meet(ready);
              long started = System.nanoTime();
              Lock lock = lockOrNull(client, number, new LockOptions());
              meet(locked);
              return new Result(isReleased(lock), started, System.nanoTime());
            });
    long nanos =
        results.stream().mapToLong(Result::ended).max().orElseThrow()
            - results.stream().mapToLong(Result::started).min().orElseThrow();
    return json(
        "failures",
        results.stream().filter(result -> !result.isReleased()).count(),
        "seconds",
        nanos / 1e9);
  }

  private static String hold(Client client, int count, int ttl, double seconds)
      throws InterruptedException, ExecutionException {
    LockOptions options = new LockOptions().ttl(Duration.ofSeconds(ttl));
    List<List<Lock>> shares =
        inThreads(
            HOLD_THREADS,
            first -> {
              List<Lock> locks = new ArrayList<>();
              for (int number = first; number < count; number += HOLD_THREADS) {
                locks.add(lockOrNull(client, number, options));
              }
              return locks;
            });
    long before = cpuMillis();
    Thread.sleep((long) (seconds * 1e3));
    double percent = (cpuMillis() - before) / seconds / 10;
    List<Long> lost =
        inThreads(
            HOLD_THREADS,
            number -> shares.get(number).stream().filter(lock -> !isReleased(lock)).count());
    return json("lost", lost.stream().mapToLong(Long::longValue).sum(), "cpu_percent", percent);
  }

  private static Lock lockOrNull(Client client, int number, LockOptions options)
      throws InterruptedException {
    try {
      return client.lock("key/" + number, options);
    } catch (TicketlockException error) {
      return null;
    }
  }

  private static boolean isReleased(Lock lock) {
    try {
      return lock != null && lock.release();
    } catch (TicketlockException error) {
      return false;
    }
  }

  private static void meet(CountDownLatch all) throws InterruptedException {
    all.countDown();
    all.await();
  }

  private static <T> List<T> inThreads(int count, Worker<T> worker)
      throws InterruptedException, ExecutionException {
    List<FutureTask<T>> tasks = new ArrayList<>();
    for (int index = 0; index < count; index++) {
      int number = index;
      tasks.add(new FutureTask<>(() -> worker.run(number)));
      new Thread(null, tasks.get(number), "worker", STACK_BYTES).start();
    }
    List<T> results = new ArrayList<>();
    for (FutureTask<T> task : tasks) {
      results.add(task.get());
    }
    return results;
  }

  private static long cpuMillis() {
    return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis();
  }

  private static int count(String text) {
    return Integer.parseInt(text);
  }

  private static String json(String first, double firstValue, String second, double secondValue) {
    return String.format(
        Locale.ROOT,
        "{\"%s\": %d, \"%s\": %.3f}",
        first,
        Math.round(firstValue),
        second,
        secondValue);
  }
}
