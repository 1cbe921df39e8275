package example;

import io.ticketlock.Client;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import io.ticketlock.UnavailableException;
import java.time.Duration;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;

/** Updates a balance under its account's lock. The row's fencing token rejects stale holders. */
@RestController
class Accounts {
  private static final String READ =
      """
      INSERT INTO accounts (id, token) VALUES (:id, :token)
      ON CONFLICT (id) DO UPDATE SET token = :token WHERE accounts.token <= :token
      RETURNING balance\
      """;
  private static final String WRITE =
      "UPDATE accounts SET balance = :balance WHERE id = :id AND token = :token RETURNING balance";

  private final Client locks;
  private final JdbcClient database;

  Accounts(Client locks, JdbcClient database) {
    this.locks = locks;
    this.database = database;
  }

  @PostMapping("/accounts/{id}/deposits")
  long deposit(@PathVariable long id, @RequestParam long amount) throws InterruptedException {
    var options = new LockOptions().waitTimeout(Duration.ofSeconds(10));
    return locks.run("jobs/accounts/" + id, options, lock -> add(id, amount, lock.fencingToken()));
  }

  /** Either statement throws if a later holder has used the row. */
  private long add(long id, long amount, long token) {
    long balance =
        database.sql(READ).param("id", id).param("token", token).query(Long.class).single();
    return database
        .sql(WRITE)
        .param("id", id)
        .param("token", token)
        .param("balance", balance + amount)
        .query(Long.class)
        .single();
  }

  /** The deposit has not started, so the caller can retry. */
  @ExceptionHandler({NotAcquiredException.class, UnavailableException.class})
  @ResponseStatus(HttpStatus.SERVICE_UNAVAILABLE)
  void notAcquired() {}
}
