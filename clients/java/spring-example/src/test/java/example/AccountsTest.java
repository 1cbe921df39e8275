package example;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;

/**
 * Goal: concurrent deposits all count. Needs {@code ticketlock} on the PATH, and PostgreSQL in
 * SPRING_DATASOURCE_URL.
 */
@SpringBootTest(properties = "reports.cron=-")
class AccountsTest {
  private static Process server;

  @Autowired Accounts accounts;

  @DynamicPropertySource
  static void startServer(DynamicPropertyRegistry properties) throws IOException {
    String command = "ticketlock serve --store=memory: --listen=127.0.0.1:0 --http=off --log=error";
    server = new ProcessBuilder(command.split(" ")).start();
    String endpoint = server.inputReader().readLine().replace("listening grpc=", "http://");
    properties.add("ticketlock.endpoint", () -> endpoint);
  }

  @AfterAll
  static void stopServer() {
    server.destroy();
  }

  @Test
  void concurrentDepositsAllCount() throws InterruptedException {
    long before = accounts.deposit(1, 0);
    Callable<Long> deposit = () -> accounts.deposit(1, 5);
    try (var threads = Executors.newVirtualThreadPerTaskExecutor()) {
      threads.invokeAll(Collections.nCopies(20, deposit));
    }
    assertEquals(before + 100, accounts.deposit(1, 0));
  }
}
