package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertSame;

import io.grpc.Status;
import io.ticketlock.v1.Refused;
import io.ticketlock.v1.RefusedReason;
import io.ticketlock.v1.SessionError;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/**
 * Goal: each ending of a run is concluded as in the table of all clients, which explains the words.
 * The variable ENDINGS_TABLE names tests/client_scenarios/services/endings.txt.
 */
class EndingsIT {
  private static final String VALUE = "the value";

  @ParameterizedTest
  @MethodSource("rows")
  void anEndingHasTheResultOfItsRow(Map<String, String> row) {
    Ending<String> ending = ending(row);
    assertEquals(row.get("result"), describeConclusion(ending), row::toString);
    assertEquals(isYes(row.get("again")), ending.queuesAgain(), row::toString);
  }

  static List<Map<String, String>> rows() throws IOException {
    String path = Objects.requireNonNull(System.getenv("ENDINGS_TABLE"), "set ENDINGS_TABLE");
    List<String[]> lines =
        Files.readAllLines(Path.of(path)).stream()
            .filter(line -> !line.isBlank() && !line.startsWith("#"))
            .map(line -> line.split("\\s+"))
            .toList();

    List<Map<String, String>> rows = new ArrayList<>();
    for (String[] cells : lines.subList(1, lines.size())) {
      Map<String, String> row = new LinkedHashMap<>();
      for (int column = 0; column < cells.length; column++) {
        row.put(lines.get(0)[column], cells[column]);
      }
      List<String> clients = List.of(row.get("clients").split(","));
      if (clients.contains("all") || clients.contains("java")) {
        rows.add(row);
      }
    }
    return rows;
  }

  private static Ending<String> ending(Map<String, String> row) {
    String[] work = row.get("work").split(":");
    String stop = row.get("stop").toUpperCase(Locale.ROOT);
    Ending.Cause cause = stop.equals("-") ? null : Ending.Cause.valueOf(stop);
    NotAcquiredException revocation =
        isYes(row.get("revoked")) ? new NotAcquiredException("REVOKED", "asked") : null;
    boolean isOnlyRecorded = row.get("job").equals("log");
    boolean mustFinish = !isOnlyRecorded && isYes(row.get("job"));
    boolean isJob = mustFinish || isOnlyRecorded;

    if (row.get("locks").equals("-")) {
      Ending.Refusal refusal = new Ending.Refusal(refusal(work), work[0].equals("reentry"));
      return new Ending<>(refusal, null, cause, revocation, List.of(), isJob, mustFinish);
    }
    List<Release> releases = new ArrayList<>();
    for (String lock : row.get("locks").split(",")) {
      releases.add(release(lock.split(":")));
    }
    return new Ending<>(null, result(work), cause, revocation, releases, isJob, mustFinish);
  }

  private static Ending.Result<String> result(String[] words) {
    Throwable error =
        switch (words[0]) {
          case "value" -> null;
          case "error" -> new IOException();
          case "nested" -> new NotAcquiredException(words[1], "nested");
          case "exit" -> new StackOverflowError();
          default -> throw new IllegalArgumentException(words[0]);
        };
    return new Ending.Result<>(error == null ? VALUE : null, error, 0);
  }

  private static TicketlockException refusal(String[] words) {
    return switch (words[0]) {
      case "not_acquired" -> notAcquired(words[1]);
      case "status" -> TicketlockException.fromSession(status(words[1], words[2]).build());
      case "busy" ->
          TicketlockException.fromSession(
              status("RESOURCE_EXHAUSTED", words[1])
                  .setRetryAfter(Messages.toProto(Duration.ofSeconds(1)))
                  .build());
      case "lost", "reentry" -> new LockLostException(words[1], "lost");
      case "closed" -> Sessions.closedBeforeWork();
      default -> throw new IllegalArgumentException(words[0]);
    };
  }

  private static NotAcquiredException notAcquired(String reason) {
    // The client has another name for this reason than the server.
    String name = reason.equals("DISCONNECTED") ? "NOT_HELD" : reason;
    Refused refused =
        Refused.newBuilder().setReason(RefusedReason.valueOf("REFUSED_REASON_" + name)).build();
    return ticket().refusal(refused);
  }

  private static Ticket ticket() {
    return new Ticket(null, "k", new LockOptions().terms, true, Clock.NEVER);
  }

  private static SessionError.Builder status(String code, String reason) {
    return SessionError.newBuilder().setCode(Status.Code.valueOf(code).value()).setReason(reason);
  }

  private static Release release(String[] words) {
    LockLostException loss = words.length > 1 ? new LockLostException(words[1], "lost") : null;
    return switch (words[0]) {
      case "held" -> Release.judge("k", null, null, Messages.SUCCESS);
      case "released" -> Release.judge("k", null, null, Messages.FAILURE);
      case "unconfirmed" -> Release.judge("k", null, null, null);
      case "lost", "ending" -> Release.judge("k", loss, loss, null);
      case "forgotten" -> Release.judge("k", null, ticket().forgotten(), null);
      case "late" -> Release.judge("k", null, loss, null);
      default -> throw new IllegalArgumentException(words[0]);
    };
  }

  private static String describeConclusion(Ending<String> ending) {
    try {
      assertSame(VALUE, ending.conclude());
      return "value";
    } catch (WorkInterruptedException error) {
      Throwable thrown = ending.result().error();
      if (thrown != null) {
        assertSame(thrown, error.getCause());
      }
      return "interrupted:" + error.reason();
    } catch (WorkUnconfirmedException error) {
      assertSame(VALUE, error.value());
      return "unconfirmed";
    } catch (Exception | StackOverflowError error) {
      boolean isRefused = ending.refusal() != null;
      assertSame(isRefused ? ending.refusal().error() : ending.result().error(), error);
      return isRefused ? "refusal" : "error";
    }
  }

  private static boolean isYes(String word) {
    return switch (word) {
      case "yes" -> true;
      case "no" -> false;
      default -> throw new IllegalArgumentException(word);
    };
  }
}
