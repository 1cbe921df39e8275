package io.ticketlock.shedlock;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Semaphore;

/**
 * Forwards TCP connections to a server on this machine, and can lose its responses or cut it off.
 */
final class Relay implements AutoCloseable {
  volatile boolean losesResponses;
  volatile boolean refuses;

  /** Gets a permit for each refused connection. */
  final Semaphore refusals = new Semaphore(0);

  private final ServerSocket listener = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
  private final Queue<Socket> sockets = new ConcurrentLinkedQueue<>();

  Relay(int serverPort) throws IOException {
    inBackground(() -> accept(serverPort));
  }

  String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  /** Closes the open connections. */
  void cut() throws IOException {
    for (Socket socket : sockets.toArray(new Socket[0])) {
      socket.close();
    }
  }

  @Override
  public void close() throws IOException {
    listener.close();
    cut();
  }

  private void accept(int serverPort) {
    try {
      while (true) {
        Socket client = listener.accept();
        if (refuses) {
          client.close();
          refusals.release();
        } else {
          Socket server = new Socket(listener.getInetAddress(), serverPort);
          sockets.add(client);
          inBackground(() -> forward(client, server, false));
          inBackground(() -> forward(server, client, true));
        }
      }
    } catch (IOException expected) {
      // The relay is closed.
    }
  }

  private void forward(Socket from, Socket to, boolean isResponse) {
    byte[] buffer = new byte[4096];
    try (from;
        to) {
      int count = from.getInputStream().read(buffer);
      while (count > 0) {
        if (!(isResponse && losesResponses)) {
          to.getOutputStream().write(buffer, 0, count);
        }
        count = from.getInputStream().read(buffer);
      }
    } catch (IOException expected) {
      // One side has closed the connection.
    }
  }

  private static void inBackground(Runnable work) {
    Thread thread = new Thread(work);
    thread.setDaemon(true);
    thread.start();
  }
}
