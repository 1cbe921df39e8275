package io.ticketlock;

import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.UnknownFieldSet;
import java.io.Serializable;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * The values that the server has sent with an error. Not all distributions of gRPC contain the messages of google.rpc,
 * so this reads their fields by number.
 *
 * @param retryAfter null if the server does not request a pause
 */
record ErrorDetails(Map<String, String> metadata, Duration retryAfter) implements Serializable {
    static final ErrorDetails NONE = new ErrorDetails(Map.of(), null);

    /** Reads a {@code google.rpc.Status}, which may be null. */
    static ErrorDetails parse(byte[] status) {
        Map<String, String> metadata = new HashMap<>();
        Duration retryAfter = null;
        try {
            for (ByteString bytes : fields(status == null ? ByteString.EMPTY : ByteString.copyFrom(status), 3)) {
                Any detail = Any.parseFrom(bytes);
                if (detail.getTypeUrl().endsWith("/google.rpc.ErrorInfo")) {
                    for (ByteString entry : fields(detail.getValue(), 3)) {
                        metadata.put(field(entry, 1).toStringUtf8(), field(entry, 2).toStringUtf8());
                    }
                } else if (detail.getTypeUrl().endsWith("/google.rpc.RetryInfo")) {
                    retryAfter = Messages.fromProto(com.google.protobuf.Duration.parseFrom(field(detail.getValue(), 1)));
                }
            }
        } catch (InvalidProtocolBufferException malformed) {
            // The code and the reason still describe the error.
            return NONE;
        }
        return new ErrorDetails(Map.copyOf(metadata), retryAfter);
    }

    private static ByteString field(ByteString message, int number) throws InvalidProtocolBufferException {
        return ByteString.copyFrom(fields(message, number));
    }

    private static List<ByteString> fields(ByteString message, int number) throws InvalidProtocolBufferException {
        return UnknownFieldSet.parseFrom(message).getField(number).getLengthDelimitedList();
    }
}
