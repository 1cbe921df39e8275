package io.ticketlock;

import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.LoadBalancerProvider;
import io.grpc.LoadBalancerRegistry;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.ticketlock.v1.GetLockRequest;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.RenewRequest;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.UnlockRequest;
import java.net.InetSocketAddress;
import java.net.SocketException;
import java.util.concurrent.TimeUnit;

/**
 * One connection of gRPC to one address, with the stream of a session and unary calls. After {@link
 * #close}, it reports nothing.
 */
final class Transport {
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final Status ENDED_EARLY =
      Status.UNKNOWN.withDescription("the call has ended without a result");

  /**
   * A proxy can send a unary call to a server that hangs, while the session works. The call is
   * repeated after this time.
   */
  private static final long UNARY_NANOS = 5;

  /** With a fixed window, the library sends no pings to measure the connection. */
  private static final int WINDOW_BYTES = 4 << 20;

  /** Its methods are called in the loop. */
  interface Listener {
    void onTunnelOpened();

    void onConnected();

    void onMessage(SessionResponse message);

    void onEnded(TicketlockException error, boolean isUnreachable);
  }

  static {
    registerDefaultPolicy();
  }

  private final Loop loop;
  private final Endpoint endpoint;
  private final Route route;
  private final Listener listener;
  private final String token;
  private final ManagedChannel channel;
  private ClientCall<SessionRequest, SessionResponse> stream;
  private boolean isClosed;

  /** If the route has a proxy, the address is that of the proxy. */
  Transport(
      Loop loop,
      Endpoint endpoint,
      Route route,
      InetSocketAddress address,
      Settings settings,
      long connectNanos,
      Listener listener) {
    this.loop = loop;
    this.endpoint = endpoint;
    this.route = route;
    this.listener = listener;
    token = settings.token();
    channel =
        NettyChannelBuilder.forAddress(address, settings.credentials(endpoint))
            .overrideAuthority(endpoint.authority())
            .userAgent(Settings.USER_AGENT)
            .eventLoopGroup(loop.events)
            .channelFactory(this::newSocket)
            .withOption(
                ChannelOption.CONNECT_TIMEOUT_MILLIS,
                (int) TimeUnit.NANOSECONDS.toMillis(connectNanos))
            .flowControlWindow(WINDOW_BYTES)
            .directExecutor()
            .disableRetry()
            .build();
  }

  void openSession() {
    stream = channel.newCall(LockServiceGrpc.getSessionMethod(), CallOptions.DEFAULT);
    stream.start(
        new ClientCall.Listener<>() {
          private boolean isConnected;

          @Override
          public void onReady() {
            if (!isConnected) {
              isConnected = true;
              report(listener::onConnected);
            }
          }

          @Override
          public void onMessage(SessionResponse message) {
            stream.request(1);
            report(() -> listener.onMessage(message));
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            boolean isUnreachable = !isConnected && status.getCause() instanceof SocketException;
            report(() -> listener.onEnded(error(status, trailers), isUnreachable));
          }
        },
        headers());
    stream.request(1);
  }

  void send(SessionRequest message) {
    stream.sendMessage(message);
  }

  void call(Message request, Call.Done done) {
    if (request instanceof GetLockRequest get) {
      call(LockServiceGrpc.getGetLockMethod(), get, done);
    } else if (request instanceof RenewRequest renew) {
      call(LockServiceGrpc.getRenewMethod(), renew, done);
    } else {
      call(LockServiceGrpc.getUnlockMethod(), (UnlockRequest) request, done);
    }
  }

  boolean hasToken(String current) {
    return token.equals(current);
  }

  void close() {
    isClosed = true;
    channel.shutdownNow();
  }

  private NioSocketChannel newSocket() {
    NioSocketChannel socket = new NioSocketChannel();
    if (!route.isDirect()) {
      socket
          .pipeline()
          .addLast(new Tunnel(endpoint, route, () -> report(listener::onTunnelOpened)));
    }
    return socket;
  }

  private <Q, R extends Message> void call(
      MethodDescriptor<Q, R> method, Q request, Call.Done done) {
    ClientCall<Q, R> call =
        channel.newCall(
            method, CallOptions.DEFAULT.withDeadlineAfter(UNARY_NANOS, TimeUnit.SECONDS));
    call.start(
        new ClientCall.Listener<>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            report(() -> done.accept(response, response == null ? error(status, trailers) : null));
          }
        },
        headers());
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  private Metadata headers() {
    Metadata headers = new Metadata();
    if (!token.isEmpty()) {
      headers.put(AUTHORIZATION, "Bearer " + token);
    }
    return headers;
  }

  private void report(Runnable event) {
    loop.post(
        () -> {
          if (!isClosed) {
            event.run();
          }
        });
  }

  /**
   * Two jars of gRPC list their policies for load balancing in files of the same name. If an
   * application is packed into one jar, one of the files replaces the other, and gRPC can lack the
   * policy that all channels use. Its class is only a dependency at run time.
   */
  private static void registerDefaultPolicy() {
    LoadBalancerRegistry registry = LoadBalancerRegistry.getDefaultRegistry();
    if (registry.getProvider("pick_first") != null) {
      return;
    }
    try {
      Class<?> type = Class.forName("io.grpc.internal.PickFirstLoadBalancerProvider");
      registry.register((LoadBalancerProvider) type.getConstructor().newInstance());
    } catch (ReflectiveOperationException ignored) {
      // Each channel then reports that the policy is missing.
    }
  }

  private static TicketlockException error(Status status, Metadata trailers) {
    return TicketlockException.fromGrpc(status.isOk() ? ENDED_EARLY : status, trailers);
  }
}
