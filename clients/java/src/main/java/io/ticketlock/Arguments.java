package io.ticketlock;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.regex.Pattern;

/**
 * Validates the application's arguments. Each error names the offending option. Ranges that depend
 * on server limits are left to the server.
 */
final class Arguments {
  /**
   * Durations from this length up mean "no limit". Applications express that as {@code
   * ChronoUnit.FOREVER.getDuration()}, or as {@code Long.MAX_VALUE} of some unit.
   */
  private static final Duration ENDLESS = Duration.ofDays(100 * 365);

  /**
   * A job ID that a shell, a template engine or {@code strftime} should have expanded. Before a
   * hexadecimal digit, {@code %F} is percent-encoding.
   */
  private static final Pattern TEMPLATE =
      Pattern.compile("\\$\\(date|\\$\\{.*}|\\{\\{.*}}|%Y|%F(?![0-9A-Fa-f])|^\\{[A-Za-z_]\\w*}$");

  private static final int ONCE_BYTES_MAX = 128;
  private static final long SEQUENCE_MAX = (1L << 53) - 1;

  private Arguments() {}

  static <T> T required(String name, T value) {
    return Objects.requireNonNull(value, () -> name + ": expected a value, got null");
  }

  static com.google.protobuf.Duration duration(String name, Duration value) {
    return Messages.toProto(required(name, value));
  }

  /** Deduplicates the keys and sorts them in UTF-8 byte order, like all other clients. */
  static List<String> sortedKeys(Collection<String> keys) {
    Map<byte[], String> sorted = new TreeMap<>(Arrays::compareUnsigned);
    for (String key : required("keys", keys)) {
      sorted.put(required("key", key).getBytes(StandardCharsets.UTF_8), key);
    }
    if (sorted.isEmpty()) {
      throw new TicketlockException(
          "INVALID_KEY", "keys: the list is empty; pass at least one key");
    }
    return List.copyOf(sorted.values());
  }

  static String once(String id) {
    int bytes = required("once", id).getBytes(StandardCharsets.UTF_8).length;
    // An unpaired surrogate would be sent as "?", so different ids could become equal.
    boolean isText =
        StandardCharsets.UTF_8.newEncoder().canEncode(id)
            && id.chars().noneMatch(Character::isISOControl);
    if (bytes == 0 || bytes > ONCE_BYTES_MAX || !isText) {
      throw new IllegalArgumentException(
          "once: expected an ID (such as a date) of 1 to 128 bytes of UTF-8 without control"
              + " characters, got \""
              + id
              + "\"");
    }
    if (TEMPLATE.matcher(id).find()) {
      throw new IllegalArgumentException(
          "once: the ID \""
              + id
              + "\" is an unexpanded template, so the job would be skipped forever after its first"
              + " success; pass the actual value, such as LocalDate.now().toString()");
    }
    return id;
  }

  static long sequence(long number) {
    if (number < 0 || number > SEQUENCE_MAX) {
      throw new IllegalArgumentException(
          "sequence: expected a number from 0 to 2^53 - 1, got " + number);
    }
    return number;
  }

  static boolean isEndless(Duration value) {
    return value.compareTo(ENDLESS) >= 0;
  }
}
