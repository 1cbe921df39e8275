package io.ticketlock;

import io.ticketlock.v1.Holder;
import java.util.Locale;
import java.util.StringJoiner;
import java.util.TreeMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Describes, for an error message, the holder that blocked a request. */
final class Holders {
  /** The characters with which another client's text could break or reorder a log line. */
  private static final Pattern CONTROLS =
      Pattern.compile(
          "[\\p{Cc}\\p{Zl}\\p{Zp}\\x{61c}\\x{200e}\\x{200f}\\x{202a}-\\x{202e}\\x{2066}-\\x{2069}]");

  private Holders() {}

  /** Returns a text such as "held by web-3/4711 for 2.100 s with fencing token 17 (pid=4711)". */
  static String describe(Holder holder) {
    String text = "held by " + (holder.getOwner().isEmpty() ? "another client" : holder.getOwner());
    if (holder.hasHeld()) {
      text += String.format(Locale.ROOT, " for %.3f s", Messages.nanos(holder.getHeld()) / 1e9);
    }
    if (holder.getFencingToken() != 0) {
      text += " with fencing token " + holder.getFencingToken();
    }

    var metadata = new TreeMap<>(holder.getMetadataMap());
    // A command line can contain secrets, and applications log their errors.
    metadata.remove("command");
    StringJoiner entries = new StringJoiner(", ", " (", ")").setEmptyValue("");
    metadata.forEach((name, value) -> entries.add(name + "=" + value));
    return CONTROLS.matcher(text + entries).replaceAll(control -> escape(control.group()));
  }

  /**
   * Returns the end of the message for a timeout whose current holder is unknown. {@code last} is
   * the last holder that the request waited for, or null.
   */
  static String describeLast(Holder last) {
    return last == null ? "" : "; while the request was queued, the lock was " + describe(last);
  }

  private static String escape(String control) {
    return Matcher.quoteReplacement("\\u%04x".formatted(control.codePointAt(0)));
  }
}
