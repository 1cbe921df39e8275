import io.ticketlock.Client;
import io.ticketlock.ClientOptions;
import io.ticketlock.Lock;
import io.ticketlock.LockOptions;
import io.ticketlock.Observation;
import io.ticketlock.TicketlockException;
import io.ticketlock.WorkInterruptedException;
import io.ticketlock.WorkUnconfirmedException;
import java.io.IOException;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * Runs the shared tests of run, runMany, lead and withLock: reads commands from standard input, and
 * prints events.
 */
final class WorkAgent {
  private static final boolean HAS_TIMESTAMPS = System.getenv("AGENT_TIMESTAMPS") != null;
  private static final PrintStream OUTPUT =
      new PrintStream(System.out, true, StandardCharsets.UTF_8);

  /** The name of the call that the thread is making, for the observer. */
  private static final ThreadLocal<String> CALL = ThreadLocal.withInitial(() -> "-");

  private final Client client = new Client("", clientOptions());
  private final Map<String, WorkCall> calls = new ConcurrentHashMap<>();

  public static void main(String[] arguments) {
    WorkAgent agent = new WorkAgent();
    Scanner input = new Scanner(System.in, StandardCharsets.UTF_8);
    while (input.hasNextLine()) {
      agent.execute(input.nextLine().split(" ", -1));
    }
    // Like a process that dies: nothing is released.
    Runtime.getRuntime().halt(0);
  }

  private static ClientOptions clientOptions() {
    ClientOptions options = new ClientOptions();
    options.timeout(millis(System.getenv().getOrDefault("AGENT_TIMEOUT_MS", "30000")));
    return System.getenv("AGENT_OBSERVER") == null ? options : options.observer(WorkAgent::observe);
  }

  /** Prints an observation, adds metadata, and then misbehaves as the prefix of the key asks. */
  private static void observe(Observation event) {
    String key = event.key();
    OUTPUT.println(
        "@%s %s call=%s token=%s waited=%s held=%s result=%s blocker=%s"
            .formatted(
                key,
                event.kind().name().toLowerCase(Locale.ROOT),
                CALL.get(),
                event.fencingToken(),
                event.waited().toMillis(),
                event.held().toMillis(),
                event.result().isEmpty() ? "-" : event.result(),
                event
                    .blocker()
                    .map(it -> it.getOwner() + "/" + it.getMetadataOrDefault("trace", "-"))
                    .orElse("-")));

    boolean isWaiting = event.kind() == Observation.Kind.WAITING;
    if (isWaiting) {
      event.metadata().put("trace", "of-" + key);
      event.metadata().put("label", "observer");
    }
    if (key.startsWith("large/") && isWaiting) {
      event.metadata().put("padding", "x".repeat(1024));
    } else if (key.startsWith("block/") && event.kind() == Observation.Kind.GRANTED) {
      try {
        Thread.sleep(3_000);
      } catch (InterruptedException cancelled) {
        Thread.currentThread().interrupt();
      }
    } else if (key.startsWith("throw/")) {
      throw new IllegalStateException("the application has failed");
    }
  }

  private void execute(String[] command) {
    switch (command[0]) {
      case "run", "many", "lead", "with", "using" -> new WorkCall(command).start();
      case "cancel" -> calls.get(command[1]).thread.interrupt();
      case "return", "fail", "abort", "succeed", "close_in" ->
          calls.get(command[1]).steps.add(new Step(command[0], null));
      case "close" -> new Thread(this::close).start();
      default -> throw new IllegalArgumentException("unknown command " + command[0]);
    }
  }

  private void close() {
    client.close();
    OUTPUT.println("closed");
  }

  private static Duration millis(String text) {
    return Duration.ofMillis(Long.parseLong(text));
  }

  /** Derives the state of the work from the exception alone. */
  private static String describe(Exception error) {
    if (error instanceof IOException) {
      return "finished error";
    }
    if (error instanceof WorkUnconfirmedException) {
      return "finished unconfirmed";
    }
    String state = error instanceof WorkInterruptedException ? "interrupted" : "not_begun";
    return state + " " + reason(error) + " " + error;
  }

  private static String reason(Exception error) {
    if (error instanceof TicketlockException known) {
      return known.reason();
    }
    if (error instanceof InterruptedException) {
      return "CANCELLED";
    }
    return "INVALID";
  }

  /**
   * What the work does next: "return", "fail", "abort", "succeed", "close_in", or "call" with a
   * nested call.
   */
  private record Step(String action, WorkCall nested) {}

  private final class WorkCall {
    private final String form;
    private final String name;
    private final String key;
    private final Map<String, String> extras = new HashMap<>();
    private final BlockingQueue<Step> steps = new LinkedBlockingQueue<>();
    private final Thread thread = new Thread(this::callAndReport);
    private boolean isTold;

