package io.ticketlock;

import static io.ticketlock.FrameRelay.GOAWAY;
import static io.ticketlock.FrameRelay.HEADERS;
import static io.ticketlock.FrameRelay.RST_STREAM;
import static io.ticketlock.FrameRelay.SETTINGS;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.Test;

/**
 * Goal: a client recovers if a proxy interferes with its streams, or says with which frame the
 * proxy has ended a call.
 */
class ReverseProxiesIT extends WithServers {
  // An error code of HTTP/2.
  private static final int INADEQUATE_SECURITY = 12;

  @Test
  void callsOnASecondConnectionDoNotHideASilentSession() throws Exception {
    FrameRelay relay = closedLater(new FrameRelay(serve("").address()));
    relay.streamsMax = 1;
    Client client = connect(relay.address());
    Lock lock = client.lock("k", new LockOptions().ttl(Duration.ofHours(1)));
    FrameRelay.Link session = relay.holdResponses();
    while (!session.closed.isDone()) {
      client.get("k");
      LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(100));
    }
    assertTrue(lock.release());
  }

  @Test
  void aCallOutlastsAResetOfTheSession() throws Exception {
    FrameRelay relay = closedLater(new FrameRelay(serve("").address()));
    Client client = connect(relay.address());
    long token = client.lock("k").detach();
    FrameRelay.Link link = relay.holdFromUnlock();
    Future<Boolean> isReleased = inThread(() -> client.unlockToken("k", token));
    link.unlockHeld.get();
    link.resetSession();
    link.resume();
    assertTrue(isReleased.get());
    link.closed.get();
  }

  @Test
  void anErrorHasTheCodeOfAReset() throws Exception {
    byte[] code = ByteBuffer.allocate(4).putInt(INADEQUATE_SECURITY).array();
    String message = errorAfter(RST_STREAM, code);
    assertTrue(message.matches(".*RST_STREAM.*INADEQUATE_SECURITY.*"), message);
  }

  @Test
  void anErrorHasTheCodeAndTheTextOfGoaway() throws Exception {
    byte[] text = "weak cipher".getBytes(StandardCharsets.US_ASCII);
    ByteBuffer payload = ByteBuffer.allocate(8 + text.length);
    payload.putInt(0).putInt(INADEQUATE_SECURITY).put(text);
    String message = errorAfter(GOAWAY, payload.array());
    assertTrue(message.matches(".*GOAWAY.*INADEQUATE_SECURITY.*weak cipher.*"), message);
  }

  /** Returns the error of a call whose peer responds to every stream with this frame. */
  private String errorAfter(int type, byte[] payload) throws IOException {
    ServerSocket listener = closedLater(new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1")));
    inThread(() -> {
      while (true) {
        Socket socket = listener.accept();
        inThread(() -> respond(socket, type, payload));
      }
    });
    ClientOptions options = new ClientOptions().timeout(Duration.ZERO);
    Client client = connect("127.0.0.1:" + listener.getLocalPort(), options);
    return assertThrows(UnavailableException.class, () -> client.get("k")).getMessage();
  }

  /** Ends with an exception when the client closes the connection. */
  private static Void respond(Socket socket, int type, byte[] payload) throws IOException {
    try (socket) {
      DataInputStream input = new DataInputStream(socket.getInputStream());
      input.skipNBytes("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".length());
      writeFrame(socket, SETTINGS, 0, new byte[0]);
      while (true) {
        int lengthAndType = input.readInt();
        input.readByte(); // The flags.
        int stream = input.readInt();
        input.skipNBytes(lengthAndType >>> 8);
        if ((lengthAndType & 0xff) == HEADERS) {
          writeFrame(socket, type, type == GOAWAY ? 0 : stream, payload);
        }
      }
    }
  }

  private static void writeFrame(Socket socket, int type, int stream, byte[] payload)
      throws IOException {
    socket.getOutputStream().write(FrameRelay.frame(type, 0, stream, payload));
  }
}
