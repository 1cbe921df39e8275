package io.ticketlock;

import io.grpc.CallOptions;
import io.grpc.ChannelCredentials;
import io.grpc.ClientCall;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import io.ticketlock.v1.GetServerInfoRequest;
import io.ticketlock.v1.LockServiceGrpc;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * The connections to one or more servers with the same store, of which one is active. An address can be a load
 * balancer, so a new connection to the same address can reach another server.
 *
 * <p>Invariant: after the constructor, only the thread of the executor uses this object. All results arrive there, too.
 */
final class Servers {
    static final long CALL_MS = 2_000;
    static final long RETRY_MS = 200;
    static final Status ENDED_EARLY = Status.UNKNOWN.withDescription("the call has ended without a result");
    /** Proxies allow about 100 concurrent calls per connection. Further calls would wait until a lock ends. */
    private static final int CALLS_MAX = 90;
    /** A route is used for at least this time, so that many failing calls do not open a connection each. */
    private static final long ROUTE_MS = 100;
    /**
     * The minimum time between two probes of an address. With a probe before each retry, a round-robin balancer could
     * send all probes to the active server, and all retries to the standby.
     */
    private static final long PROBE_MS = 1_000;
    private static final Metadata.Key<String> AUTHORIZATION =
            Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

    /** Connections to one address, which are replaced together after a failure. */
    static final class Route {
        private final URI endpoint;
        private final long created = Clock.millis();
        private final List<ManagedChannel> channels = new ArrayList<>();
        /** Set after a failure: the address of the route that replaces this one. */
        private URI nextEndpoint;

        private Route(URI endpoint) {
            this.endpoint = endpoint;
        }
    }

    private final List<URI> endpoints;
    /** The number of calls in progress on each open channel. Those of earlier routes stay open until it is zero. */
    private final Map<ManagedChannel, Integer> calls = new HashMap<>();
    /** The times of recent probes. */
    private final Map<URI, Long> probed = new HashMap<>();
    private final Executor executor;
    /** Runs retries, also those that are scheduled when the executor is shut down. */
    private final Executor afterPause;
    private final Token token;
    private final Tls tlsFiles;
    /** Loaded for the first address with https. */
    private ChannelCredentials tls;
    private Route current;
    /** The active server according to a standby. It may be unreachable, so calls only go there after a probe. */
    private URI advertised;
    private boolean isClosed;

    Servers(String endpoints, ClientOptions options, ScheduledExecutorService executor) {
        this.executor = executor;
        afterPause = task -> executor.schedule(task, RETRY_MS, TimeUnit.MILLISECONDS);
        tlsFiles = new Tls(options.ca, options.cert, options.certKey, options.isCertInherited);
        this.endpoints = Stream.of(endpoints, ClientOptions.variable("TICKETLOCK_ENDPOINT"))
                .map(urls -> Stream.of(urls.split(",")).map(String::strip).filter(url -> !url.isEmpty()))
                .map(urls -> urls.map(this::parse).distinct().toList())
                .filter(urls -> !urls.isEmpty())
                .findFirst()
                .orElse(List.of(URI.create("http://127.0.0.1:8476")));
        token = new Token(options, this.endpoints);
        current = new Route(this.endpoints.get(0));
        // The first channel loads the library, which must not count against the timeout of a request.
        // This also throws if the library cannot use an endpoint. No connection is opened yet.
        this.endpoints.forEach(endpoint -> countCalls(connect(new Route(endpoint)), 0));
    }

    /** Returns the route for the next call. */
    Route route() {
        if (current.nextEndpoint != null && Clock.millis() >= current.created + ROUTE_MS) {
            switchTo(new Route(current.nextEndpoint));
        }
        return current;
    }

    /** Starts a call. Its connection stays open until it ends, even if the route is replaced. */
    <Q, R> ClientCall<Q, R> start(Route route, MethodDescriptor<Q, R> method, Q request, CallOptions options,
            Consumer<R> onResponse, Consumer<Throwable> onError, Runnable onCompleted) {
        ManagedChannel channel =
                route.channels.stream().filter(it -> calls.get(it) < CALLS_MAX).findFirst().orElseGet(() -> connect(route));
        countCalls(channel, 1);
        Metadata headers = new Metadata();
        String secret = token.current();
        if (!secret.isEmpty()) {
            headers.put(AUTHORIZATION, "Bearer " + secret);
        }
        ClientCall<Q, R> call = MetadataUtils.newAttachHeadersInterceptor(headers).interceptCall(method, options, channel);
        ClientCalls.asyncServerStreamingCall(call, request, new StreamObserver<>() {
            @Override
            public void onNext(R response) {
                onResponse.accept(response);
            }

            @Override
            public void onError(Throwable error) {
                countCalls(channel, -1);
                onError.accept(error);
            }

            @Override
            public void onCompleted() {
                countCalls(channel, -1);
                onCompleted.run();
            }
        });
        return call;
    }

