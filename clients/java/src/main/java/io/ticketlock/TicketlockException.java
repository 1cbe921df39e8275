package io.ticketlock;

import io.grpc.Metadata;
import io.grpc.Status;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.EnumSet;
import java.util.Map;
import java.util.Optional;
import java.util.Set;

/** A failed request. */
public class TicketlockException extends RuntimeException {
    private static final Metadata.Key<String> REASON =
            Metadata.Key.of("ticketlock-reason", Metadata.ASCII_STRING_MARSHALLER);
    private static final Metadata.Key<byte[]> DETAILS =
            Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
    private static final Set<Status.Code> TRANSIENT =
            EnumSet.of(Status.Code.UNAVAILABLE, Status.Code.DEADLINE_EXCEEDED, Status.Code.INTERNAL);

    private final String reason;
    private ErrorDetails details = ErrorDetails.NONE;

    TicketlockException(String reason, String message) {
        super(reason + ": " + message);
        this.reason = reason;
    }

    /** The name of the error for programs, such as {@code WAIT_TIMEOUT}. docs/errors.md of the server lists them. */
    public String reason() {
        return reason;
    }

    /** Additional values, such as {@code partition} and {@code endpoints} for {@code WRONG_PARTITION}. */
    public Map<String, String> metadata() {
        return details.metadata();
    }

    /** The pause before a retry, if the server requests one. */
    public Optional<Duration> retryAfter() {
        return Optional.ofNullable(details.retryAfter());
    }

    /** Returns the requested pause if the server has refused a request for the moment. */
    static Optional<Duration> backOffDelay(Throwable error) {
        boolean isRefused = Status.fromThrowable(error).getCode() == Status.Code.RESOURCE_EXHAUSTED && !isTransient(error);
        return isRefused ? fromGrpc(error).retryAfter() : Optional.empty();
    }

    /** Returns true if the same request can succeed later, or at another server. */
    static boolean isTransient(Throwable error) {
        Metadata trailers = Status.trailersFromThrowable(error);
        // An error without a reason comes from a proxy or the network, whatever its code.
        boolean isFromProxy = trailers == null || !hasReason(trailers);
        return isFromProxy || TRANSIENT.contains(Status.fromThrowable(error).getCode());
    }

    /** Servers of version 0.1 only have the reason in the details. */
    private static boolean hasReason(Metadata trailers) {
        byte[] details = trailers.get(DETAILS);
        return trailers.containsKey(REASON) || details != null && new String(details, StandardCharsets.ISO_8859_1).contains("ticketlock");
    }

    /** Converts the error of a call. The server adds the reason to its trailers. */
    static TicketlockException fromGrpc(Throwable error) {
        Status status = Status.fromThrowable(error);
        Metadata trailers = Status.trailersFromThrowable(error);
        String sent = trailers == null ? null : trailers.get(REASON);
        String reason = sent == null ? status.getCode().name() : sent;
        // For a failed connection, only the cause contains the address and the problem.
        Throwable cause = status.getCause();
        String text = cause == null || cause.getMessage() == null ? status.getDescription() : cause.getMessage();
        TicketlockException result =
                isTransient(error) ? new UnavailableException(reason, text) : new TicketlockException(reason, text);
        result.details = ErrorDetails.parse(trailers == null ? null : trailers.get(DETAILS));
        result.initCause(error);
        return result;
    }
}
