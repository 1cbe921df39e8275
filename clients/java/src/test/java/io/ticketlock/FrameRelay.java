package io.ticketlock;

import io.ticketlock.v1.SessionEvent;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import java.io.ByteArrayOutputStream;
import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;

/** Forwards HTTP/2 to a server on this machine, and interferes with its frames like a proxy. */
final class FrameRelay implements AutoCloseable {
  // The types of frames, a setting and an error code of HTTP/2.
  static final int HEADERS = 1;
  static final int RST_STREAM = 3;
  static final int SETTINGS = 4;
  static final int GOAWAY = 7;
  private static final int DATA = 0;
  private static final short MAX_CONCURRENT_STREAMS = 3;
  private static final int INTERNAL_ERROR = 2;
  private static final int ENHANCE_YOUR_CALM = 11;

  /** The length of the text that a client sends before its first frame. */
  private static final int PREFACE_BYTES = 24;

  /** The limit of streams that new connections announce. */
  volatile int streamsMax = 100;

  private final ServerSocket listener = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
  private final List<Link> links = new CopyOnWriteArrayList<>();

  FrameRelay(String serverAddress) throws IOException {
    int port = URI.create("http://" + serverAddress).getPort();
    WithServers.inThread(() -> accept(port));
  }

  static byte[] frame(int type, int flags, int stream, byte[] payload) {
    ByteBuffer frame = ByteBuffer.allocate(9 + payload.length);
    frame.putInt(payload.length << 8 | type).put((byte) flags).putInt(stream).put(payload);
    return frame.array();
  }

  String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  /** Keeps back all further responses on the latest connection, and returns that connection. */
  Link holdResponses() {
    Link link = links.get(links.size() - 1);
    link.hold();
    return link;
  }

  /** Like {@link #holdResponses}, but only from the response to the next unlock or unary call. */
  Link holdFromUnlock() {
    Link link = links.get(links.size() - 1);
    link.awaitsUnlock = true;
    return link;
  }

  /** Returns the first message that the latest connection sends after reading a turn notice. */
  Future<SessionRequest> messageAfterTurnNotice() {
    Link link = links.get(links.size() - 1);
    link.awaitsTurnNotice = true;
    return link.messageAfterTurnNotice;
  }

  @Override
  public void close() throws IOException {
    listener.close();
    for (Link link : links) {
      link.client.close();
    }
  }

  /** Ends with an exception when the relay is closed. */
  private Void accept(int serverPort) throws IOException {
    while (true) {
      Socket client = listener.accept();
      Link link = new Link(client, new Socket(listener.getInetAddress(), serverPort));
      links.add(link);
      WithServers.inThread(link::forwardRequests);
      WithServers.inThread(() -> link.forwardResponses(streamsMax));
    }
  }

  /** One connection of a client. */
  static final class Link {
    /** Completed when the client has closed the connection. */
    final CompletableFuture<Void> closed = new CompletableFuture<>();

    /** Completed when the response that {@link #holdFromUnlock} waits for is held. */
    final CompletableFuture<Void> unlockHeld = new CompletableFuture<>();

    private final CompletableFuture<SessionRequest> messageAfterTurnNotice =
        new CompletableFuture<>();

    /** The number of the response with the awaited turn notice, or 0. */
    private volatile long turnNotice;

    private volatile boolean awaitsTurnNotice;
    private volatile boolean awaitsUnlock;
    private final Socket client;
    private final Socket server;

    /** Guards the following fields, and the writes to the client. */
    private final ReentrantLock mutex = new ReentrantLock();

    private final ByteArrayOutputStream held = new ByteArrayOutputStream();
    private boolean isHolding;

    /** The first stream with a response, or 0. */
    private int sessionStream;

    private Link(Socket client, Socket server) {
      this.client = client;
      this.server = server;
    }

    /** Passes on the responses that were held, and all further ones. */
    void resume() throws IOException {
      mutex.lock();
      try {
        isHolding = false;
        held.writeTo(client.getOutputStream());
        held.reset();
      } finally {
        mutex.unlock();
      }
    }

    /** The reset overtakes the responses that are held. */
    void resetSession() throws IOException {
      mutex.lock();
      try {
        byte[] code = ByteBuffer.allocate(4).putInt(INTERNAL_ERROR).array();
        client.getOutputStream().write(frame(RST_STREAM, 0, sessionStream, code));
      } finally {
        mutex.unlock();
      }
    }

