package example;

import java.time.Duration;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** Records the total of all balances, on one replica at a time. */
@Component
class Reports {
  private static final System.Logger LOG = System.getLogger(Reports.class.getName());

  private final JdbcClient database;

  Reports(JdbcClient database) {
    this.database = database;
  }

  @Scheduled(cron = "${reports.cron}")
  @SchedulerLock(name = "report")
  void write() throws InterruptedException {
    long id =
        database.sql("INSERT INTO reports DEFAULT VALUES RETURNING id").query(Long.class).single();
    LOG.log(System.Logger.Level.INFO, "started report " + id);

    Thread.sleep(Duration.ofSeconds(3)); // Stands for a slow computation.
    database
        .sql(
            "UPDATE reports SET total = (SELECT sum(balance) FROM accounts), finished = now()"
                + " WHERE id = ?")
        .param(id)
        .update();
  }
}
