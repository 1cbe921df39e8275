package io.ticketlock;

import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;

/**
 * Runs the application's function for the token in a separate thread, because it can be slow. Only
 * one call runs at a time, and only the loop may start one.
 */
final class TokenFunction {
  private final Callable<String> function;
  private CompletableFuture<Void> call = CompletableFuture.completedFuture(null);

  /** The latest valid result, which is empty before the first one. */
  private volatile String token = "";

  /** Why the latest call has failed, or empty. */
  private volatile String problem = "";

  TokenFunction(Callable<String> function) {
    this.function = function;
  }

  String token() {
    return token;
  }

  String problem() {
    return problem.isEmpty() ? "tokenFunction: it has not returned in time" : problem;
  }

  /** Starts a call unless one is running. The result completes when that call has ended. */
  CompletableFuture<Void> call() {
    if (call.isDone()) {
      call =
          CompletableFuture.runAsync(
              this::run, task -> Loop.daemon(task, "ticketlock-token").start());
    }
    return call;
  }

  private void run() {
    String result;
    try {
      result = function.call();
    } catch (Exception | Error error) {
      // The message could quote a token or the credentials for it.
      onFailure("tokenFunction: it has thrown " + error.getClass().getName());
      return;
    }
    try {
      String cleaned = Token.clean(result == null ? "" : result, "tokenFunction");
      if (cleaned.isEmpty()) {
        onFailure("tokenFunction: it has returned no token");
        return;
      }
      token = cleaned;
      problem = "";
    } catch (IllegalArgumentException error) {
      onFailure(error.getMessage());
    }
  }

  /** Without a previous token, the errors of the requests report the problem. */
  private void onFailure(String text) {
    if (!token.isEmpty() && !text.equals(problem)) {
      Settings.LOG.log(System.Logger.Level.WARNING, "the previous token remains in use: " + text);
    }
    problem = text;
  }
}
