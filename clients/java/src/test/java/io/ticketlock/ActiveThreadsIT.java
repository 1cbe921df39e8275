package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;

/** Goal: threads that are blocked in I/O do not slow a job down, and hide no interrupt. */
class ActiveThreadsIT extends WithServers {
  @Test
  void aJobReadsNoStackOfAThreadInIo() throws Exception {
    assertEquals("stack reads: 0, missed interrupts: 0", runJobs("java.se"));
  }

  @Test
  void jobsWorkWithoutTheManagementModule() throws Exception {
    String output = runJobs("java.logging,java.naming");
    assertTrue(output.matches("stack reads: [1-9]\\d*, missed interrupts: 0"), output);
  }

  private String runJobs(String modules) throws Exception {
    return run(
            ProcessHandle.current().info().command().orElseThrow(),
            "-XX:TieredStopAtLevel=1",
            "--limit-modules=jdk.unsupported," + modules,
            "--class-path=" + System.getProperty("java.class.path"),
            BesideSocketsProgram.class.getName(),
            serve("").address())
        .strip();
  }
}
