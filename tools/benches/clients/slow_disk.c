// Makes each sync of a program take SYNC_DELAY_MICROSECONDS longer, as on a network disk. compare.py builds it, and loads it with
// LD_PRELOAD.

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void wait_for_disk(void) {
  struct timespec left = {
      .tv_sec = SYNC_DELAY_MICROSECONDS / 1000000,
      .tv_nsec = SYNC_DELAY_MICROSECONDS % 1000000 * 1000L,
  };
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
