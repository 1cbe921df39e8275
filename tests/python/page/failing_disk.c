// A library for LD_PRELOAD. Syncs hang while the working directory has a file `hanging`, and are slow with `slow`.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file) {
  while (access("hanging", F_OK) == 0) {
    usleep(10000);
  }
  if (access("slow", F_OK) == 0) {
    usleep(300000);
  }
  return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file) { return fsync(file); }
