package io.ticketlock;

import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import io.ticketlock.v1.RenewItem;
import java.time.Duration;

/** Converts values to and from the messages of the API. */
final class Messages {
    static final Outcome SUCCESS = outcome(true, "");
    static final Outcome FAILURE = outcome(false, "");

    private Messages() {}

    static com.google.protobuf.Duration toProto(Duration duration) {
        return com.google.protobuf.Duration.newBuilder().setSeconds(duration.getSeconds()).setNanos(duration.getNano()).build();
    }

    static Duration fromProto(com.google.protobuf.Duration duration) {
        return Duration.ofSeconds(duration.getSeconds(), duration.getNanos());
    }

    static double seconds(com.google.protobuf.Duration duration) {
        return duration.getSeconds() + duration.getNanos() / 1e9;
    }

    static Outcome outcome(boolean success, String note) {
        OutcomeStatus status = success ? OutcomeStatus.OUTCOME_STATUS_SUCCESS : OutcomeStatus.OUTCOME_STATUS_FAILURE;
        return Outcome.newBuilder().setStatus(status).setNote(note).build();
    }

    /** Without {@code ttl}, the lease keeps its length. */
    static RenewItem renewItem(String key, long fencingToken, Duration ttl) {
        RenewItem.Builder item = RenewItem.newBuilder().setKey(key).setFencingToken(fencingToken);
        return (ttl == null ? item : item.setTtl(toProto(ttl))).build();
    }
}
