// Makes each sync of a program take 2 ms longer, as on a network disk. The benchmarks load it with LD_PRELOAD.

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// The test of incidents compiles this file with a longer delay, which must be below a second.
#ifndef DELAY_NS
#define DELAY_NS 2000000
#endif

static void wait_for_disk(void) {
  struct timespec left = {.tv_nsec = DELAY_NS};
  while (nanosleep(&left, &left) != 0 && errno == EINTR) {
    // A signal must not shorten the delay.
  }
}

int fsync(int file) {
  wait_for_disk();
  return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file) {
  wait_for_disk();
  return (int)syscall(SYS_fdatasync, file);
}
