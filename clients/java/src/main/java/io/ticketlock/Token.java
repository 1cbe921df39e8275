package io.ticketlock;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.regex.Pattern;

/** The token of a client. Errors never quote it. */
final class Token {
  /** What editors and shells add: byte order marks, spaces, quotes, and the name of the scheme. */
  private static final Pattern WRAPPING =
      Pattern.compile(
          "(?i)^[\\ufeff\\ufffd\\xef\\xbb\\xbf\\xfe\\xff\\s\"']*(bearer\\s[\\s\"']*)?|[\\s\"']+$");

  /** Null unless the application supplies the token with a function. */
  final TokenFunction function;

  private String file = "";
  private String value = "";

  Token(ClientOptions options, List<Endpoint> endpoints) {
    if (options.tokenFunction != null) {
      if (!options.isTokenFileInherited || !options.isTokenInherited && !options.token.isEmpty()) {
        throw new IllegalArgumentException(
            "tokenFunction cannot be combined with token or tokenFile; remove one of them");
      }
      function = new TokenFunction(options.tokenFunction, Clock.nanos(options.timeout));
      endpoints.forEach(this::checkEncryption);
      return;
    }
    function = null;
    value = clean(options.token, "token (TICKETLOCK_TOKEN)");
    file = value.isEmpty() ? options.tokenFile : "";
    try {
      value = read();
      endpoints.forEach(this::checkEncryption);
    } catch (IllegalArgumentException error) {
      if (!options.isTokenFileInherited || file.isEmpty()) {
        throw error;
      }
      Settings.LOG.log(System.Logger.Level.WARNING, ClientOptions.IGNORED + error.getMessage());
      file = "";
      value = "";
    }
  }

  /** True if calls carry a token. */
  boolean exists() {
    return function != null || !value.isEmpty();
  }

  /** Throws if the token must not be sent to this address. */
  void checkEncryption(Endpoint endpoint) {
    if (exists() && !endpoint.isEncrypted() && !endpoint.isLoopback()) {
      throw new IllegalArgumentException(
          "endpoint \"" + endpoint + "\": the access token would be sent unencrypted; use https");
    }
  }

  /** Returns the token, which is empty if there is none. */
  String current() {
    if (function != null) {
      return function.token();
    }
    try {
      value = read();
    } catch (IllegalArgumentException ignored) {
      // The file is being replaced.
    }
    return value;
  }

  private String read() {
    if (file.isEmpty()) {
      return value;
    }
    String setting = "tokenFile (TICKETLOCK_TOKEN_FILE)";
    String token =
        clean(new String(ClientOptions.read(file, setting), StandardCharsets.ISO_8859_1), setting);
    if (token.isEmpty()) {
      throw new IllegalArgumentException(
          setting + ": the file is empty; use the client.token that `ticketlock join` writes");
    }
    return token;
  }

  static String clean(String text, String setting) {
    // Tokens are ASCII, so UTF-16 only adds a byte order mark and zeros.
    String token = WRAPPING.matcher(text.replace("\0", "")).replaceAll("");
    if (!token.matches("[ -~]*")) {
      throw new IllegalArgumentException(
          setting
              + ": the access token contains line breaks or invalid characters; use the token that"
              + " `ticketlock join` saves");
    }
    return token;
  }
}
