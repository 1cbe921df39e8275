package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

/**
 * Goal: a lock knows its member of a pool, and a request learns about the freezes and promotions
 * that affect it.
 */
class PoolsIT extends WithServers {
  @Test
  void membersSurviveARestart() throws Exception {
    Server server = serve("--store file:store");
    Client client = connect(server.address());
    LockOptions member = new LockOptions().poolMember();
    operate(server, "pool set k --members a,b");
    assertEquals(Optional.of("a"), client.lock("k", member).member());
    Lock second = client.tryLock("k", member);
    assertEquals(Optional.of("b"), second.member());
    assertEquals(Optional.empty(), client.lock("other").member());
    BlockingQueue<WaitStatus> statuses = new LinkedBlockingQueue<>();
    Future<Lock> waiter =
        inThread(() -> client.lock("k", new LockOptions().poolMember().onWait(statuses::add)));
    assertEquals(Optional.empty(), statuses.take().freeze());

    server.kill();
    serve("--store file:store --listen " + server.address());
    second.unlock();
    assertEquals(Optional.of("b"), waiter.get().member());
    ReentrantKeyLock again = client.reentrantLock("k", member);
    again.lock();
    assertEquals(Optional.of("a"), again.member());
    assertEquals(List.of("a"), again.members());
    assertEquals(List.of(), client.lock("plain").members());
  }

  @Test
  void aRefusalNamesTheFreeze() throws Exception {
    Server server = serve("");
    Client client = connect(server.address());
    operate(server, "freeze deploy/ --for 1h --reason release");
    assertNull(client.tryLock("deploy/web"));
    for (Duration timeout : List.of(Duration.ZERO, Duration.ofMillis(50))) {
      LockOptions options = new LockOptions().waitTimeout(timeout);
      String message =
          assertThrows(NotAcquiredException.class, () -> client.lock("deploy/web", options))
              .getMessage();
      assertTrue(message.matches(".*alice: frozen until \\d{4}-\\S+: release"), message);
    }
  }

  @Test
  void aWaiterSeesAFreezeAndAPromotion() throws Exception {
    Server server = serve("");
    Client client = connect(server.address(), new ClientOptions().owner("ci"));
    Lock holder = client.lock("deploy/web");
    operate(server, "freeze deploy/ --for 1h --reason release");
    BlockingQueue<WaitStatus> ofBuild = new LinkedBlockingQueue<>();
    Future<Lock> build =
        inThread(() -> client.lock("deploy/web", new LockOptions().onWait(ofBuild::add)));
    WaitStatus.Freeze freeze = ofBuild.take().freeze().orElseThrow();
    assertEquals(List.of("alice", "release"), List.of(freeze.by(), freeze.reason()));
    assertEquals(1, Math.round(Duration.between(Instant.now(), freeze.until()).toMinutes() / 60.0));
    BlockingQueue<WaitStatus> ofHotfix = new LinkedBlockingQueue<>();
    Future<Lock> hotfix =
        inThread(() -> client.lock("deploy/web", new LockOptions().onWait(ofHotfix::add)));
    assertEquals(1, ofHotfix.take().ahead());

    operate(
        server,
        "promote deploy/web --reason hotfix --ticket "
            + client.get("deploy/web").getWaiters(1).getTicket());
    assertEquals(new WaitStatus.Promotion("alice", "hotfix", "ci", false), nextPromotion(ofBuild));
    assertEquals(new WaitStatus.Promotion("alice", "hotfix", "ci", true), nextPromotion(ofHotfix));
    holder.unlock();
    hotfix.get().unlock();
    operate(server, "thaw deploy/");
    assertTrue(build.get().isHeld());
  }

  private void operate(Server server, String arguments) throws Exception {
    List<String> command = new ArrayList<>(List.of(PROGRAM));
    command.addAll(
        List.of((arguments + " --owner alice --endpoint http://" + server.address()).split(" ")));
    run(command.toArray(String[]::new));
  }

  private static WaitStatus.Promotion nextPromotion(BlockingQueue<WaitStatus> statuses)
      throws InterruptedException {
    Optional<WaitStatus.Promotion> promotion = Optional.empty();
    while (promotion.isEmpty()) {
      promotion = statuses.take().promotion();
    }
    return promotion.get();
  }
}
