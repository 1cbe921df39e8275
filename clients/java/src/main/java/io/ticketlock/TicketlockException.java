package io.ticketlock;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import io.ticketlock.v1.Holder;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.SessionError;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.BiFunction;

/** The base class of Ticketlock errors. {@link #reason} tells why the request failed. */
public class TicketlockException extends RuntimeException {
  private static final long serialVersionUID = 434457325278094130L;

  private static final Metadata.Key<String> REASON =
      Metadata.Key.of("ticketlock-reason", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<byte[]> DETAILS =
      Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);

  /**
   * Keys in error messages are truncated to this length, because an invalid key can be arbitrarily
   * long.
   */
  private static final int KEY_LENGTH_MAX = 200;

  private final String reason;
  private final String text;
  private Map<String, String> metadata = Map.of();
  private Duration retryAfter;

  /** True if the server is overloaded or has temporarily reached one of its limits. */
  private boolean isExhausted;

  TicketlockException(String reason, String text) {
    super(reason + ": " + text);
    this.reason = reason;
    this.text = text;
  }

  /**
   * Returns a machine-readable error code, such as {@code WAIT_TIMEOUT}. docs/reference/errors.md
   * in the Ticketlock repository lists them.
   */
  public String reason() {
    return reason;
  }

  /**
   * Returns machine-readable details, which depend on the {@link #reason}. For example, a {@code
   * WRONG_PARTITION} error lists the servers that own the key under {@code endpoints}.
   */
  public Map<String, String> metadata() {
    return metadata;
  }

  /** Returns how long to wait before retrying, if the server specified a delay. */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(retryAfter);
  }

  /**
   * Returns a copy for one caller. Many calls can fail with the same error, but each needs its own
   * stack trace and suppressed exceptions.
   */
  TicketlockException copy() {
    if (this instanceof LockLostException) {
      return copyAs(LockLostException::new);
    }
    if (this instanceof AlreadyDoneException) {
      return copyAs(AlreadyDoneException::new);
    }
    if (this instanceof NotAcquiredException refusal) {
      Holder holder = refusal.holder().orElse(null);
      return copyAs((name, message) -> new NotAcquiredException(name, message, holder));
    }
    if (this instanceof UnavailableException) {
      return asUnavailable();
    }
    return copyAs(TicketlockException::new);
  }

  TicketlockException asUnavailable() {
    return copyAs(UnavailableException::new);
  }

  /**
   * Returns a copy. For a generic server error, whose message does not name the key, the key is
   * appended.
   */
  TicketlockException withKey(String key) {
    if (getClass() != TicketlockException.class) {
      return copy();
    }
    String suffix =
        " (for key \"" + key.substring(0, Math.min(key.length(), KEY_LENGTH_MAX)) + "\")";
    return copyAs((name, message) -> new TicketlockException(name, message + suffix));
  }

  /** Returns a copy of a connection error with a troubleshooting hint appended. */
  TicketlockException withRemedy(String remedy) {
    return copyAs((name, message) -> new UnavailableException(name, message + "; " + remedy));
  }

  /** True if retrying the same request later can succeed. */
  boolean isRetryable() {
    return isExhausted;
  }

  /** Returns the message without the reason. */
  String text() {
    return text;
  }

  private TicketlockException copyAs(BiFunction<String, String, TicketlockException> constructor) {
    TicketlockException copy = constructor.apply(reason, text);
    copy.metadata = metadata;
    copy.retryAfter = retryAfter;
    copy.isExhausted = isExhausted;
    copy.initCause(getCause());
    return copy;
  }

  static TicketlockException invalidTtl(RenewItem item) {
    Duration ttl = Messages.fromProto(item.getTtl());
    return new TicketlockException(
        "INVALID_TTL",
        "ttl: " + ttl + " is out of range; by default, the server allows 100 ms to 24 h");
  }

  static TicketlockException fromSession(SessionError error) {
    boolean isTransient =
        switch (Status.fromCodeValue(error.getCode()).getCode()) {
          case UNAVAILABLE, DEADLINE_EXCEEDED, INTERNAL -> true;
          default -> false;
        };
    String text = Remedies.withTokenRemedy(error.getReason(), error.getMessage());
    TicketlockException result =
        isTransient
            ? new UnavailableException(error.getReason(), text)
            : new TicketlockException(error.getReason(), text);
    result.metadata = Map.copyOf(error.getMetadataMap());
    result.isExhausted =
        error.getCode() == Status.Code.RESOURCE_EXHAUSTED.value()
            && !error.getReason().equals("MESSAGE_TOO_LARGE");
    result.retryAfter = error.hasRetryAfter() ? Messages.fromProto(error.getRetryAfter()) : null;
    return result;
  }

  /**
   * Converts a gRPC status. A status without a Ticketlock reason comes from a proxy or the network,
   * so it becomes an {@link UnavailableException} whatever its code.
   */
  static TicketlockException fromGrpc(Status status, Metadata trailers) {
    String text = describe(status);
    SessionError.Builder error =
        SessionError.newBuilder().setCode(status.getCode().value()).setMessage(text);
    readDetails(trailers.get(DETAILS), error);
    if (trailers.containsKey(REASON)) {
      error.setReason(trailers.get(REASON));
    }
    TicketlockException result =
        error.getReason().isEmpty()
            ? new UnavailableException(status.getCode().name(), text)
            : fromSession(error.build());
    result.initCause(status.asRuntimeException(trailers));
    return result;
  }

  /**
   * Builds the error message from the status's causes, if any. After a failed connection, only the
   * direct cause contains the address. After a failed handshake, only the root cause describes the
   * problem.
   */
  private static String describe(Status status) {
    Throwable cause = status.getCause();
    if (cause == null || cause.getMessage() == null) {
      return String.valueOf(status.getDescription());
    }
    Throwable last = cause;
    while (last.getCause() != null && last.getCause().getMessage() != null) {
      last = last.getCause();
    }
    return cause.getMessage().contains(last.getMessage())
        ? cause.getMessage()
        : cause.getMessage() + ": " + last.getMessage();
  }

  private static void readDetails(byte[] status, SessionError.Builder error) {
    try {
      for (Any detail :
          status == null
              ? List.<Any>of()
              : com.google.rpc.Status.parseFrom(status).getDetailsList()) {
        if (detail.getTypeUrl().endsWith("/google.rpc.ErrorInfo")) {
          ErrorInfo info = ErrorInfo.parseFrom(detail.getValue());
          if (info.getDomain().equals("ticketlock")) {
            error.setReason(info.getReason()).putAllMetadata(info.getMetadataMap());
          }
        } else if (detail.getTypeUrl().endsWith("/google.rpc.RetryInfo")) {
          error.setRetryAfter(RetryInfo.parseFrom(detail.getValue()).getRetryDelay());
        }
      }
    } catch (InvalidProtocolBufferException ignored) {
      // The code and the reason in the trailers still describe the error.
    }
  }
}
