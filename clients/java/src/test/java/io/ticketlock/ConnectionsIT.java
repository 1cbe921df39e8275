package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.SessionError;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.Welcome;
import java.io.IOException;
import java.io.InputStream;
import java.net.Authenticator;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.PasswordAuthentication;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketAddress;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.parallel.ResourceLock;

/**
 * Goal: a client finds a server that works, with the credentials of today, and only sends them
 * where they are safe. clients/java/tests/test_client_java.py provides the partitions, and the
 * addresses of {@code locks.test}.
 */
class ConnectionsIT extends WithServers {
  @Test
  void renewedCertificatesAndAuthoritiesAreUsed() throws Exception {
    String flags = "--store file:store --tls-cert cert --tls-key key --tls-client-ca cert";
    Path cert = folder.resolve("cert");
    Path key = folder.resolve("key");
    newCertificate();
    Server server = serve(flags);
    Client client =
        connect("https://" + server.address(), new ClientOptions().ca(cert).certificate(cert, key));
    Lock lock = client.lock("k");
    newCertificate();
    server.kill();
    server = serve(flags + " --listen " + server.address());
    assertTrue(lock.release());

    // An idle client only connects with its next request. Then the key is in the middle of an
    // update.
    Files.copy(key, folder.resolve("server-key"));
    Files.writeString(key, Files.readString(key).substring(0, 50));
    Future<String> warning = warning("failed to reload the TLS certificates");
    // On a busy machine, the read can finish so late that only the next connection sees it.
    while (!warning.isDone()) {
      server.kill();
      server = serve(flags.replace("key key", "key server-key") + " --listen " + server.address());
      assertTrue(client.lock("k").release());
    }
  }

  @Test
  void aNewTokenIsUsedOnAnOpenConnection() throws Exception {
    Files.writeString(
        folder.resolve("access"), "[[rule]]\nidentity = '*'\nallow = ['acquire', 'inspect']\n");
    Path token =
        Files.writeString(
            folder.resolve("token"), run(PROGRAM, "new-token", "first", "--access", "access"));
    String second = run(PROGRAM, "new-token", "second", "--access", "access");
    Client client =
        connect(serve("--access access").address(), new ClientOptions().tokenFile(token));
    Client.Work<String, RuntimeException> owner = lock -> client.get("k").getHolders(0).getOwner();
    assertTrue(client.withLock("k", owner).startsWith("first"));
    client.lock("pause");
    Files.writeString(token, second);
    // The client reads the file once a second.
    inThread(
            () -> {
              assertFails(
                  "WAIT_TIMEOUT",
                  () -> client.lock("pause", new LockOptions().waitTimeout(Duration.ofSeconds(2))));
              return null;
            })
        .get();
    assertTrue(client.withLock("k", owner).startsWith("second"));
  }

  @Test
  void aServerThatIsTooOldGetsNoCall() throws Exception {
    AtomicInteger sessions = new AtomicInteger();
    LockServiceGrpc.LockServiceImplBase service =
        new LockServiceGrpc.LockServiceImplBase() {
          @Override
          public StreamObserver<SessionRequest> session(StreamObserver<SessionResponse> responses) {
            sessions.incrementAndGet();
            return new WelcomeWithoutStore(responses);
          }
        };
    io.grpc.Server old =
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(service)
            .build()
            .start();
    closedLater(old::shutdownNow);
    String address = "127.0.0.1:" + old.getPort();
    Client client = connect(address);

    List<Executable> calls =
        List.of(
            () -> client.lock("k"),
            () -> client.get("k"),
            () -> client.unlockToken("k", 1),
            () -> client.lead("k", lock -> null));
    for (Executable call : calls) {
      TicketlockException error = assertThrows(TicketlockException.class, call);
      assertEquals("SERVER_TOO_OLD", error.reason());
      assertTrue(error.text().matches(".*" + address + ".*upgrade the server.*"), error.text());
    }
    assertEquals(calls.size(), sessions.get());
  }

  private record WelcomeWithoutStore(StreamObserver<SessionResponse> responses)
      implements StreamObserver<SessionRequest> {
    @Override
    public void onNext(SessionRequest request) {
      responses.onNext(
          SessionResponse.newBuilder().setNumber(1).setWelcome(Welcome.newBuilder()).build());
    }

    @Override
    public void onError(Throwable error) {}

    @Override
    public void onCompleted() {}
  }

  @Test
  void theNextAddressOfANameFollowsOneThatRefusesOrHangs() throws Exception {
    InetAddress[] addresses = InetAddress.getAllByName("locks.test");
    Server hanging = serve("--listen " + addresses[1].getHostAddress() + ":0");
    String port = hanging.address().replaceFirst(".*:", ":");
    serve("--listen " + addresses[2].getHostAddress() + port);
    hang(hanging);
    assertTrue(connect("locks.test" + port).lock("k").release());
  }

