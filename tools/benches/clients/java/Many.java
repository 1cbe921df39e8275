import io.ticketlock.Client;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.IntStream;

/**
 * {@code Many ENDPOINT} prints the median time of {@code runMany} with free keys and empty work,
 * including the release.
 */
final class Many {
  private static final List<Integer> KEY_COUNTS = List.of(1, 2, 10, 100);
  private static final Duration WARM_UP = Duration.ofSeconds(10);
  private static final Duration MEASUREMENT = Duration.ofSeconds(5);

  private Many() {}

  public static void main(String[] arguments) throws InterruptedException {
    try (Client client = new Client(arguments[0])) {
      measure(client, WARM_UP);
      measure(client, MEASUREMENT).forEach(Many::printMedian);
    }
  }

  /** Returns the nanoseconds of the calls by their numbers of keys, which alternate. */
  private static Map<Integer, List<Long>> measure(Client client, Duration duration)
      throws InterruptedException {
    Map<Integer, List<Long>> times = new TreeMap<>();
    long started = System.nanoTime();
    while (System.nanoTime() - started < duration.toNanos()) {
      for (int count : KEY_COUNTS) {
        List<String> keys = IntStream.range(0, count).mapToObj(index -> "bench/" + index).toList();
        long before = System.nanoTime();
        client.runMany(keys, locks -> null);
        long nanos = System.nanoTime() - before;
        times.computeIfAbsent(count, absent -> new ArrayList<>()).add(nanos);
      }
    }
    return times;
  }

  private static void printMedian(int count, List<Long> nanos) {
    Collections.sort(nanos);
    System.out.printf(Locale.ROOT, "%d keys: %.2f ms%n", count, nanos.get(nanos.size() / 2) / 1e6);
  }
}
