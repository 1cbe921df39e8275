package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.net.ProxySelector;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.parallel.ResourceLock;

/** Goal: the order of the routes follows the JVM, the variables, and what has worked. */
@ResourceLock("ProxySelector")
class ProxiesTest {
  private static final Endpoint SERVER = Endpoint.parse("server.example:8476");
  private static final Route PROXY = Route.through("proxy.example", 80, null);

  private final Proxies proxies = new Proxies(Map.of("https_proxy", "proxy.example"));

  @Test
  void theRouteThatHasWorkedComesFirst() throws IOException {
    assertEquals(List.of(PROXY, Route.DIRECT), proxies.routes(SERVER));
    proxies.prefer(SERVER, Route.DIRECT);
    assertEquals(List.of(Route.DIRECT, PROXY), proxies.routes(SERVER));
    proxies.prefer(SERVER, PROXY);
    assertEquals(List.of(PROXY, Route.DIRECT), proxies.routes(SERVER));
  }

  @Test
  void onlyLocalhostItselfCountsAsLoopback() throws IOException {
    assertEquals(List.of(Route.DIRECT), proxies.routes(Endpoint.parse("LocalHost.:8476")));
    assertEquals(List.of(PROXY, Route.DIRECT), proxies.routes(Endpoint.parse("a.localhost:8476")));
  }

  @Test
  void aSelectorOfTheApplicationWinsAlsoIfItHasNoProxy() throws IOException {
    ProxySelector usual = ProxySelector.getDefault();
    ProxySelector.setDefault(ProxySelector.of(null));
    try {
      assertEquals(List.of(Route.DIRECT), proxies.routes(SERVER));
    } finally {
      ProxySelector.setDefault(usual);
    }
  }

  @Test
  void theExceptionsOfTheJvmApplyToTheVariables() throws IOException {
    System.setProperty("http.nonProxyHosts", "other.example|SERVER.*");
    try {
      assertEquals(List.of(Route.DIRECT), proxies.routes(SERVER));
    } finally {
      System.clearProperty("http.nonProxyHosts");
    }
  }
}
