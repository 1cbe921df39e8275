package io.ticketlock;

import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.locks.LockSupport;

/**
 * The application for {@link ThreadsIT}. It takes its locks only after it has run out of threads,
 * prints what it observes, and waits for a line on stdin before each phase.
 */
final class ThreadLimitProgram {
  /** The number of callbacks, and also the number of locks with a listener. */
  static final int LOCKS = 3;

  private static final Duration TTL = Duration.ofSeconds(12);

  private ThreadLimitProgram() {}

  public static void main(String[] arguments) throws Exception {
    CountDownLatch reported = new CountDownLatch(LOCKS);
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
      if (error instanceof ListenerFailure) {
        reported.countDown();
      } else {
        error.printStackTrace();
      }
    });
    ClientOptions options =
        arguments[1].equals("tokenFile")
            ? new ClientOptions().tokenFile(Path.of(arguments[2]))
            : new ClientOptions().tokenFunction(() -> "secret");
    Client client = new Client(arguments[0], options);
    client.get("k");
    CompletableFuture<Void> exhausted = new CompletableFuture<>();
    for (int number = 0; number < LOCKS; number++) {
      startCallback(client, number, exhausted);
    }
    System.out.println("connected");

    System.in.read();
    exhaustThreads();
    exhausted.complete(null);
    waitForOwnLock(client);
    for (int number = 0; number < LOCKS; number++) {
      lockWithListener(client, number);
    }

    System.in.read();
    client.close();
    reported.await();
    System.out.println("reported " + LOCKS + " exceptions");
    for (Thread thread : Thread.getAllStackTraces().keySet()) {
      if (thread.getName().startsWith("ticketlock")) {
        thread.join();
      }
    }
    System.out.println("no threads left");
  }

  private static void startCallback(Client client, int number, CompletableFuture<Void> exhausted) {
    Client.Work<Void, InterruptedException> work =
        lock -> {
          System.out.println("running " + number);
          new CountDownLatch(1).await();
          return null;
        };
    Runnable task =
        () -> {
          exhausted.join();
          try {
            client.run("callback/" + number, new LockOptions().ttl(TTL), work);
          } catch (WorkInterruptedException | InterruptedException error) {
            System.out.println("interrupted " + number);
          }
          // Exiting would make room for a new thread.
          parkForever();
        };
    new Thread(task).start();
  }

  private static void lockWithListener(Client client, int number) throws InterruptedException {
    LockOptions options =
        new LockOptions()
            .ttl(TTL)
            .onLost(loss -> {
              System.out.println("lost " + number);
              throw new ListenerFailure();
            });
    client.lock("listener/" + number, options);
    System.out.println("holding " + number);
  }

  /** Makes the client log a warning, for which it cannot start its log thread. */
  private static void waitForOwnLock(Client client) throws InterruptedException {
    try (Lock lock = client.lock("own")) {
      client.lock("own", new LockOptions().waitTimeout(Duration.ofSeconds(1)));
    } catch (NotAcquiredException expected) {
      // The thread has waited for itself.
    }
  }

  static void exhaustThreads() {
    try {
      for (int count = 0; count < 100; count++) {
        Threads.daemon(ThreadLimitProgram::parkForever, "filler").start();
      }
      System.out.println("the limit has no effect");
    } catch (OutOfMemoryError expected) {
      // The limit is reached.
    }
  }

  private static void parkForever() {
    while (true) {
      LockSupport.park();
    }
  }

  private static final class ListenerFailure extends RuntimeException {}
}
