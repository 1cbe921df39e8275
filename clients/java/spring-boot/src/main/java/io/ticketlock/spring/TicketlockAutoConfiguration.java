package io.ticketlock.spring;

import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.tracing.Tracer;
import io.ticketlock.Client;
import io.ticketlock.ClientOptions;
import io.ticketlock.ReentrantKeyLock;
import io.ticketlock.shedlock.TicketlockLockProvider;
import java.time.Duration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.annotation.Order;
import org.springframework.integration.support.locks.LockRegistry;

/**
 * Provides a {@link Client}, and connects it to Actuator, Micrometer, ShedLock and Spring
 * Integration if they are present. Each bean backs off if the application has its own.
 */
@AutoConfiguration(
    afterName = {
      "org.springframework.boot.micrometer.metrics.autoconfigure.CompositeMeterRegistryAutoConfiguration",
      "org.springframework.boot.micrometer.tracing.autoconfigure.MicrometerTracingAutoConfiguration"
    })
@EnableConfigurationProperties(TicketlockProperties.class)
public final class TicketlockAutoConfiguration {
  /** Only the first matching handler of each kind runs, so ours must precede Spring Boot's. */
  private static final int HANDLER_ORDER = 0;

  TicketlockAutoConfiguration() {}

  @Bean
  @ConditionalOnMissingBean
  Client ticketlockClient(TicketlockProperties properties, TicketlockObserver observer) {
    ClientOptions options = properties.clientOptions().observer(observer);
    return new Client(String.join(",", properties.endpoint()), options);
  }

  @Bean
  @ConditionalOnMissingBean
  TicketlockObserver ticketlockObserver(
      ObjectProvider<ObservationRegistry> registry,
      ObjectProvider<TicketlockObserver.TraceSource> traces) {
    return new TicketlockObserver(registry, traces);
  }

  @Bean
  @ConditionalOnMissingBean(name = "ticketlockShutdown")
  TaskShutdown ticketlockShutdown(
      ConfigurableApplicationContext context, TicketlockProperties properties) {
    return new TaskShutdown(context, properties.shutdownTimeout());
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(MeterRegistry.class)
  @ConditionalOnBean(MeterRegistry.class)
  static class MetricsConfiguration {
    @Bean
    @Order(HANDLER_ORDER)
    @ConditionalOnMissingBean(name = "ticketlockMeterHandler")
    MeterHandler ticketlockMeterHandler(MeterRegistry registry) {
      return new MeterHandler(registry);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(Tracer.class)
  @ConditionalOnBean(Tracer.class)
  static class TracingConfiguration {
    @Bean
    @Order(HANDLER_ORDER)
    @ConditionalOnMissingBean(name = "ticketlockTracingHandler")
    TracingHandler ticketlockTracingHandler(Tracer tracer) {
      return new TracingHandler(tracer);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(HealthIndicator.class)
  @ConditionalOnEnabledHealthIndicator("ticketlock")
  static class HealthConfiguration {
    @Bean(initMethod = "start", destroyMethod = "stop")
    @ConditionalOnMissingBean(name = {"ticketlockHealthIndicator", "ticketlockHealthContributor"})
    HealthProbe ticketlockHealthIndicator(Client client, TicketlockProperties properties) {
      return new HealthProbe(client, properties.healthKey(), properties.health().failOnOutage());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockProvider.class)
  static class ShedLockConfiguration {
    @Bean
    @ConditionalOnMissingBean(LockProvider.class)
    TicketlockLockProvider ticketlockLockProvider(Client client, TicketlockProperties properties) {
      Duration ttl = properties.shedlock().ttl();
      return ttl == null
          ? new TicketlockLockProvider(client, properties.keyPrefix())
          : new TicketlockLockProvider(client, properties.keyPrefix(), ttl);
    }

    /** Also covers a provider that the application declares. */
    @Bean
    TaskShutdown.Step ticketlockShedLockShutdown(ObjectProvider<LockProvider> providers) {
      return timeLeft -> {
        for (LockProvider provider : providers) {
          if (provider instanceof TicketlockLockProvider own) {
            own.shutdown(timeLeft.get());
          }
        }
      };
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockRegistry.class)
  static class IntegrationConfiguration {
    @Bean
    @ConditionalOnMissingBean(LockRegistry.class)
    LockRegistry<ReentrantKeyLock> ticketlockLockRegistry(
        Client client, TicketlockProperties properties) {
      return key -> {
        // The text of another object can differ between replicas, which would then both get a lock.
        if (!(key instanceof String name)) {
          String type = key == null ? "null" : key.getClass().getName();
          throw new IllegalArgumentException("lockKey: expected a String, got " + type);
        }
        return client.reentrantLock(properties.keyPrefix() + name);
      };
    }
  }
}
