// Runs code under a lock, without failover. docs/guides/stubs.md describes its limits.

import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.StatusException;
import io.grpc.stub.BlockingClientCall;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.LockResponse;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.LockServiceGrpc.LockServiceBlockingV2Stub;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResult;

void withLock(LockServiceBlockingV2Stub locks, String key, LongConsumer work) throws Exception {
  var events = locks.lock(LockRequest.newBuilder().setKey(key).setOwner("worker").build());
  try {
    LockResponse event;
    do {
      event = events.read();
      if (event == null) {
        throw new IllegalStateException("the lock was not acquired");
      }
    } while (!event.hasGranted());
    Thread.startVirtualThread(() -> keepReading(events));

    long token = event.getGranted().getFencingToken();
    try {
      work.accept(token);
    } finally {
      var request = UnlockRequest.newBuilder().setKey(key).setFencingToken(token).build();
      if (locks.unlock(request).getResult() != UnlockResult.UNLOCK_RESULT_RELEASED) {
        throw new IllegalStateException("the lock was lost");
      }
    }
  } finally {
    events.cancel("done", null);
  }
}

void keepReading(BlockingClientCall<?, LockResponse> events) {
  try {
    while (events.read() != null) {}
  } catch (InterruptedException | StatusException _) {
    // The response to Unlock tells whether the lock was lost.
  }
}

void main() throws Exception {
  var channel =
      Grpc.newChannelBuilder("127.0.0.1:8476", InsecureChannelCredentials.create()).build();
  var locks = LockServiceGrpc.newBlockingV2Stub(channel);
  withLock(locks, "jobs/daily", token -> IO.println("working with token " + token));
}
