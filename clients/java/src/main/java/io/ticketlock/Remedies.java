package io.ticketlock;

import io.grpc.netty.shaded.io.netty.handler.codec.http2.Http2Exception;
import io.grpc.netty.shaded.io.netty.handler.ssl.NotSslRecordException;
import java.io.IOException;
import java.security.cert.CertPathBuilderException;
import java.security.cert.CertPathValidatorException;
import java.security.cert.CertPathValidatorException.BasicReason;
import java.security.cert.CertificateException;
import java.security.cert.CertificateExpiredException;
import java.security.cert.CertificateNotYetValidException;
import java.security.cert.PKIXReason;

/** Adds troubleshooting hints to the errors for common TLS and access token misconfigurations. */
final class Remedies {
  private static final String USE_HTTPS = "if the server uses TLS, use an https:// endpoint";
  private static final String USE_HTTP = "if the server does not use TLS, use an http:// endpoint";
  private static final String SEE_SERVER_LOG =
      "if the server uses mutual TLS, search its log for \"client certificate rejected\"";
  private static final String JOIN_OR_INVITATION =
      "run `ticketlock join` and load the resulting client.env; if you use TICKETLOCK_INVITATION,"
          + " check that it is current and lists this endpoint";

  /** The server indicates a missing access token only through this message suffix. */
  private static final String ANONYMOUS = "clients without a token are anonymous";

  private Remedies() {}

  /** Appends a hint to the server's message if the access token was rejected or missing. */
  static String withTokenRemedy(String reason, String message) {
    // The server's message about a JWT already says what to check.
    if (reason.equals("UNAUTHENTICATED") && !message.startsWith("the JWT")) {
      return message
          + "; check the access token, or get a new one with `ticketlock invite` and `ticketlock"
          + " join`";
    }
    if (reason.equals("PERMISSION_DENIED") && message.endsWith(ANONYMOUS)) {
      return message
          + "; set TICKETLOCK_TOKEN_FILE to an access token file, or "
          + JOIN_OR_INVITATION;
    }
    return message;
  }

  /** Adds a hint to a connection error when the peer was reachable but never spoke HTTP/2. */
  static TicketlockException explainHandshake(TicketlockException error, Endpoint endpoint) {
    for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
      // Drop the next two kinds of cause from the error: their messages are only byte dumps.
      if (cause instanceof NotSslRecordException) {
        return new UnavailableException(error.reason(), "the response is not TLS; " + USE_HTTP);
      }
      if (cause instanceof Http2Exception && !endpoint.isEncrypted()) {
        return new UnavailableException(
            error.reason(), "the response is not HTTP/2; check the port; " + USE_HTTPS);
      }
      String remedy = forCertificate(cause);
      if (remedy != null) {
        return error.withRemedy(remedy);
      }
    }
    if (!endpoint.isEncrypted()) {
      return error.withRemedy(USE_HTTPS);
    }
    return isEndedByPeer(error) ? error.withRemedy(SEE_SERVER_LOG) : error;
  }

  /**
   * True after a TLS alert or a connection reset, but not if this client rejected the server's
   * certificate.
   */
  private static boolean isEndedByPeer(TicketlockException error) {
    boolean hasIoError = false;
    for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
      if (cause instanceof CertificateException) {
        return false;
      }
      hasIoError |= cause instanceof IOException;
    }
    return hasIoError;
  }

  /** Returns the hint for a certificate error, or null if there is none for this cause. */
  private static String forCertificate(Throwable cause) {
    if (cause instanceof CertificateNotYetValidException) {
      return "check the clocks of this host and the server";
    }
    if (cause instanceof CertificateExpiredException) {
      return "run `ticketlock init --renew` on the server, or check this host's clock";
    }
    if (isUnknownCa(cause)) {
      return "set ca (TICKETLOCK_CA) to the server's CA certificate, add that certificate to your"
          + " TLS configuration, or "
          + JOIN_OR_INVITATION;
    }
    return null;
  }

  private static boolean isUnknownCa(Throwable cause) {
    // Java only reaches path validation if a trusted CA has the same name as the issuer.
    if (cause instanceof CertPathValidatorException refusal) {
      return refusal.getReason() == PKIXReason.NO_TRUST_ANCHOR
          || refusal.getReason() == BasicReason.INVALID_SIGNATURE;
    }
    return cause instanceof CertPathBuilderException;
  }
}
