package io.ticketlock;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.DatagramPacket;
import java.net.DatagramSocket;
import java.net.InetAddress;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Runs jobs beside threads that are blocked on sockets, as those of a web server are. Prints how
 * often the client read their stacks, and how many interrupted jobs it recorded as a success.
 */
final class BesideSocketsProgram {
  private static final AtomicInteger STACK_READS = new AtomicInteger();

  private static final class Receiver extends Thread {
    @Override
    public void run() {
      try (var socket = new DatagramSocket(0, InetAddress.getLoopbackAddress())) {
        socket.receive(new DatagramPacket(new byte[1], 1));
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }

    @Override
    public StackTraceElement[] getStackTrace() {
      STACK_READS.incrementAndGet();
      return super.getStackTrace();
    }

    boolean isReceiving() {
      StackTraceElement[] stack = super.getStackTrace();
      return stack.length > 0 && stack[0].getMethodName().equals("receive0");
    }
  }

  public static void main(String[] arguments) throws InterruptedException {
    for (int count = 0; count < 30; count++) {
      Receiver receiver = new Receiver();
      receiver.setDaemon(true);
      receiver.start();
      while (!receiver.isReceiving()) {
        Thread.sleep(1);
      }
    }

    int missed = 0;
    try (var client = new Client(arguments[0])) {
      for (int job = 0; job < 100; job++) {
        try {
          client.run("job", new LockOptions().once("id" + job), lock -> swallowInterrupt());
          missed++;
        } catch (WorkInterruptedException expected) {
          Thread.interrupted();
        }
      }
    }
    System.out.println("stack reads: " + STACK_READS + ", missed interrupts: " + missed);
  }

  private static Void swallowInterrupt() {
    Threads.daemon(Thread.currentThread()::interrupt, "test").start();
    try {
      new CountDownLatch(1).await();
    } catch (InterruptedException expected) {
      // The job returns as if it had finished.
    }
    return null;
  }
}
