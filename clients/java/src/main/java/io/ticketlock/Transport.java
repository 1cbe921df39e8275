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
import io.grpc.netty.shaded.io.netty.channel.ChannelHandlerContext;
import io.grpc.netty.shaded.io.netty.channel.ChannelInboundHandlerAdapter;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import io.grpc.netty.shaded.io.netty.channel.ConnectTimeoutException;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.grpc.netty.shaded.io.netty.handler.codec.http2.Http2ConnectionHandler;
import io.ticketlock.v1.GetLockRequest;
import io.ticketlock.v1.GetServerInfoRequest;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.RenewRequest;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.UnlockRequest;
import java.net.InetSocketAddress;
import java.net.SocketException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/**
 * One connection of gRPC to one address, with the stream of a session and unary calls. After {@link
 * #close}, it reports nothing.
 */
final class Transport {
  private static final Status ENDED_EARLY =
      Status.UNKNOWN.withDescription("the stream ended without a result");

  /**
   * A proxy can send a unary call to a server that hangs, while the session works. The call is
   * repeated after this time.
   */
  private static final long UNARY_NANOS = 5;

  /** Proxies allow about 100 streams on a connection. */
  private static final int CALLS_MAX = 64;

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
  private final Headers headers;
  private final String token;
  private final NettyChannelBuilder builder;
  private final ManagedChannel channel;

  /** The socket that carries the session. gRPC opens further ones after a GOAWAY. */
  private final AtomicReference<NioSocketChannel> firstSocket = new AtomicReference<>();

  private volatile boolean hasSeveralSockets;

  /** A socket has connected to the endpoint, or a proxy has opened a tunnel to it. */
  private volatile boolean hasReachedPeer;

  /** See {@link #channelForCalls}. */
  private ManagedChannel secondChannel;

  private ClientCall<SessionRequest, SessionResponse> stream;
  private int callsInFlight;
  private int callsAllowed = CALLS_MAX;
  private boolean isClosed;

