package io.ticketlock.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;

import io.ticketlock.Client;
import io.ticketlock.v1.Holder;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.integration.support.locks.DefaultLockRegistry;
import org.springframework.integration.support.locks.LockRegistry;

/**
 * Goal: the beans follow their properties, and back off for the application's own. Needs a server
 * in TICKETLOCK_ENDPOINT.
 */
class BeansIT {
  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withConfiguration(AutoConfigurations.of(TicketlockAutoConfiguration.class));

  @AutoClose private final Client other = new Client();

  @Test
  void theProviderUsesThePrefixAndTheTtl() {
    runner
        .withPropertyValues(
            "ticketlock.key-prefix=jobs/", "ticketlock.owner=shop", "ticketlock.shedlock.ttl=90")
        .run(context -> {
          var task =
              new LockConfiguration(Instant.now(), "report", Duration.ofHours(1), Duration.ZERO);
          SimpleLock lock = context.getBean(LockProvider.class).lock(task).orElseThrow();
          Holder holder = other.get("jobs/report").getHolders(0);
          lock.unlock();

          assertThat(holder.getOwner()).isEqualTo("shop");
          assertThat(holder.getLeaseLeft().getSeconds()).isBetween(30L, 90L);
        });
  }

  @Test
  void theRegistryIsReentrantAndUsesThePrefix() {
    runner
        .withPropertyValues("ticketlock.key-prefix=jobs/")
        .run(context -> {
          LockRegistry<?> registry = context.getBean(LockRegistry.class);
          registry.executeLocked(
              "order",
              () -> {
                assertThat(registry.obtain("order").tryLock()).isTrue();
                registry.obtain("order").unlock();
                assertThat(other.tryLock("jobs/order")).isNull();
              });
          assertThat(other.get("jobs/order").getHoldersList()).isEmpty();
          assertThatIllegalArgumentException()
              .isThrownBy(() -> registry.obtain(new Object()))
              .withMessage("lockKey: expected a String, got java.lang.Object");
        });
  }

  @Test
  void theApplicationsOwnBeansWin() {
    LockProvider provider = task -> Optional.empty();
    HealthIndicator health = () -> Health.up().build();
    var registry = new DefaultLockRegistry();
    runner
        .withBean(Client.class, () -> other)
        .withBean(LockProvider.class, () -> provider)
        .withBean(LockRegistry.class, () -> registry)
        .withBean("ticketlockHealthIndicator", HealthIndicator.class, () -> health)
        .run(context -> {
          assertThat(context.getBean(Client.class)).isSameAs(other);
          assertThat(context.getBean(LockProvider.class)).isSameAs(provider);
          assertThat(context.getBean(LockRegistry.class)).isSameAs(registry);
          assertThat(context.getBean(HealthIndicator.class)).isSameAs(health);
        });
  }

  @Test
  void theHealthIndicatorCanBeDisabled() {
    runner
        .withPropertyValues("management.health.ticketlock.enabled=false")
        .run(context -> assertThat(context).doesNotHaveBean(HealthIndicator.class));
  }

  @Test
  void aStoppedContextStillRunsTasksAfterItsRestart() {
    runner.run(context -> {
      context.stop();
      context.start();
      var task =
          new LockConfiguration(Instant.now(), "restarted", Duration.ofHours(1), Duration.ZERO);
      Optional<SimpleLock> lock = context.getBean(LockProvider.class).lock(task);
      assertThat(lock).isPresent();
      lock.get().unlock();
    });
  }

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      textBlock =
          """
          ticketlock.invitation=tli1_x                | set the TICKETLOCK_INVITATION environment
          ticketlock.token=a ticketlock.token-file=b  | are both set; remove one
          ticketlock.token-file=/missing/token        | the file is missing
          ticketlock.cert=client.pem                  | set both or neither
          ticketlock.timeout=-1s                      | ticketlock.timeout: expected 0s or more
          ticketlock.shutdown-timeout=-1s             | ticketlock.shutdown-timeout: expected 0s
          ticketlock.shedlock.ttl=10ms                | ticketlock.shedlock.ttl: expected at least
          """)
  void anInvalidPropertyStopsTheApplication(String properties, String message) {
    runner
        .withPropertyValues(properties.split(" "))
        .run(context -> assertThat(context).getFailure().hasStackTraceContaining(message));
  }
}
