package io.ticketlock;

import java.lang.ref.WeakReference;
import java.util.ArrayDeque;
import java.util.Map;
import java.util.Queue;
import java.util.WeakHashMap;

/**
 * Remembers the lost locks on which their threads may still rely. A re-entry of such a lock must
 * fail, because a new token would let the thread write what it has read under the old one. Only the
 * loop may use this class.
 */
final class LostHolds {
  private static final int RECENT_MAX = 1_000;

  /**
   * Some programs let each lock expire, and never unlock it. So an entry only stays while it is
   * recent, or while the application has its {@link Lock}.
   */
  private final Map<Hold.Place, WeakReference<Hold>> byPlace = new WeakHashMap<>();

  private final Queue<Hold> recent = new ArrayDeque<>();

  void add(Hold hold) {
    if (find(hold.place) != null) {
      return;
    }
    byPlace.put(hold.place, new WeakReference<>(hold));
    recent.add(hold);
    if (recent.size() > RECENT_MAX) {
      recent.remove();
    }
  }

  /** Returns the lost lock that forbids a re-entry, or null. */
  Hold find(Hold.Place place) {
    WeakReference<Hold> entry = byPlace.isEmpty() ? null : byPlace.get(place);
    if (entry == null) {
      return null;
    }
    Hold hold = entry.get();
    if (hold != null && hold.isReliedOn()) {
      return hold;
    }
    byPlace.remove(place);
    return null;
  }

  /** Outside of a block, a new lock replaces the lost one, so that re-entries can join it. */
  void onGranted(Hold.Place place) {
    Hold hold = find(place);
    if (hold != null && !hold.hasOpenBlock()) {
      byPlace.remove(place);
    }
  }
}
