package io.ticketlock;

import com.google.protobuf.ByteString;
import io.ticketlock.v1.GetServerInfoRequest;
import io.ticketlock.v1.GetServerInfoResponse;
import io.ticketlock.v1.SessionResponse;
import java.net.InetSocketAddress;
import java.net.MalformedURLException;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;

/**
 * Asks one endpoint for its store ID, for a {@link StoreCheck}. It tries each route, and each
 * address of that route, until a server responds. Its methods must run on the loop thread.
 */
final class StoreProbe implements Transport.Listener {
  final Endpoint endpoint;

  /** Null unless the server has reported it. */
  ByteString storeId;

  private final Loop loop;
  private final Settings settings;
  private final AddressSearch search;
  private final Queue<Route> routes = new ArrayDeque<>();
  private final Queue<InetSocketAddress> addresses = new ArrayDeque<>();
  private Route route;

  /** The DNS lookup that the current route is waiting for, or null. */
  private HostLookup lookup;

  private Transport transport;
  private boolean isDone;

  StoreProbe(Loop loop, Settings settings, AddressSearch search, Endpoint endpoint) {
    this.loop = loop;
    this.settings = settings;
    this.search = search;
    this.endpoint = endpoint;
  }

  /** Selects the routes on another thread, because the application's proxy selector can block. */
  void start() {
    Runnable task =
        () -> {
          try {
            List<Route> found = settings.proxies.routes(endpoint);
            loop.post(() -> onRoutes(found));
          } catch (MalformedURLException | RuntimeException unusableProxy) {
            loop.post(this::close);
          }
        };
    if (!Threads.tryStart(task, "ticketlock-lookup")) {
      close();
    }
  }

  /** Continues if the DNS lookup has finished. */
  void step() {
    if (lookup != null && !lookup.isRunning()) {
      if (lookup.resolves(Clock.now())) {
        addresses.addAll(lookup.addresses(route.peer(endpoint).port()));
      }
      lookup = null;
      tryNext();
    }
  }

  boolean isDone() {
    return isDone;
  }

  void close() {
    isDone = true;
    if (transport != null) {
      transport.close();
    }
  }

  // The probe opens no session, and gets its only result from the unary call.

  @Override
  public void onTunnelOpened() {}

  @Override
  public void onConnected() {}

  @Override
  public void onMessage(SessionResponse message) {}

  @Override
  public void onEnded(TicketlockException error, boolean isUnreachable) {}

  private void onRoutes(List<Route> found) {
    found.stream().filter(usable -> usable.problem().isEmpty()).forEach(routes::add);
    tryNext();
  }

  private void tryNext() {
    if (isDone) {
      return;
    }
    if (!addresses.isEmpty()) {
      ask(addresses.remove());
    } else if (!routes.isEmpty()) {
      route = routes.remove();
      lookup = search.lookUp(route.peer(endpoint));
    } else {
      close();
    }
  }

  private void ask(InetSocketAddress address) {
    try {
      transport = new Transport(loop, endpoint, route, address, settings, 0, this);
    } catch (IllegalArgumentException unusableSettings) {
      close();
      return;
    }
    transport.call(
        GetServerInfoRequest.getDefaultInstance(),
        (response, error) -> {
          transport.close();
          if (response instanceof GetServerInfoResponse info) {
            storeId = info.getStoreId();
            isDone = true;
          } else if (error instanceof UnavailableException) {
            tryNext();
          } else {
            isDone = true;
          }
        });
  }
}