    /** Repeats a call until a server answers, or the time is over. With {@code retriesAll}, also after errors of the server. */
    <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long deadline, boolean retriesAll) {
        CompletableFuture<R> result = new CompletableFuture<>();
        attempt(method, request, deadline, retriesAll, result);
        return result;
    }

    private <Q, R> void attempt(MethodDescriptor<Q, R> method, Q request, long deadline, boolean retriesAll, CompletableFuture<R> result) {
        if (isClosed) {
            result.completeExceptionally(new UnavailableException("UNAVAILABLE", "the client is closed"));
            return;
        }
        Route route = route();
        long milliseconds = Math.max(10, Math.min(CALL_MS, deadline - Clock.millis()));
        callOnce(route, method, request, milliseconds).whenComplete((response, error) -> {
            if (error == null) {
                result.complete(response);
                return;
            }
            if (!isClosed && (TicketlockException.isTransient(error) || retriesAll)) {
                failOver(route, error, false);
                if (Clock.millis() + RETRY_MS <= deadline) {
                    afterPause.execute(() -> attempt(method, request, deadline, retriesAll, result));
                    return;
                }
            }
            result.completeExceptionally(TicketlockException.fromGrpc(error));
        });
    }

    private <Q, R> CompletableFuture<R> callOnce(Route route, MethodDescriptor<Q, R> method, Q request, long milliseconds) {
        CompletableFuture<R> result = new CompletableFuture<>();
        CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(milliseconds, TimeUnit.MILLISECONDS);
        start(route, method, request, options, result::complete, result::completeExceptionally, () -> {
            if (!result.isDone()) {
                result.completeExceptionally(ENDED_EARLY.asRuntimeException());
            }
        });
        return result;
    }

    /**
     * Makes further calls use a new connection, unless another request has already done so, and looks for the active
     * server.
     */
    void failOver(Route failed, Throwable error, boolean keepAddress) {
        if (failed != current || failed.nextEndpoint != null) {
            return;
        }
        if (keepAddress) {
            failed.nextEndpoint = failed.endpoint;
            return;
        }
        failed.nextEndpoint = endpoints.get((endpoints.indexOf(failed.endpoint) + 1) % endpoints.size());
        probe(TicketlockException.fromGrpc(error).reason().equals("NOT_ACTIVE") ? failed.endpoint : advertised);
    }

    /**
     * Switches to this address if the active server responds there. If a standby does, probes the address that it
     * names. After an error, the calls continue with the configured addresses.
     */
    private void probe(URI endpoint) {
        long now = Clock.millis();
        probed.values().removeIf(time -> now >= time + PROBE_MS);
        if (endpoint == null || isClosed || probed.putIfAbsent(endpoint, now) != null) {
            return;
        }
        Route route = new Route(endpoint);
        GetServerInfoRequest request = GetServerInfoRequest.getDefaultInstance();
        // Order: this runs before the call ends, which would close the channel.
        callOnce(route, LockServiceGrpc.getGetServerInfoMethod(), request, CALL_MS).thenAccept(info -> {
            if (info.getActive()) {
                switchTo(route);
            } else if (!info.getActiveServer().isEmpty()) {
                URI named = parse(info.getActiveServer());
                token.checkEncryption(named);
                // Order: an address that the library cannot use throws here, and is not remembered.
                probe(named);
                advertised = named;
            }
        });
    }

    private void switchTo(Route route) {
        Route old = current;
        current = route;
        old.channels.forEach(channel -> countCalls(channel, 0));
    }

    /** Changes the number of calls of a channel, and closes it if it is not needed any more. */
    private void countCalls(ManagedChannel channel, int change) {
        if (calls.merge(channel, change, Integer::sum) == 0 && !current.channels.contains(channel)) {
            calls.remove(channel);
            channel.shutdownNow();
        }
    }

    /** Closes the connections. All calls fail. */
    CompletableFuture<Void> close() {
        isClosed = true;
        calls.keySet().forEach(ManagedChannel::shutdownNow);
        try {
            // Order: the executor must not be shut down before it has received the results of all calls.
            for (ManagedChannel channel : calls.keySet()) {
                channel.awaitTermination(CALL_MS, TimeUnit.MILLISECONDS);
            }
        } catch (InterruptedException error) {
            throw new IllegalStateException("nobody interrupts the thread of the client", error);
        }
        return CompletableFuture.completedFuture(null);
    }

    private URI parse(String url) {
        URI endpoint = URI.create(url.contains("://") ? url : "http://" + url);
        boolean isEncrypted = "https".equals(endpoint.getScheme());
        if (endpoint.getHost() == null || endpoint.getPort() == -1 || !isEncrypted && !"http".equals(endpoint.getScheme())) {
            throw new IllegalArgumentException(
                    "endpoint \"" + url + "\": expected http://HOST:PORT or https://HOST:PORT");
        }
        return endpoint;
    }

    /** Adds a channel to a route. */
    private ManagedChannel connect(Route route) {
        URI endpoint = route.endpoint;
        boolean isEncrypted = endpoint.getScheme().equals("https");
        if (isEncrypted && tls == null) {
            tls = tlsFiles.load();
        }
        ChannelCredentials credentials = isEncrypted ? tls : InsecureChannelCredentials.create();
        ManagedChannel channel = Grpc.newChannelBuilderForAddress(endpoint.getHost(), endpoint.getPort(), credentials)
                .executor(executor)
                // Without pings, a server that hangs and a broken network would go unnoticed. The library does not allow a shorter time.
                .keepAliveTime(10, TimeUnit.SECONDS)
                .keepAliveTimeout(1, TimeUnit.SECONDS)
                .keepAliveWithoutCalls(true)
                .build();
        route.channels.add(channel);
        calls.put(channel, 0);
        return channel;
    }
}
