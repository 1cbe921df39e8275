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
 * A gRPC connection to one address, which carries a session's stream and unary calls. It reports no
 * events or results after {@link #close}.
 */
final class Transport {
  private static final Status ENDED_EARLY =
      Status.UNKNOWN.withDescription("the stream ended without a result");

  /**
   * The timeout for a unary call, in seconds, after which the call is retried. A proxy can route a
   * unary call to a hung server even while the session is healthy.
   */
  private static final long UNARY_TIMEOUT_SECONDS = 5;

  /**
   * The maximum number of concurrent unary calls. Proxies allow about 100 streams per connection.
   */
  private static final int CALLS_MAX = 64;

  /** A fixed flow control window keeps gRPC from sending pings to measure the connection. */
  private static final int WINDOW_BYTES = 4 << 20;

  /** Receives the events of the session's stream, on the {@link Loop} thread. */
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

  /** The socket that carries the session. gRPC opens additional sockets after a GOAWAY. */
  private final AtomicReference<NioSocketChannel> firstSocket = new AtomicReference<>();

  private volatile boolean hasSeveralSockets;

  /** True once a socket has connected to the endpoint, or a proxy has opened a tunnel to it. */
  private volatile boolean hasReachedPeer;

  /** See {@link #channelForCalls}. */
  private ManagedChannel secondChannel;

  private ClientCall<SessionRequest, SessionResponse> stream;
  private int callsInFlight;
  private int callsAllowed = CALLS_MAX;
  private boolean isClosed;

  /** Once set, the listener gets no more events, but unary calls may still get their results. */
  private boolean isSessionClosed;

  /** If {@code route} uses a proxy, {@code address} is the proxy's address. */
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

  /**
   * True if another unary call can start now. Excess calls wait in the session, because they would
   * time out in gRPC's queue.
   */
  boolean hasRoomForCall() {
    int freeStreams = Math.max(1, streamsMax() - 1);
    return callsInFlight < Math.min(callsAllowed, freeStreams);
  }

  void call(Message request, Call.Done done) {
    callsInFlight++;
    if (request instanceof GetLockRequest get) {
      call(LockServiceGrpc.getGetLockMethod(), get, token, done);
    } else if (request instanceof GetServerInfoRequest info) {
      call(LockServiceGrpc.getGetServerInfoMethod(), info, token, done);
    } else if (request instanceof RenewRequest renew) {
      call(LockServiceGrpc.getRenewMethod(), renew, token, done);
    } else {
      call(LockServiceGrpc.getUnlockMethod(), (UnlockRequest) request, token, done);
    }
  }

  /** Makes a call that succeeds if the server accepts {@code newToken}. */
  void tryToken(String newToken, Call.Done done) {
    callsInFlight++;
    call(
        LockServiceGrpc.getGetServerInfoMethod(),
        GetServerInfoRequest.getDefaultInstance(),
        newToken,
        done);
  }

  /** True if unary calls may be using a different socket from the session. */
  boolean hasSeveralSockets() {
    return hasSeveralSockets;
  }

  boolean hasToken(String current) {
    return token.equals(current);
  }

  /**
   * Cancels the session's stream, but keeps the connection open until all unary calls have reported
   * their results.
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

  /** Converts the status of a session stream that failed before it became ready. */
  private TicketlockException connectError(Status status, Metadata trailers) {
    if (status.getCause() instanceof ConnectTimeoutException) {
      return new UnavailableException("DEADLINE_EXCEEDED", "the server is not responding");
    }
    TicketlockException error = error(status, trailers);
    // A status without a cause may not be a handshake failure: it can come from a peer that speaks
    // HTTP/2, for example with GOAWAY.
    if (hasReachedPeer && status.getCause() != null) {
      return Remedies.explainHandshake(error, endpoint);
    }
    return error;
  }

  /**
   * Returns the channel for unary calls. They share the session's connection, because a load
   * balancer could route a second one to a standby. The exception is a proxy that allows only one
   * stream, which the session occupies.
   */
  private ManagedChannel channelForCalls() {
    if (secondChannel == null && streamsMax() <= 1) {
      secondChannel = builder.build();
    }
    return secondChannel == null ? channel : secondChannel;
  }

  /** Returns the concurrent stream limit from the peer's HTTP/2 SETTINGS. */
  private int streamsMax() {
    NioSocketChannel socket = firstSocket.get();
    if (socket == null) {
      return Integer.MAX_VALUE;
    }
    Http2ConnectionHandler http2 = socket.pipeline().get(Http2ConnectionHandler.class);
    return http2 == null ? Integer.MAX_VALUE : http2.connection().local().maxActiveStreams();
  }

  /**
   * Adjusts the concurrency limit for unary calls. A proxy that closes its connections after a few
   * calls rejects the rest, which then have to wait for a retry. So {@code UNAVAILABLE} drops the
   * limit to one, and any other result raises it by one.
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
      MethodDescriptor<Q, R> method, Q request, String callToken, Call.Done done) {
    ClientCall<Q, R> call =
        channelForCalls()
            .newCall(
                method,
                CallOptions.DEFAULT.withDeadlineAfter(UNARY_TIMEOUT_SECONDS, TimeUnit.SECONDS));
    call.start(
        new ClientCall.Listener<>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            loop.post(() -> {
              if (!isClosed) {
                onCallEnded(status);
                done.accept(response, response == null ? error(status, trailers) : null);
              }
            });
          }
        },
        headers.with(callToken));
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
  }

  private void report(Runnable event) {
    loop.post(() -> {
      if (!isSessionClosed) {
        event.run();
      }
    });
  }

  /**
   * Registers gRPC's default load balancing policy, {@code pick_first}, if it is missing. Two gRPC
   * jars list their policies in service files of the same name, so in a fat jar, one file can
   * overwrite the other. Uses reflection because the provider class is only a runtime dependency.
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
      // Nothing more to try: each channel will report that the policy is missing.
    }
  }

  private static TicketlockException error(Status status, Metadata trailers) {
    return TicketlockException.fromGrpc(status.isOk() ? ENDED_EARLY : status, trailers);
  }

  /** Detects that a socket has connected, which gRPC does not report. */
  private final class ConnectWatch extends ChannelInboundHandlerAdapter {
    @Override
    public void channelActive(ChannelHandlerContext context) {
      hasReachedPeer = true;
      context.fireChannelActive();
    }
  }
}