  /** The listener gets no more events, but the unary calls may still get their results. */
  private boolean isSessionClosed;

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
    headers = settings.headers;
    token = settings.token.current();
    builder =
        NettyChannelBuilder.forAddress(address, settings.credentials(endpoint))
            .overrideAuthority(endpoint.authority())
            .userAgent(headers.userAgent)
            .eventLoopGroup(loop.events)
            .channelFactory(this::newSocket)
            .withOption(
                ChannelOption.CONNECT_TIMEOUT_MILLIS,
                (int) TimeUnit.NANOSECONDS.toMillis(connectNanos))
            .flowControlWindow(WINDOW_BYTES)
            .directExecutor()
            .disableRetry();
    channel = builder.build();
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
            TicketlockException error =
                isConnected ? error(status, trailers) : connectError(status, trailers);
            report(() -> listener.onEnded(error, isUnreachable));
          }
        },
        headers.with(token));
    stream.request(1);
  }

  void send(SessionRequest message) {
    stream.sendMessage(message);
  }

  /** Further calls wait in the session, because their time limit would run out in gRPC's queue. */
  boolean hasRoomForCall() {
    int freeStreams = Math.max(1, streamsMax() - 1);
    return callsInFlight < Math.min(callsAllowed, freeStreams);
  }

  void call(Message request, Call.Done done) {
    callsInFlight++;
    if (request instanceof GetLockRequest get) {
      call(LockServiceGrpc.getGetLockMethod(), get, done);
    } else if (request instanceof GetServerInfoRequest info) {
      call(LockServiceGrpc.getGetServerInfoMethod(), info, done);
    } else if (request instanceof RenewRequest renew) {
      call(LockServiceGrpc.getRenewMethod(), renew, done);
    } else {
      call(LockServiceGrpc.getUnlockMethod(), (UnlockRequest) request, done);
    }
  }

  /** True if unary calls may use another socket than the session. */
  boolean hasSeveralSockets() {
    return hasSeveralSockets;
  }

  boolean hasToken(String current) {
    return token.equals(current);
  }

  /**
   * Ends the session's stream. The connection stays until each unary call has reported its result.
   */
  void closeAfterCalls() {
    isSessionClosed = true;
    stream.cancel("the client cancelled its session stream", null);
    channel.shutdown();
    if (secondChannel != null) {
      secondChannel.shutdown();
    }
  }

  void close() {
    isSessionClosed = true;
    isClosed = true;
    channel.shutdownNow();
    if (secondChannel != null) {
      secondChannel.shutdownNow();
    }
  }

  private NioSocketChannel newSocket() {
    NioSocketChannel socket = new NioSocketChannel();
    boolean isFirst = firstSocket.compareAndSet(null, socket);
    if (!isFirst) {
      hasSeveralSockets = true;
    }
    if (route.isDirect()) {
      socket.pipeline().addLast(new ConnectWatch());
    } else {
      socket.pipeline().addLast(new Tunnel(endpoint, route, this::onTunnelOpened));
    }
    return socket;
  }

  private void onTunnelOpened() {
    hasReachedPeer = true;
    report(listener::onTunnelOpened);
  }

  /** Converts the status of a session that has never become ready. */
  private TicketlockException connectError(Status status, Metadata trailers) {
    if (status.getCause() instanceof ConnectTimeoutException) {
      return new UnavailableException("DEADLINE_EXCEEDED", "the server is not responding");
    }
    TicketlockException error = error(status, trailers);
    // A status without a cause can come from a peer that speaks HTTP/2, for example with GOAWAY.
    if (hasReachedPeer && status.getCause() != null) {
      return Remedies.explainHandshake(error, endpoint);
    }
    return error;
  }

  /**
   * If a proxy allows only one stream, the session occupies it, and calls need a second connection.
   * Otherwise they avoid that, because a load balancer could lead it to a standby.
   */
  private ManagedChannel channelForCalls() {
    if (secondChannel == null && streamsMax() <= 1) {
      secondChannel = builder.build();
    }
    return secondChannel == null ? channel : secondChannel;
  }

  /** Returns the limit in the SETTINGS of the peer. */
  private int streamsMax() {
    Http2ConnectionHandler http2 = firstSocket.get().pipeline().get(Http2ConnectionHandler.class);
    return http2 == null ? Integer.MAX_VALUE : http2.connection().local().maxActiveStreams();
  }

  /**
   * A proxy that ends its connections after a few calls refuses the others, which then have to
   * pause. So calls start one by one after such a failure, and each success allows another one.
   */
  private void onCallEnded(Status status) {
    callsInFlight--;
    if (status.getCode() == Status.Code.UNAVAILABLE) {
      callsAllowed = 1;
    } else if (callsAllowed < CALLS_MAX) {
      callsAllowed++;
    }
  }

  private <Q, R extends Message> void call(
      MethodDescriptor<Q, R> method, Q request, Call.Done done) {
    ClientCall<Q, R> call =
        channelForCalls()
            .newCall(method, CallOptions.DEFAULT.withDeadlineAfter(UNARY_NANOS, TimeUnit.SECONDS));
    call.start(
        new ClientCall.Listener<>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            loop.post(
                () -> {
                  if (!isClosed) {
                    onCallEnded(status);
                    done.accept(response, response == null ? error(status, trailers) : null);
                  }
                });
          }
        },
        headers.with(token));
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  private void report(Runnable event) {
    loop.post(
        () -> {
          if (!isSessionClosed) {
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

  /** Notices that a socket has connected, which gRPC does not report. */
  private final class ConnectWatch extends ChannelInboundHandlerAdapter {
    @Override
    public void channelActive(ChannelHandlerContext context) {
      hasReachedPeer = true;
      context.fireChannelActive();
    }
  }
}