  /** test_client_java.py shortens the JVM's DNS cache, as the README advises. */
  @Test
  void aLockSurvivesANewAddressOfItsServer() throws Exception {
    InetAddress[] addresses = InetAddress.getAllByName("locks.test");
    String before = addresses[0].getHostAddress();
    String after = addresses[1].getHostAddress();
    Server server = serve("--store file:store --listen " + before + ":0");
    String port = server.address().replaceFirst(".*:", ":");
    setAddress("new.test", before);
    assertEquals(addresses[0], InetAddress.getByName("new.test"));
    Lock lock = connect("new.test" + port).lock("k");

    server.kill();
    serve("--store file:store --listen " + after + port);
    setAddress("new.test", after);
    assertTrue(lock.release());
  }

  @Test
  void aNameWithAnUnderscoreNeedsACertificateForIt() throws Exception {
    Path cert = folder.resolve("cert");
    newCertificate("DNS:lock_server.test");
    Path other = Files.move(cert, folder.resolve("other"));
    newCertificate("DNS:lock_server.test,DNS:*.locks.test,DNS:*.test");
    String address = serve("--tls-cert cert --tls-key key --tls-client-ca cert").address();
    String port = address.replaceFirst(".*:", ":");
    ClientOptions options = new ClientOptions().ca(cert).certificate(cert, folder.resolve("key"));
    assertTrue(connect("https://lock_server.test" + port, options).lock("k").release());
    assertTrue(connect("https://a_b.locks.test" + port, options).lock("k").release());

    options.timeout(Duration.ZERO);
    for (String name : List.of("other_server.test", "a.b_c.locks.test")) {
      Client client = connect("https://" + name + port, options);
      String message = assertThrows(UnavailableException.class, () -> client.get("k")).getMessage();
      assertTrue(message.contains("no subject alternative name " + name), message);
    }

    Client distrusting = connect("https://lock_server.test" + port, options.ca(other));
    String message =
        assertThrows(UnavailableException.class, () -> distrusting.get("k")).getMessage();
    assertTrue(message.matches("(?i).*(signature|certification path|trust anchor).*"), message);
  }

  @Test
  void anIdleHolderNoticesAServerThatHangs() throws Exception {
    Server first = serve("");
    Server second = serve("");
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    // The client would reject the pair if both servers responded when it first connects.
    hang(second);
    Client client = connect(first.address() + "," + second.address());
    client.lock("k", new LockOptions().ttl(Duration.ofHours(1)).onLost(lost::complete));
    run("sh", "-c", "kill -CONT " + second.process().pid());
    hang(first);
    // This usually takes 5 s. SessionTest checks with a clock of its own that the client does not
    // wait for the next regular heartbeat.
    assertEquals("STORE_CHANGED", lost.get(60, TimeUnit.SECONDS).reason());
  }

