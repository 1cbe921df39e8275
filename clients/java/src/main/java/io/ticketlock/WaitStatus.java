package io.ticketlock;

import io.ticketlock.v1.Queued;
import io.ticketlock.v1.WaitDetails;
import java.time.Instant;
import java.util.Optional;

/** Describes a request that waits in the queue, for {@link LockOptions#onWait}. */
public final class WaitStatus {
  /**
   * An operator has stopped all grants for the key. {@code until} is a time of the server's clock.
   */
  public record Freeze(String by, String reason, Instant until) {}

  /**
   * An operator has moved a request of {@code owner} to the front of the queue, and past all
   * freezes. The owner is empty if this client may not inspect the key. {@code isOwn} is true if
   * the promoted request is the one that gets this status.
   */
  public record Promotion(String by, String reason, String owner, boolean isOwn) {}

  private final Queued queued;
  private final WaitDetails details;

  WaitStatus(Queued queued, WaitDetails details) {
    this.queued = queued;
    this.details = details;
  }

  /** The number of requests before this one. */
  public long ahead() {
    return queued.getPosition();
  }

  /** Present while a freeze keeps the request waiting. */
  public Optional<Freeze> freeze() {
    var freeze = details.getFreeze();
    Instant until =
        Instant.ofEpochSecond(freeze.getUntil().getSeconds(), freeze.getUntil().getNanos());
    return details.hasFreeze()
        ? Optional.of(new Freeze(freeze.getBy(), freeze.getReason(), until))
        : Optional.empty();
  }

  /** The latest promotion in the queue since the request has joined it. */
  public Optional<Promotion> promotion() {
    var promotion = details.getPromotion();
    boolean isOwn = promotion.getTicket() == queued.getTicket();
    return details.hasPromotion()
        ? Optional.of(
            new Promotion(promotion.getBy(), promotion.getReason(), promotion.getOwner(), isOwn))
        : Optional.empty();
  }

  @Override
  public String toString() {
    return "WaitStatus[ahead="
        + ahead()
        + ", freeze="
        + freeze().orElse(null)
        + ", promotion="
        + promotion().orElse(null)
        + "]";
  }
}
