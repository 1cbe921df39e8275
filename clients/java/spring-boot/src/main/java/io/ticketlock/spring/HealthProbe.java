package io.ticketlock.spring;

import io.ticketlock.Client;
import io.ticketlock.TicketlockException;
import java.time.Duration;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.health.contributor.Status;

/**
 * Reads a key in the background and reports the last result, because a request blocks for the
 * client's whole timeout during an outage.
 */
final class HealthProbe implements HealthIndicator {
  private static final Duration INTERVAL = Duration.ofSeconds(5);

  /** Each denial counts toward the server's alert for rejected requests. */
  private static final Duration DENIED_INTERVAL = Duration.ofMinutes(1);

  /** A read that takes longer counts as an outage, although the client keeps retrying it. */
  private static final Duration ANSWER_TIME_MAX = Duration.ofSeconds(3);

  private final Client client;
  private final String key;
  private final Status failureStatus;
  private final Thread thread = Thread.ofVirtual().name("ticketlock-health").unstarted(this::run);

  /** Why the last read failed, or null if it succeeded. */
  private volatile String problem = "no server has responded yet";

  /** The {@link System#nanoTime} at which the pending read began, or null between reads. */
  private volatile Long pendingSince;

  HealthProbe(Client client, String key, boolean failsOnOutage) {
    this.client = client;
    this.key = key;
    failureStatus = failsOnOutage ? Status.DOWN : Status.UNKNOWN;
  }

  void start() {
    thread.start();
  }

  void stop() {
    thread.interrupt();
  }

  @Override
  public Health health() {
    String error = problem;
    if (error == null && isOverdue()) {
      error = "no server has responded within " + ANSWER_TIME_MAX.toSeconds() + " s";
    }
    return error == null
        ? Health.up().build()
        : Health.status(failureStatus).withDetail("error", error).build();
  }

  private boolean isOverdue() {
    Long since = pendingSince;
    return since != null && System.nanoTime() - since > ANSWER_TIME_MAX.toNanos();
  }

  private void run() {
    try {
      while (true) {
        Thread.sleep(read());
      }
    } catch (InterruptedException | IllegalStateException stopped) {
      problem = "the client is closed";
    }
  }

  /** Returns the time until the next read. */
  private Duration read() {
    pendingSince = System.nanoTime();
    try {
      client.get(key);
      problem = null;
    } catch (TicketlockException error) {
      if (error.reason().equals("PERMISSION_DENIED")) {
        problem = error.getMessage() + "; set ticketlock.health.key to a key that you may inspect";
        return DENIED_INTERVAL;
      }
      problem = error.getMessage();
    } finally {
      pendingSince = null;
    }
    return INTERVAL;
  }
}
