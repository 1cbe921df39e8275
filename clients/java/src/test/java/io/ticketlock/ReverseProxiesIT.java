package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;

/**
 * Goal: calls finish behind a proxy that limits streams or ends connections, and errors say what
 * the proxy has sent. clients/java/tests/test_client_java.py puts nginx into the path.
 */
class ReverseProxiesIT extends WithServers {
  // The types of frames, and an error code, of HTTP/2.
  private static final int HEADERS = 1;
  private static final int RST_STREAM = 3;
  private static final int SETTINGS = 4;
  private static final int GOAWAY = 7;
  private static final int INADEQUATE_SECURITY = 12;

  private static final String NGINX =
      """
      daemon off; master_process off; pid nginx.pid; events {}
      http {
        access_log off; client_max_body_size 0;
        client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
        uwsgi_temp_path .; scgi_temp_path .;
        server { listen %s http2; %s; location / { grpc_pass %s; } }
      }
      """;

  @Test
  void callsFinishWithOneStream() throws Exception {
    checkCalls("http2_max_concurrent_streams 1");
  }

  @Test
  void callsFinishWithTenStreams() throws Exception {
    checkCalls("http2_max_concurrent_streams 10");
  }

  @Test
  void callsFinishIfEachConnectionEndsAfterOne() throws Exception {
    checkCalls("keepalive_requests 1");
  }

  @Test
  void callsFinishIfConnectionsEndAfterFifty() throws Exception {
    checkCalls("keepalive_requests 50");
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

  private void checkCalls(String directive) throws Exception {
    Client client = connect(startNginx(directive));
    // This call waits until nginx listens.
    client.get("leader");
    Lock leader = client.lock("leader");
    List<Long> tokens = new ArrayList<>();
    for (int index = 0; index < 100; index++) {
      tokens.add(client.lock("k" + index, new LockOptions().ttl(Duration.ofHours(1))).detach());
    }
    List<Future<Boolean>> results = new ArrayList<>();
    for (int index = 0; index < tokens.size(); index++) {
      String key = "k" + index;
      long token = tokens.get(index);
      results.add(inThread(() -> client.unlockToken(key, token)));
    }
    for (Future<Boolean> result : results) {
      assertTrue(result.get());
    }
    assertTrue(leader.release());
  }

  /** Returns the address of a proxy for a new server. */
  private String startNginx(String directive) throws IOException {
    String server = serve("").address();
    // Nobody else uses this port on another loopback address.
    String address = server.replace("127.0.0.1", "127.0.0.2");
    Path file =
        Files.writeString(
            folder.resolve("nginx.conf"), NGINX.formatted(address, directive, server));
    ProcessBuilder command =
        new ProcessBuilder("nginx", "-e", "stderr", "-p", folder.toString(), "-c", file.toString());
    Process nginx = command.redirectError(ProcessBuilder.Redirect.INHERIT).start();
    closedLater(() -> nginx.destroyForcibly().waitFor());
    return address;
  }

  /** Returns the error of a call whose peer responds to every stream with this frame. */
  private String errorAfter(int type, byte[] payload) throws IOException {
    ServerSocket listener = closedLater(new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1")));
    inThread(
        () -> {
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
    ByteBuffer frame = ByteBuffer.allocate(9 + payload.length);
    frame.putInt(payload.length << 8 | type).put((byte) 0).putInt(stream).put(payload);
    socket.getOutputStream().write(frame.array());
  }
}
