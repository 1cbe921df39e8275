package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: a re-entry never replaces a lost lock unnoticed, and a reader never counts as a writer. */
class ReentryIT extends WithServers {
  private final BlockingQueue<LockLostException> losses = new LinkedBlockingQueue<>();
  private final LockOptions options = new LockOptions().reentrant().onLost(losses::add);
  private Server server;
  private Client client;
  private Client other;

  @BeforeEach
  void start() throws IOException {
    server = serve("");
    client = connect(server.address());
    other = connect(server.address());
  }

  @Test
  void aReentryFailsUntilAllEntriesAreUnlocked() throws Exception {
    ReentrantKeyLock lock = client.reentrantLock("k", options);
    lock.lock();
    lock.lock();
    lose(lock.fencingToken());
    assertFails("UNLOCKED", lock::lock);
    assertFails("UNLOCKED", lock::tryLock);
    assertFails("UNLOCKED", lock::unlock);
    assertFails("UNLOCKED", () -> lock.tryLock(1, TimeUnit.SECONDS));
    assertFails("UNLOCKED", lock::unlock);
    assertTrue(lock.tryLock());
  }

  @Test
  void aLoopThatReadsTheLossLocksAfresh() throws Exception {
    ReentrantKeyLock lock = client.reentrantLock("k", options);
    for (int turn = 0; turn < 3; turn++) {
      assertFalse(lock.isHeldByCurrentThread());
      lock.lock();
      lose(lock.fencingToken());
      assertFails("UNLOCKED", lock::lock);
    }
  }

  @Test
  void callbacksAndTheReadingsOfOtherThreadsDoNotCount() throws Exception {
    CompletableFuture<Lock> granted = new CompletableFuture<>();
    Lock lock =
        client.lock(
            "k",
            new LockOptions()
                .onLost(loss -> {
                  granted.join().isHeld();
                  granted.join().release();
                  losses.add(loss);
                }));
    granted.complete(lock);
    lose(lock.fencingToken());
    assertFalse(inThread(lock::isHeld).get());
    assertTrue(inThread(() -> client.lock("k", options).release()).get());
    assertFails("UNLOCKED", () -> client.lock("k", options));
    assertEquals(Duration.ZERO, lock.validFor());
    assertTrue(client.lock("k", options).release());
  }

  @Test
  void insideABlockAReentryFailsEachTime() throws Exception {
    Client.Task<InterruptedException> block =
        lock -> {
          lose(lock.fencingToken());
          assertFalse(lock.isHeld());
          assertFalse(lock.release());
          assertFails("UNLOCKED", () -> client.lock("k", options));
          assertFails("UNLOCKED", client.reentrantLock("k")::lock);
        };
    assertFails("UNLOCKED", () -> client.runWithLock("k", options, block));
    assertTrue(client.lock("k", options).release());
  }

  @Test
  void aNewLockReplacesTheLostOne() throws Exception {
    lose(client.lock("k", options).fencingToken());
    assertEquals(client.lock("k").fencingToken(), client.lock("k", options).fencingToken());
  }

  @Test
  void onlyTheThreadsOwnUnlockByTokenLetsItLockAfresh() throws Exception {
    client.unlockToken("k", client.lock("k", options).fencingToken());
    losses.take();

    long token = client.lock("k", options).fencingToken();
    inThread(() -> client.unlockToken("k", token)).get();
    losses.take();
    client.unlockToken("k", token - 1);
    assertFails("UNLOCKED", () -> client.lock("k", options));

    assertFalse(client.unlockToken("k", token));
    assertTrue(client.lock("k", options).release());
  }

  @Test
  void thePlainObjectUnlocksAPermit() {
    client.reentrantLock("k", new LockOptions().permits(1, 3)).lock();
    ReentrantKeyLock plain = client.reentrantLock("k");
    assertFalse(plain.isHeldByCurrentThread());
    plain.unlock();
    assertEquals(0, client.get("k").getHoldersCount());
    assertThrows(IllegalMonitorStateException.class, plain::unlock);
  }

  @Test
  void aReaderDoesNotHaveTheWriteLock() throws Exception {
    ReentrantKeyLock write = client.reentrantLock("k");
    client.reentrantLock("k", new LockOptions().shared()).lock();
    assertFalse(write.isHeldByCurrentThread());
    assertThrows(IllegalMonitorStateException.class, write::unlock);
    assertFalse(write.tryLock());
    assertFalse(write.tryLock(1, TimeUnit.DAYS));
    assertFails("MODE_MISMATCH", write::lock);
    client.reentrantLock("k", new LockOptions().shared()).unlock();
    assertTrue(write.tryLock());
  }

  @Test
  void aWriterThatReadsStaysExclusive() throws Exception {
    LockOptions shared = new LockOptions().shared();
    ReentrantKeyLock write = client.reentrantLock("k");
    ReentrantKeyLock read = client.reentrantLock("k", shared);
    write.lock();
    read.lock();
    assertEquals(write.fencingToken(), read.fencingToken());
    write.unlock();
    assertTrue(read.isHeldByCurrentThread());
    assertNull(other.tryLock("k", shared));
    read.unlock();
    assertNotNull(other.tryLock("k"));
  }

  private void lose(long token) throws InterruptedException {
    assertTrue(other.unlockToken("k", token));
    losses.take();
  }
}
