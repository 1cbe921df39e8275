// Replaces `main` of the minimal program. See driver.py.

final CompletableFuture<Void> gate = new CompletableFuture<>();

void work(String key, long token) {
  IO.println("enter " + key + " " + token);
  gate.join();
  IO.println("leave " + key);
  if (key.equals("failing")) {
    throw new IllegalStateException("the work failed");
  }
}

void run(LockServiceBlockingV2Stub locks, String key, int rounds) {
  try {
    for (int round = 0; round < rounds; round++) {
      withLock(locks, key, token -> work(key, token));
    }
    IO.println("done ok");
  } catch (Exception error) {
    IO.println("done failed " + error);
  }
}

void main() {
  var credentials = InsecureChannelCredentials.create();
  var channel = Grpc.newChannelBuilder("127.0.0.1:8476", credentials).build();
  var locks = LockServiceGrpc.newBlockingV2Stub(channel);
  for (String line = IO.readln(); line != null; line = IO.readln()) {
    String[] words = line.split(" ");
    if (words[0].equals("lock")) {
      Thread.startVirtualThread(() -> run(locks, words[1], Integer.parseInt(words[2])));
    } else {
      gate.complete(null);
    }
  }
}
