package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertNotEquals;

import java.lang.reflect.Field;
import org.junit.jupiter.api.Test;

/** Goal: copies of a memory snapshot do not share request IDs. */
class RequestIdsTest {
  @Test
  void copiesWithTheSameRandomBytesHandOutDifferentIds() throws Exception {
    RequestIds original = new RequestIds();
    RequestIds copy = new RequestIds();
    original.next();
    copy.next();

    Field buffer = RequestIds.class.getDeclaredField("buffer");
    buffer.setAccessible(true);
    byte[] bytes = (byte[]) buffer.get(original);
    System.arraycopy(bytes, 0, buffer.get(copy), 0, bytes.length);
    assertNotEquals(original.next(), copy.next());
  }
}
