package io.ticketlock;

import java.nio.file.Path;
import java.time.Duration;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/**
 * An application for {@link ThreadsIT}. After a line on stdin, it runs out of threads. After
 * another, it closes its client and exits. It prints what reaches its log.
 */
final class ThreadLimitLogProgram {
  private static final Logger LOG = Logger.getLogger("io.ticketlock");

  private ThreadLimitLogProgram() {}

  public static void main(String[] arguments) throws Exception {
    LOG.setFilter(ThreadLimitLogProgram::print);
    Client client = new Client(arguments[0], new ClientOptions().tokenFile(Path.of(arguments[1])));
    client.lock("k", new LockOptions().ttl(Duration.ofMinutes(10)));
    System.out.println("holding");

    System.in.read();
    ThreadLimitProgram.exhaustThreads();

    System.in.read();
    client.close();
    System.out.println("closed");
  }

  private static boolean print(LogRecord record) {
    if (record.getMessage().startsWith("no server acknowledged the release")) {
      System.out.println("warned about the release");
    } else {
      System.out.println(record.getMessage());
    }
    return false;
  }
}
