package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/**
 * Goal: a process that cannot start another thread still gets every loss signal and warning, and no
 * thread outlives its client. {@link ThreadLimitProgram} and {@link ThreadLimitLogProgram} are such
 * processes.
 */
class ThreadsIT extends WithServers {
  private static final long STACK_BYTES = 512L << 20;

  private Process program;

  @ParameterizedTest
  @ValueSource(strings = {"tokenFile", "tokenFunction"})
  void severalLossesAreSignalledAtTheThreadLimit(String tokenSource) throws Exception {
    Server server = serve("");
    Path token = Files.writeString(folder.resolve("token"), "secret");
    start(ThreadLimitProgram.class, server.address(), tokenSource, token.toString());
    expect(Set.of("connected"));
    limitThreads();
    proceed();
    expect(forEachLock("running", "holding"));

    server.kill();
    expect(forEachLock("interrupted", "lost"));

    limitAddressSpace("unlimited");
    proceed();
    expect(Set.of("reported " + ThreadLimitProgram.LOCKS + " exceptions"));
    expect(Set.of("no threads left"));
  }

  @Test
  void warningsAreWrittenAtTheThreadLimit() throws Exception {
    Server server = serve("");
    Path token = Files.writeString(folder.resolve("token"), "secret");
    start(ThreadLimitLogProgram.class, server.address(), token.toString());
    expect(Set.of("holding"));
    limitThreads();
    proceed();
    expect(
        Set.of(
            "failed to reread tokenFile (TICKETLOCK_TOKEN_FILE); keeping the current contents: "
                + Threads.LIMIT_REACHED));

    server.kill();
    proceed();
    expect(Set.of("warned about the release"));
    expect(Set.of("closed"));
  }

  private void start(Class<?> main, String... arguments) throws IOException {
    ProcessBuilder builder =
        new ProcessBuilder(
            Path.of(System.getProperty("java.home"), "bin", "java").toString(),
            "-Xss" + STACK_BYTES,
            "-Xlog:disable",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            System.getProperty("java.class.path"),
            main.getName());
    builder.command().addAll(List.of(arguments));
    // Each of glibc's arenas would reserve address space.
    builder.environment().put("MALLOC_ARENA_MAX", "1");
    program = builder.redirectError(ProcessBuilder.Redirect.INHERIT).start();
    closedLater(() -> program.destroyForcibly().waitFor());
  }

  /** Root ignores RLIMIT_NPROC, so this leaves no address space for another stack instead. */
  private void limitThreads() throws Exception {
    limitAddressSpace(String.valueOf(addressSpaceBytes() + STACK_BYTES / 2));
  }

  private long addressSpaceBytes() throws IOException {
    String status = Files.readString(Path.of("/proc/" + program.pid() + "/status"));
    Matcher size = Pattern.compile("VmSize:\\s*(\\d+) kB").matcher(status);
    assertTrue(size.find(), status);
    return Long.parseLong(size.group(1)) * 1024;
  }

  private void limitAddressSpace(String bytes) throws Exception {
    run("prlimit", "--pid=" + program.pid(), "--as=" + bytes + ":");
  }

  private void proceed() throws IOException {
    program.getOutputStream().write('\n');
    program.getOutputStream().flush();
  }

  private static Set<String> forEachLock(String... events) {
    Set<String> lines = new HashSet<>();
    for (String event : events) {
      for (int number = 0; number < ThreadLimitProgram.LOCKS; number++) {
        lines.add(event + " " + number);
      }
    }
    return lines;
  }

  /** Checks the program's next lines, in any order. */
  private void expect(Set<String> expected) throws Exception {
    Set<String> lines = new HashSet<>();
    while (lines.size() < expected.size()) {
      String line = inThread(program.inputReader()::readLine).get(60, TimeUnit.SECONDS);
      assertNotNull(line, "the program has exited");
      lines.add(line);
    }
    assertEquals(expected, lines);
  }
}
