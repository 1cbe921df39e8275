package io.ticketlock;

import java.io.File;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.regex.Pattern;

/**
 * The default endpoint, for a client that has none configured. Locks on a local server do not
 * exclude those on a team's shared server, so there is no default if this machine was set up for a
 * different server. The client does not use the files of {@code ticketlock join} by itself, because
 * that would send a developer's test run to production.
 */
final class Fallback {
  private static final Endpoint ENDPOINT = Endpoint.parse("http://127.0.0.1:8476");
  private static final String SAME_SERVER = "(http://)?(127\\.0\\.0\\.1|localhost):8476/?";
  private static final Pattern ASSIGNMENT =
      Pattern.compile("(?m)^[^#\\w\\n]*(?:export +)?TICKETLOCK_ENDPOINT=[\"']?([^\\s\"']+)");
  private static final int FILE_BYTES_MAX = 64 << 10;

  private Fallback() {}

  /** Throws if a file of {@code ticketlock join} names another server. */
  static Endpoint endpoint() {
    String problem = describeOtherServer();
    if (!problem.isEmpty()) {
      throw new IllegalArgumentException(
          "no endpoint is configured, but %s, or pass an endpoint (%s for a local server)"
              .formatted(problem, ENDPOINT));
    }
    return ENDPOINT;
  }

  private static String describeOtherServer() {
    for (String directory : joinDirectories()) {
      File file = new File(directory, "client.env");
      String text = read(file);
      if (text.contains("\0")) {
        return file + " may point to another server, but is " + CredentialFiles.NOT_UTF8;
      }
      if (namesOtherServer(text)) {
        return file + " points to another server; load that file into the environment";
      }
    }
    return "";
  }

  private static List<String> joinDirectories() {
    // The CLI uses $HOME, which Java's user.home property ignores.
    String home = System.getenv().getOrDefault("HOME", System.getProperty("user.home"));
    String account = System.getProperty("user.name");
    return List.of(
        home + "/.config/ticketlock", "/etc/ticketlock/users/" + account, "/etc/ticketlock");
  }

  private static boolean namesOtherServer(String text) {
    return ASSIGNMENT
        .matcher(text)
        .results()
        .anyMatch(assignment -> !assignment.group(1).matches(SAME_SERVER));
  }

  /** Returns an empty string if the file cannot be read. */
  private static String read(File file) {
    // Opening a named pipe would block.
    if (!file.isFile()) {
      return "";
    }
    try (InputStream stream = new FileInputStream(file)) {
      return new String(stream.readNBytes(FILE_BYTES_MAX), StandardCharsets.UTF_8);
    } catch (IOException unreadable) {
      return "";
    }
  }
}