    WorkCall(String[] command) {
      form = command[0];
      name = command[1];
      key = command[2];
      for (String extra : List.of(command).subList(3, command.length)) {
        String[] option = extra.split("=", 2);
        extras.put(option[0], option.length > 1 ? option[1] : "");
      }
    }

    void start() {
      calls.put(name, this);
      if (extras.containsKey("inside")) {
        calls.get(extras.get("inside")).steps.add(new Step("call", this));
      } else {
        thread.start();
      }
    }

    /** Returns the exception of the call, or null. */
    private Exception callAndReport() {
      String enclosing = CALL.get();
      CALL.set(name);
      try {
        call();
        print("finished ok");
        return null;
      } catch (Exception error) {
        print(describe(error));
        return error;
      } finally {
        CALL.set(enclosing);
      }
    }

    private void call() throws Exception {
      Duration timeout = millis(extras.getOrDefault("deadline", String.valueOf(Long.MAX_VALUE)));
      String via = extras.get("via");
      Client chosen = via == null ? client : new Client("http://" + via, new ClientOptions());
      switch (form) {
        case "run" -> chosen.run(key, options(), timeout, lock -> work(List.of(lock)));
        case "with" ->
            chosen.withLock(
                key, options().onLost(loss -> print("told")), lock -> work(List.of(lock)));
        case "using" -> {
          try (Lock lock = chosen.lock(key, options().onLost(loss -> print("told")))) {
            work(List.of(lock));
          }
        }
        case "many" -> {
          List<String> keys = key.equals("-") ? List.of() : List.of(key.split(",", -1));
          chosen.runMany(keys, options(), timeout, locks -> work(locks.values()));
        }
        default -> chosen.lead(key, options(), lock -> work(List.of(lock)));
      }
    }

    private LockOptions options() {
      LockOptions options = new LockOptions().onQueued(ahead -> print("queued " + ahead));
      for (Map.Entry<String, String> extra : extras.entrySet()) {
        switch (extra.getKey()) {
          case "ttl" -> options.ttl(millis(extra.getValue()));
          case "wait" -> options.waitTimeout(millis(extra.getValue()));
          case "max_hold" -> options.maxHold(millis(extra.getValue()));
          case "once" -> options.once(extra.getValue());
          case "sequence" -> options.sequence(Long.parseLong(extra.getValue()));
          case "label" -> options.metadata(Map.of("label", extra.getValue()));
          case "shared" -> options.shared();
          case "reentrant" -> options.reentrant();
          default -> {
            // The others concern the call, and not its lock.
          }
        }
      }
      return options;
    }

    private Void work(Collection<Lock> locks) throws Exception {
      isTold = false;
      List<String> grants = new ArrayList<>();
      for (Lock lock : locks) {
        String previous = lock.previousOutcome().status().name().toLowerCase(Locale.ROOT);
        grants.add(
            lock.key() + "=" + lock.fencingToken() + "/" + lock.lowestValid() + "/" + previous);
      }
      print("began " + String.join(" ", grants));

      try {
        Step step = nextStep();
        while (step.nested() != null || step.action().equals("close_in")) {
          if (step.nested() == null) {
            close();
          } else {
            callNested(step.nested(), locks.iterator().next());
          }
          step = nextStep();
        }
        if (step.action().equals("fail")) {
          throw new IOException("the work has failed");
        }
        if (step.action().equals("abort")) {
          throw new InterruptedException();
        }
        if (step.action().equals("succeed")) {
          locks.iterator().next().unlock(true, "");
        }
        return null;
      } finally {
        print("leaving");
        if (isTold) {
          Thread.currentThread().interrupt();
        }
      }
    }

    private void callNested(WorkCall nested, Lock lock) throws Exception {
      // The agent has to clear the status to wait for its next step. Only a cancellation needs it.
      if (isTold && !lock.isStopRequested()) {
        Thread.currentThread().interrupt();
      }
      Exception error = nested.callAndReport();
      if (Thread.interrupted() || error instanceof InterruptedException) {
        onTold();
      }
      if (error != null && nested.extras.containsKey("escalate")) {
        throw error;
      }
    }

    private Step nextStep() {
      while (true) {
        try {
          return steps.take();
        } catch (InterruptedException signal) {
          onTold();
        }
      }
    }

    private void onTold() {
      if (!isTold) {
        isTold = true;
        print("told");
      }
    }

    private void print(String event) {
      String timestamp = HAS_TIMESTAMPS ? " @" + System.currentTimeMillis() : "";
      OUTPUT.println(name + " " + event + timestamp);
    }
  }
}
