package io.ticketlock;

import java.util.Base64;

/**
 * A way to a server: directly, or through an HTTP proxy.
 *
 * @param proxy null for the direct way, and for a proxy whose setting is invalid
 * @param authorization the value of {@code proxy-authorization}, or empty
 * @param problem why the setting is invalid, or empty
 */
record Route(Endpoint proxy, String authorization, String problem) {
  static final Route DIRECT = new Route(null, "", "");

  /** The login is {@code USER:PASSWORD}, or null. */
  static Route through(String host, int port, byte[] login) {
    String authorization = "";
    if (login != null) {
      authorization = "Basic " + Base64.getEncoder().encodeToString(login);
    }
    return new Route(new Endpoint(false, host, port), authorization, "");
  }

  static Route invalid(String problem) {
    return new Route(null, "", problem);
  }

  boolean isDirect() {
    return equals(DIRECT);
  }

  /** Returns the host to which the client connects. Only a proxy resolves the name behind it. */
  Endpoint peer(Endpoint server) {
    return proxy == null ? server : proxy;
  }

  /** Names the route in errors, without the login. */
  @Override
  public String toString() {
    if (isDirect()) {
      return "directly";
    }
    return proxy == null ? "through a proxy" : "through the proxy " + proxy.authority();
  }
}
