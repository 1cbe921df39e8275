package io.ticketlock;

import com.google.protobuf.ByteString;
import java.nio.ByteBuffer;
import java.security.SecureRandom;
import java.time.Instant;
import java.time.temporal.ChronoUnit;

/**
 * Generates secret, random request IDs. Random bytes are read in bulk, because each read takes a
 * process-wide lock.
 */
final class RequestIds {
  private static final int ID_BYTES = 16;

  private final SecureRandom random = new SecureRandom();
  private final byte[] buffer = new byte[64 * ID_BYTES];
  private int used = buffer.length;

  /** Returns a new ID without using the buffer. Unlike {@link #next}, this is thread-safe. */
  static ByteString single() {
    byte[] bytes = new byte[ID_BYTES];
    new SecureRandom().nextBytes(bytes);
    return mixWithClocks(ByteBuffer.wrap(bytes));
  }

  ByteString next() {
    if (used == buffer.length) {
      random.nextBytes(buffer);
      used = 0;
    }
    used += ID_BYTES;
    return mixWithClocks(ByteBuffer.wrap(buffer, used - ID_BYTES, ID_BYTES));
  }

  /**
   * Copies of a memory snapshot, as in AWS Lambda SnapStart, start with the same random bytes. With
   * the same ID, they would share one lock and one fencing token.
   */
  private static ByteString mixWithClocks(ByteBuffer randomBytes) {
    long wallNanos = Instant.EPOCH.until(Instant.now(), ChronoUnit.NANOS);
    ByteBuffer id = ByteBuffer.allocate(ID_BYTES);
    id.putLong(randomBytes.getLong() ^ wallNanos);
    id.putLong(randomBytes.getLong() ^ System.nanoTime());
    return ByteString.copyFrom(id.flip());
  }
}
