package io.ticketlock;

import java.util.List;
import java.util.regex.Pattern;

/** A client's access token, from a string, a file or a function. Errors never quote the token. */
final class Token {
  /**
   * Matches what editors and shells add around a token: byte order marks, whitespace, quotes and a
   * {@code Bearer} prefix.
   */
  private static final Pattern WRAPPING =
      Pattern.compile("(?i)^[\\ufeff\\s\"']*(bearer\\s[\\s\"']*)?|[\\s\"']+$");

  private static final String FILE_SETTING = "tokenFile (TICKETLOCK_TOKEN_FILE)";

  /** Null unless the application supplies the token with a function. */
  final TokenFunction function;

  /** Null unless the token comes from a file. */
  private Reloader<String> file;

  private String value = "";

  Token(ClientOptions options, String invitedToken, List<Endpoint> endpoints, Log log) {
    if (options.tokenFunction != null) {
      if (!options.isTokenFileInherited || !options.isTokenInherited && !options.token.isEmpty()) {
        throw new IllegalArgumentException(
            "tokenFunction cannot be combined with token or tokenFile; remove one of them");
      }
      function = new TokenFunction(options.tokenFunction, Clock.nanos(options.timeout), log);
      endpoints.forEach(this::checkEncryption);
      return;
    }
    function = null;
    value = clean(options.token, "token (TICKETLOCK_TOKEN)");
    if (value.isEmpty() && !options.tokenFile.isEmpty()) {
      String path = options.tokenFile;
      file = new Reloader<>(FILE_SETTING, () -> read(path), log);
      file.reload();
      value = file.contents();
    }
    boolean hasOwnHeader = options.headers.containsKey("authorization");
    if (value.isEmpty() && options.isTokenInherited && !hasOwnHeader) {
      value = invitedToken;
    }
    endpoints.forEach(this::checkEncryption);
  }

  /** True if calls carry an access token. */
  boolean exists() {
    return function != null || !value.isEmpty();
  }

  /** Throws if the token would be sent unencrypted to a non-loopback endpoint. */
  void checkEncryption(Endpoint endpoint) {
    if (exists() && !endpoint.isEncrypted() && !endpoint.isLoopback()) {
      throw new IllegalArgumentException(
          "endpoint \"" + endpoint + "\": the access token would be sent unencrypted; use https");
    }
  }

  /** Rereads the token file, if there is one. */
  void reload() {
    if (file != null) {
      file.reload();
    }
  }

  /** Returns the latest known token, or an empty string if there is none. */
  String current() {
    if (function != null) {
      return function.token();
    }
    try {
      value = file == null ? value : file.contents();
    } catch (IllegalArgumentException ignored) {
      // The file may be in the middle of a rotation, so keep the previous token.
    }
    return value;
  }

  /** True if the function or the file may have a newer token than {@link #current}. */
  boolean isBehind() {
    return function != null ? function.hasFailed() : file != null && file.isBehind();
  }

  /** Describes why the client has used a token that may be stale. */
  String problem() {
    return function != null ? function.problem() : FILE_SETTING + ": could not be reread in time";
  }

  private static String read(String path) {
    String token = clean(CredentialFiles.readText(path, FILE_SETTING), FILE_SETTING);
    if (token.isEmpty()) {
      throw new IllegalArgumentException(
          FILE_SETTING + ": the file is empty; use the client.token that `ticketlock join` writes");
    }
    return token;
  }

  static String clean(String text, String setting) {
    String token = WRAPPING.matcher(text).replaceAll("");
    if (!token.matches("[ -~]*")) {
      throw new IllegalArgumentException(
          setting
              + ": the access token contains line breaks or invalid characters; use the token that"
              + " `ticketlock join` saves");
    }
    return token;
  }
}