  @Test
  @ResourceLock("ProxySelector")
  void theProxyOfTheJvmResolvesTheName() throws Exception {
    int port = URI.create("http://" + serve("").address()).getPort();
    ServerSocket proxy = closedLater(new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1")));
    ProxySelector usual = ProxySelector.getDefault();
    closedLater(() -> ProxySelector.setDefault(usual));
    ProxySelector.setDefault(
        new ProxySelector() {
          @Override
          public List<Proxy> select(URI uri) {
            boolean isHidden = "hidden.test".equals(uri.getHost());
            return List.of(
                isHidden
                    ? new Proxy(Proxy.Type.HTTP, proxy.getLocalSocketAddress())
                    : Proxy.NO_PROXY);
          }

          @Override
          public void connectFailed(URI uri, SocketAddress address, IOException error) {}
        });
    closedLater(() -> Authenticator.setDefault(null));
    Authenticator.setDefault(
        new Authenticator() {
          @Override
          protected PasswordAuthentication getPasswordAuthentication() {
            return new PasswordAuthentication("ann", "secret".toCharArray());
          }
        });
    CompletableFuture<String> request = new CompletableFuture<>();
    inThread(() -> {
      while (true) {
        Socket client = proxy.accept();
        inThread(() -> tunnel(client, port, request));
      }
    });
    assertTrue(connect("hidden.test:8476").lock("k").release());
    assertTrue(request.get().startsWith("CONNECT hidden.test:8476 "));
    assertTrue(request.get().contains("Proxy-Authorization: Basic YW5uOnNlY3JldA=="));
  }

  @Test
  void aClientFollowsAPrefixThereAndBack() throws Exception {
    String store = System.getenv("PARTITIONS_STORE");
    String start = System.getenv("PARTITION_DEFAULT");
    ClientOptions following = new ClientOptions().followPartitions(true);
    Client plain = connect(start);
    Client orders = connect(System.getenv("PARTITION_ORDERS"));
    Client client = connect(start, following);
    run(PROGRAM, "move", "orders/", "orders", "--store", store);
    assertFails("WRONG_PARTITION", () -> plain.lock("orders/1"));
    assertEquals(
        1,
        client.<Integer, RuntimeException>withLock(
            "orders/1", lock -> orders.get("orders/1").getHoldersCount()));
    assertTrue(connect(start, following).unlockToken("orders/2", orders.lock("orders/2").detach()));
    // The first call finds the partition in the middle of a chain, and the second one knows it.
    Client several = connect(start, following);
    List<String> keys = List.of("a", "b", "orders/3", "orders/4", "orders/5", "y", "z");
    for (int call = 0; call < 2; call++) {
      assertEquals(keys, several.runMany(keys, locks -> List.copyOf(locks.keySet())));
    }
    run(PROGRAM, "move", "orders/", "default", "--store", store);
    assertEquals(
        1,
        client.<Integer, RuntimeException>withLock(
            "orders/1", lock -> plain.get("orders/1").getHoldersCount()));
  }

  @Test
  void aPartitionIsOnlyFollowedToSafeAddresses() {
    ClientOptions following = new ClientOptions().followPartitions(true);
    assertTrue(follows(following, "http://a.test:1", "http://b.test:1"));
    assertFalse(follows(following, "https://a.test:1", "http://127.0.0.1:1"));
    following.token("secret");
    assertFalse(follows(following, "http://127.0.0.1:1", "http://b.test:1"));
    assertTrue(follows(following, "http://127.0.0.1:1", "http://b.test:1,https://c.test:1"));
  }

  @Test
  void aStandbyCannotLeadHeadersOutOfTls() {
    ClientOptions options = new ClientOptions();
    assertTrue(followsStandby(options, "https://a.test:1", "http://b.test:1"));
    options.header("x-api-key", "secret");
    assertFalse(followsStandby(options, "https://a.test:1,http://c.test:1", "http://b.test:1"));
    assertTrue(followsStandby(options, "https://a.test:1", "https://b.test:1"));
    assertTrue(followsStandby(options, "https://a.test:1", "http://127.0.0.1:1"));
    assertTrue(followsStandby(options, "http://a.test:1", "http://b.test:1"));
  }

  /** The first of the endpoints is the standby. Opens no connection. */
  private static boolean followsStandby(ClientOptions options, String endpoints, String named) {
    SessionError error =
        SessionError.newBuilder()
            .setReason("NOT_ACTIVE")
            .putMetadata("active_server", named)
            .build();
    Settings settings = new Settings(endpoints, options);
    Servers servers = new Servers(settings, settings.endpoints);
    servers.failOver(TicketlockException.fromSession(error), null, 0);
    return servers.current().equals(Endpoint.parse(named));
  }

  /** Opens no connection. */
  private static boolean follows(ClientOptions options, String source, String named) {
    TicketlockException error =
        TicketlockException.fromSession(
            SessionError.newBuilder()
                .setReason("WRONG_PARTITION")
                .putAllMetadata(Map.of("endpoints", named))
                .build());
    return new Partitions(new Settings("127.0.0.1:1", options))
        .follow("k", error, Endpoint.parse(source), 0);
  }

  private static long tunnel(Socket client, int port, CompletableFuture<String> request)
      throws IOException {
    try (client;
        Socket server = new Socket("127.0.0.1", port)) {
      InputStream input = client.getInputStream();
      StringBuilder head = new StringBuilder();
      while (head.indexOf("\r\n\r\n") < 0) {
        head.append((char) input.readNBytes(1)[0]);
      }
      request.complete(head.toString());
      client.getOutputStream().write("HTTP/1.1 200 OK\r\n\r\n".getBytes(StandardCharsets.US_ASCII));
      inThread(() -> server.getInputStream().transferTo(client.getOutputStream()));
      return input.transferTo(server.getOutputStream());
    }
  }

  /** Replaces the JVM's file of hosts in one step, because other tests read it. */
  private static void setAddress(String name, String address) throws IOException {
    Path hosts = Path.of(System.getProperty("jdk.net.hosts.file"));
    List<String> lines = new ArrayList<>(Files.readAllLines(hosts));
    lines.removeIf(line -> line.contains(" " + name));
    lines.add(address + " " + name);
    Path next = Files.write(hosts.resolveSibling("next-hosts"), lines);
    Files.move(next, hosts, StandardCopyOption.ATOMIC_MOVE);
  }

  private void hang(Server server) throws Exception {
    run("sh", "-c", "kill -STOP " + server.process().pid());
  }
}
