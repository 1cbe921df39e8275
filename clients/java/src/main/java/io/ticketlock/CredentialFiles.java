package io.ticketlock;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.regex.Pattern;

/** Reads token and PEM files as UTF-8. Each error starts with the setting that names the file. */
final class CredentialFiles {
  static final String NOT_UTF8 = "not UTF-8; save the file as UTF-8";

  /** A line in which other text, such as {@code #}, precedes the marker that starts a PEM block. */
  private static final Pattern COMMENTED_MARKER =
      Pattern.compile("(?m)^(?![\\h\"']*-----(BEGIN|END) ).*-BEGIN .*");

  private CredentialFiles() {}

  static String readText(String file, String setting) {
    String text = read(file, setting);
    // UTF-16 without a byte order mark decodes as UTF-8, but with a NUL for each ASCII character.
    if (text.contains("\0") || text.contains("\ufffd")) {
      throw new IllegalArgumentException(setting + ": " + file + ": " + NOT_UTF8);
    }
    return text;
  }

  /**
   * Returns the text without the start markers of commented-out blocks, so that no parser finds
   * those blocks. Comments may be in another encoding, such as Latin-1.
   */
  static String readPem(String file, String setting) {
    String text = read(file, setting);
    if (text.contains("\0")) {
      throw new IllegalArgumentException(
          setting + ": " + file + ": " + NOT_UTF8 + ", in PEM format");
    }
    // gRPC's parser rejects spaces around the lines of a block.
    return COMMENTED_MARKER.matcher(text).replaceAll("").replaceAll("(?m)^\\h+|\\h+$", "");
  }

  /** The error omits the path, because users sometimes pass the secret itself instead. */
  private static String read(String file, String setting) {
    try (InputStream input = new FileInputStream(file)) {
      // Concatenated files can have a byte order mark each.
      return new String(input.readAllBytes(), StandardCharsets.UTF_8).replace("\ufeff", "");
    } catch (IOException error) {
      throw new IllegalArgumentException(
          setting + ": the file is missing or cannot be read; check its path and permissions");
    }
  }
}
