"""Fork and exit detection, request IDs, and the clock that measures leases.

Threads, connections and locks belong to the process that created them.
"""

import os
import sys
import threading
import time

Process = tuple[int, int]
_forks = 0
# A clock that keeps running during system suspend. On macOS, `CLOCK_MONOTONIC` does,
# unlike `time.monotonic`. On Windows, `time.monotonic` itself does.
_CLOCK_NAME = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
_CLOCK = getattr(time, _CLOCK_NAME, None)


def clock() -> float:
    """Returns monotonic time. It must include system suspend, because leases also
    expire while the machine sleeps.
    """
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def current() -> Process:
    """Identifies the current process by its PID and fork count.

    Both are needed: uWSGI forks without running Python's fork hooks, and a child can
    reuse the PID of an ancestor that has exited.
    """
    return os.getpid(), _forks


def new_id() -> bytes:
    """Returns a secret ID for a request.

    Copies of a memory snapshot can get the same random bytes, unless the kernel knows of
    the copy. With the same ID, they would share one lock and one fencing token.
    """
    return (int.from_bytes(os.urandom(16)) ^ time.time_ns()).to_bytes(16)


def is_exiting() -> bool:
    """True in an `atexit` handler, after which the main thread's code never continues."""
    main = threading.main_thread()
    if threading.current_thread() is not main or main.is_alive():
        return False
    # Before those handlers, the interpreter waits for threads, and still handles signals.
    return not any(it.is_alive() and not it.daemon for it in threading.enumerate())


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
