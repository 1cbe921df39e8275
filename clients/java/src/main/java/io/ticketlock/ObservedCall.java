package io.ticketlock;

import io.ticketlock.Observation.Kind;
import io.ticketlock.v1.LockRequest;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Reports the wait of one call to the {@link Observer}. {@link ObservedHold} reports the end of its
 * locks. Confined to the caller's thread, and only created if the client has an observer.
 */
final class ObservedCall {
  /** The server's default limit for the names and values of a request's metadata. */
  private static final int METADATA_BYTES_MAX = 1024;

  final long started = Clock.now();

  private final Observer observer;

  /**
   * The keys in locking order, without re-entries. Each has the request's metadata including the
   * observer's, or an empty map if the observer has added nothing that can be sent.
   */
  private final Map<String, Map<String, String>> metadata = new LinkedHashMap<>();

  private long waitedNanos;
  private boolean isGranted;

  /** Reports {@code WAITING} for each key that has to be requested from a server. */
  ObservedCall(Sessions sessions, List<String> keys, LockOptions options) {
    observer = sessions.observer;
    for (String key : keys) {
      if (!options.isReentrant || !sessions.askIfReentry(key)) {
        Observation waiting = new Observation(Kind.WAITING, key);
        observer.report(waiting);
        metadata.put(key, merge(options.terms.getMetadataMap(), waiting.metadata()));
      }
    }
  }

  /** Adds the observer's metadata to a claim whose request has not been made yet. */
  void addMetadata(Claim claim) {
    Map<String, String> merged = metadata.getOrDefault(claim.key(), Map.of());
    if (!merged.isEmpty()) {
      LockRequest.Builder terms = claim.options.terms.toBuilder();
      claim.observedTerms = terms.putAllMetadata(merged).build();
    }
  }

  /** Stops the clock for {@link Observation#waited}. Call it before reporting the result. */
  void endWait() {
    waitedNanos = Clock.now() - started;
  }

  /** Reports that the call holds all its keys. Each claim has its lock. */
  void reportGrants(List<Claim> claims) {
    isGranted = true;
    // Order: watch all holds first, so that a slow observer does not postpone the time of a loss.
    for (Claim claim : claims) {
      if (metadata.containsKey(claim.key())) {
        claim.observeHold(new ObservedHold(observer, started + waitedNanos, waitedNanos));
      } else {
        claim.observeReentry();
      }
    }

    for (Claim claim : claims) {
      if (metadata.containsKey(claim.key())) {
        Observation grant = new Observation(Kind.GRANTED, claim.key());
        grant.fencingToken = claim.fencingToken();
        grant.waitedNanos = waitedNanos;
        grant.blocker = claim.blocker;
        observer.report(grant);
      }
    }
  }

  /**
   * Reports that the call has failed, unless the grants have been reported. {@code failed} is the
   * claim that the caller was waiting for, or null.
   */
  void reportRefusal(Throwable error, Claim failed) {
    if (isGranted) {
      return;
    }
    for (String key : metadata.keySet()) {
      Observation refusal = new Observation(Kind.REFUSED, key);
      refusal.waitedNanos = waitedNanos;
      refusal.result = reasonFor(error);
      if (failed != null && failed.key().equals(key)) {
        refusal.blocker =
            error instanceof NotAcquiredException known
                ? known.holder().orElse(failed.blocker)
                : failed.blocker;
      }
      observer.report(refusal);
    }
  }

  private static String reasonFor(Throwable error) {
    if (error instanceof TicketlockException known) {
      return known.reason();
    }
    if (error instanceof InterruptedException) {
      return "CANCELLED";
    }
    return Sessions.isClosedError(error) ? "CLOSED" : "INTERNAL";
  }

  private static Map<String, String> merge(Map<String, String> own, Map<String, String> added) {
    if (added.isEmpty()) {
      return Map.of();
    }
    Map<String, String> merged = new HashMap<>(added);
    merged.putAll(own);

    long bytes = 0;
    for (Map.Entry<?, ?> entry : merged.entrySet()) {
      // Besides null, an observer in a dynamic language can add objects of any class.
      if (!(entry.getKey() instanceof String name && entry.getValue() instanceof String value)) {
        return Map.of();
      }
      bytes += name.getBytes(StandardCharsets.UTF_8).length;
      bytes += value.getBytes(StandardCharsets.UTF_8).length;
    }
    return bytes <= METADATA_BYTES_MAX ? merged : Map.of();
  }
}