    /** Sends the GOAWAY of a proxy that sheds load, which gRPC logs. */
    void sendCalmDown(String debugData) throws IOException {
      byte[] data = debugData.getBytes(StandardCharsets.US_ASCII);
      ByteBuffer payload = ByteBuffer.allocate(8 + data.length);
      payload.putInt(Integer.MAX_VALUE).putInt(ENHANCE_YOUR_CALM).put(data);
      mutex.lock();
      try {
        client.getOutputStream().write(frame(GOAWAY, 0, 0, payload.array()));
      } finally {
        mutex.unlock();
      }
    }

    private void hold() {
      mutex.lock();
      try {
        isHolding = true;
      } finally {
        mutex.unlock();
      }
    }

    /** Ends with an exception when the connection is closed. */
    private Void forwardRequests() throws IOException {
      try (client;
          server) {
        DataInputStream input = new DataInputStream(client.getInputStream());
        sendToServer(input.readNBytes(PREFACE_BYTES));
        while (true) {
          int lengthAndType = input.readInt();
          int type = lengthAndType & 0xff;
          int flags = input.readByte();
          int stream = input.readInt();
          byte[] payload = input.readNBytes(lengthAndType >>> 8);
          if (turnNotice != 0 && type == DATA) {
            findMessageAfterTurnNotice(payload);
          }
          sendToServer(frame(type, flags, stream, payload));
        }
      } finally {
        closed.complete(null);
      }
    }

    private void findMessageAfterTurnNotice(byte[] payload) throws IOException {
      for (byte[] message : messages(payload)) {
        SessionRequest request = SessionRequest.parseFrom(message);
        if (request.getSeen() >= turnNotice) {
          messageAfterTurnNotice.complete(request);
        }
      }
    }

    private void sendToServer(byte[] bytes) {
      try {
        server.getOutputStream().write(bytes);
      } catch (IOException expected) {
        // The server closes a connection whose pings are held, which the client must not notice.
      }
    }

    /** Ends with an exception when the connection is closed. */
    private Void forwardResponses(int streamsMax) throws IOException {
      DataInputStream input = new DataInputStream(server.getInputStream());
      while (true) {
        int lengthAndType = input.readInt();
        int type = lengthAndType & 0xff;
        int flags = input.readByte();
        int stream = input.readInt();
        byte[] payload = input.readNBytes(lengthAndType >>> 8);
        if (type == SETTINGS && flags == 0) {
          ByteBuffer settings = ByteBuffer.allocate(payload.length + 6);
          settings.put(payload).putShort(MAX_CONCURRENT_STREAMS).putInt(streamsMax);
          payload = settings.array();
        }
        if (awaitsTurnNotice && type == DATA) {
          findTurnNotice(payload);
        }
        respond(type, flags, stream, payload);
      }
    }

    private void respond(int type, int flags, int stream, byte[] payload) throws IOException {
      mutex.lock();
      try {
        if (sessionStream == 0 && type == HEADERS) {
          sessionStream = stream;
        }
        if (awaitsUnlock && type == DATA && (stream != sessionStream || hasUnlock(payload))) {
          awaitsUnlock = false;
          isHolding = true;
          unlockHeld.complete(null);
        }
        byte[] frame = frame(type, flags, stream, payload);
        if (isHolding) {
          held.write(frame);
        } else {
          client.getOutputStream().write(frame);
        }
      } finally {
        mutex.unlock();
      }
    }

    private void findTurnNotice(byte[] payload) throws IOException {
      for (byte[] message : messages(payload)) {
        SessionResponse response = SessionResponse.parseFrom(message);
        if (response.getTurnNotice()) {
          turnNotice = response.getNumber();
        }
      }
    }

    private static boolean hasUnlock(byte[] payload) throws IOException {
      for (byte[] message : messages(payload)) {
        List<SessionEvent> events = SessionResponse.parseFrom(message).getEventsList();
        if (events.stream().anyMatch(SessionEvent::hasUnlocked)) {
          return true;
        }
      }
      return false;
    }

    /** Splits a payload that consists of whole messages of a session. */
    private static List<byte[]> messages(byte[] payload) {
      List<byte[]> messages = new ArrayList<>();
      ByteBuffer buffer = ByteBuffer.wrap(payload);
      while (buffer.hasRemaining()) {
        buffer.get(); // The flag for compression.
        byte[] message = new byte[buffer.getInt()];
        buffer.get(message);
        messages.add(message);
      }
      return messages;
    }
  }
}
