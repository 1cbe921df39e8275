package io.ticketlock;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * Runs the application's function for the token in a separate thread, because it can be slow. A
 * call only starts after the previous one has ended or was given up, and only the loop may start
 * one.
 */
final class TokenFunction {
  /** A call gets at least this time, because the client's timeout can be zero. */
  private static final long TIMEOUT_MIN_NANOS = TimeUnit.SECONDS.toNanos(5);

  /** Limits the threads of calls that hang and ignore their interrupt. */
  private static final int THREADS_MAX = 16;

  private static final Result LATE = Result.failure("tokenFunction: timed out");

  /** Either the token or the problem is empty. */
  private record Result(String token, String problem) {
    static Result failure(String problem) {
      return new Result("", problem);
    }
  }

  private final Callable<String> function;
  private final long timeoutNanos;
  private final List<Thread> threads = new ArrayList<>();
  private CompletableFuture<Void> call = CompletableFuture.completedFuture(null);

  /** The latest valid result, which is empty before the first one. */
  private volatile String token = "";

  /** Why the latest call has failed, or empty. */
  private volatile String problem = "";

  TokenFunction(Callable<String> function, long timeoutNanos) {
    this.function = function;
    this.timeoutNanos = Math.max(timeoutNanos, TIMEOUT_MIN_NANOS);
  }

  String token() {
    return token;
  }

  boolean hasFailed() {
    return !problem.isEmpty();
  }

  String problem() {
    return problem.isEmpty() ? LATE.problem() : problem;
  }

  /**
   * Starts a call unless one is running. The result completes when that call has ended or was given
   * up.
   */
  CompletableFuture<Void> call() {
    threads.removeIf(thread -> !thread.isAlive());
    if (call.isDone() && threads.size() < THREADS_MAX) {
      call = start();
    }
    return call;
  }

  private CompletableFuture<Void> start() {
    CompletableFuture<Result> pending = new CompletableFuture<>();
    Thread thread = Loop.daemon(() -> pending.complete(run()), "ticketlock-token");
    thread.start();
    threads.add(thread);
    pending.completeOnTimeout(LATE, timeoutNanos, TimeUnit.NANOSECONDS);
    return pending.thenAccept(result -> onResult(result, thread));
  }

  private Result run() {
    String result;
    try {
      result = function.call();
    } catch (Exception | Error error) {
      // The message could quote a token or the credentials for it.
      return Result.failure("tokenFunction: failed with " + error.getClass().getName());
    }
    try {
      String cleaned = Token.clean(result == null ? "" : result, "tokenFunction");
      if (cleaned.isEmpty()) {
        return Result.failure("tokenFunction: returned an empty token");
      }
      return new Result(cleaned, "");
    } catch (IllegalArgumentException error) {
      return Result.failure(error.getMessage());
    }
  }

  private void onResult(Result result, Thread thread) {
    if (result.equals(LATE)) {
      thread.interrupt();
    }
    if (result.problem().isEmpty()) {
      token = result.token();
    } else if (!token.isEmpty() && !result.problem().equals(problem)) {
      // Without a previous token, the errors of the requests report the problem.
      Settings.LOG.log(
          System.Logger.Level.WARNING,
          "failed to refresh the access token; keeping the current one: " + result.problem());
    }
    problem = result.problem();
  }
}
