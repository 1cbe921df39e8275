// A library for LD_PRELOAD that makes encoding or decoding one record as slow as that of a large store.
//
// If the working directory has a file `slow`, the next copy of 997 bytes that start with `~` deletes it and takes 8 s.

#include <string.h>
#include <unistd.h>

void *memcpy(void *target, const void *source, size_t size) {
  if (size == 997 && *(const char *)source == '~' && unlink("slow") == 0) {
    sleep(8);
  }
  return memmove(target, source, size);
}
