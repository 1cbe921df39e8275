package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertIterableEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Metadata;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Goal: further headers are tidied or refused, and their values stay secret. */
class HeadersTest {
  @Test
  void theLastValueIsSentWithoutSpaces() {
    ClientOptions options = new ClientOptions().header("X-A", "first").header("x-a", " a b ");
    Metadata sent = new Headers(options.headers, false).with("");
    Metadata.Key<String> key = Metadata.Key.of("x-a", Metadata.ASCII_STRING_MARSHALLER);
    assertIterableEquals(List.of("a b"), sent.getAll(key));
  }

  @Test
  void aUserAgentFollowsThatOfTheClient() {
    ClientOptions options = new ClientOptions().header("User-Agent", " shop/2 ");
    assertEquals(Settings.USER_AGENT + " shop/2", new Headers(options.headers, false).userAgent);
  }

  @Test
  void reservedNamesAreRefused() {
    for (String name : List.of("x-bin", "http2-settings", "content-length", ":authority")) {
      String message = refusal(name, "1");
      assertTrue(message.contains(name), message);
    }
  }

  @Test
  void aWholeLineAsTheNameIsCutAtItsColon() {
    String line = "Authorization: Bearer secret";
    ClientOptions options = new ClientOptions();
    Exception missing = assertThrows(NullPointerException.class, () -> options.header(line, null));
    for (String message : List.of(refusal(line, ""), missing.getMessage())) {
      assertTrue(message.contains("authorization"), message);
      assertFalse(message.contains("secret"), message);
    }
  }

  private static String refusal(String name, String value) {
    return assertThrows(
            IllegalArgumentException.class,
            () -> new Headers(new ClientOptions().header(name, value).headers, false))
        .getMessage();
  }
}
