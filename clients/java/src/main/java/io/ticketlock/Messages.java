package io.ticketlock;

import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import java.time.Duration;

/** Converts values to and from the messages of the API. */
final class Messages {
    private Messages() {}

    static com.google.protobuf.Duration toProto(Duration duration) {
        return com.google.protobuf.Duration.newBuilder().setSeconds(duration.getSeconds()).setNanos(duration.getNano()).build();
    }

    static Duration fromProto(com.google.protobuf.Duration duration) {
        return Duration.ofSeconds(duration.getSeconds(), duration.getNanos());
    }

    static Outcome outcome(boolean success, String note) {
        OutcomeStatus status = success ? OutcomeStatus.OUTCOME_STATUS_SUCCESS : OutcomeStatus.OUTCOME_STATUS_FAILURE;
        return Outcome.newBuilder().setStatus(status).setNote(note).build();
    }
}
