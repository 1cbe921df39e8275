package io.ticketlock;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.ByteArrayInputStream;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The invitation in {@code TICKETLOCK_INVITATION}, which supplies the settings that neither an
 * option nor another variable sets. crates/input/src/invitation.rs defines the format. It is a
 * secret, so no error quotes it, and it is not a record, whose {@code toString} would.
 */
final class Invitation {
  private static final Invitation NONE = new Invitation(List.of(), "", List.of());
  private static final String VARIABLE = "TICKETLOCK_INVITATION";
  private static final String START = "tli1_";
  private static final Pattern PARTS = Pattern.compile("([^.]*)\\.(.{8})(.*)");
  private static final String DAMAGED =
      "the invitation is truncated or corrupt; copy the whole line again";

  final List<Endpoint> endpoints;
  final String token;

  /** If empty, the default CAs apply. */
  final List<Certificate> authorities;

  private Invitation(List<Endpoint> endpoints, String token, List<Certificate> authorities) {
    this.endpoints = endpoints;
    this.token = token;
    this.authorities = authorities;
  }

  /**
   * Returns an empty invitation unless the one in the environment lists all of the application's
   * own endpoints, so that no other server receives its token. A malformed invitation lists none,
   * and is an error only if it has to supply them.
   */
  static Invitation fromEnvironment(List<Endpoint> own) {
    String text = ClientOptions.variable(VARIABLE);
    // In an ASCII locale, the JVM decodes a byte order mark as replacement characters.
    if (text.matches("[\\ufeff\\ufffd]*")) {
      return NONE;
    }
    try {
      Invitation invitation = parse(text);
      return invitation.endpoints.containsAll(own) ? invitation : NONE;
    } catch (IllegalArgumentException error) {
      if (own.isEmpty()) {
        throw error;
      }
      return NONE;
    }
  }

  /** Finds the invitation in a text, which may be wrapped or quoted. */
  private static Invitation parse(String text) {
    String line = text.replaceAll("[^\\w.-]", "");
    int start = line.indexOf(START);
    if (start < 0 && line.matches("tli\\d+_.*")) {
      throw invalid("the invitation uses a newer format; upgrade this library");
    }
    if (start < 0) {
      throw invalid(
          "the invitation does not start with "
              + START
              + "; use the whole line printed by `ticketlock invite`");
    }

    Matcher parts = PARTS.matcher(line.substring(start + START.length()));
    if (!parts.matches() || !hash(parts.group(1)).startsWith(parts.group(2))) {
      throw invalid(DAMAGED);
    }
    if (parts.group(3).contains(START)) {
      throw invalid("found multiple invitations; use only one");
    }

    try {
      return decode(parts.group(1));
    } catch (CertificateException | RuntimeException error) {
      // Discard the cause, because Gson's errors can quote their input.
      throw invalid(DAMAGED);
    }
  }

  private static Invitation decode(String content) throws CertificateException {
    String json = new String(Base64.getUrlDecoder().decode(content), StandardCharsets.UTF_8);
    JsonObject fields = JsonParser.parseString(json).getAsJsonObject();

    List<Endpoint> endpoints = new ArrayList<>();
    for (JsonElement url : fields.getAsJsonArray("endpoints")) {
      endpoints.add(parseEndpoint(url.getAsString()));
    }
    String token = fields.get("token").getAsString();
    if (endpoints.isEmpty() || !token.matches("[!-~]+")) {
      throw invalid(DAMAGED);
    }

    List<Certificate> authorities = new ArrayList<>();
    CertificateFactory factory = CertificateFactory.getInstance("X.509");
    for (JsonElement authority : fields.getAsJsonArray("authorities")) {
      byte[] der = Base64.getDecoder().decode(authority.getAsString());
      authorities.add(factory.generateCertificate(new ByteArrayInputStream(der)));
    }
    return new Invitation(endpoints.stream().distinct().toList(), token, authorities);
  }

  /** Unlike an application's endpoint, one in an invitation may omit its port. */
  private static Endpoint parseEndpoint(String url) {
    if (!url.matches("https://[\\w.:\\[\\]-]+")) {
      throw invalid(DAMAGED);
    }
    return Endpoint.parse(url.matches(".*:\\d+") ? url : url + ":443");
  }

  private static String hash(String content) {
    try {
      MessageDigest sha256 = MessageDigest.getInstance("SHA-256");
      return HexFormat.of().formatHex(sha256.digest(content.getBytes(StandardCharsets.UTF_8)));
    } catch (NoSuchAlgorithmException error) {
      throw new IllegalStateException("every JVM must provide SHA-256", error);
    }
  }

  private static IllegalArgumentException invalid(String problem) {
    return new IllegalArgumentException(VARIABLE + ": " + problem);
  }
}
