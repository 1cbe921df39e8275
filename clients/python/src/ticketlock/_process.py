"""Tells a forked child from its parent, and tells the time.

Threads, connections and locks belong to the process that has created them.
"""

import os
import sys
import time

Process = tuple[int, int]
_forks = 0
# On macOS, this clock continues during sleep, unlike `time.monotonic`. On Windows, that
# one does.
_CLOCK_NAME = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
_CLOCK = getattr(time, _CLOCK_NAME, None)


def clock() -> float:
    """Leases also end while the machine sleeps, so this clock must not stop."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def current() -> Process:
    """Both parts are needed: uWSGI forks without Python's hooks, and a child can get
    the id of an ancestor that has ended.
    """
    return os.getpid(), _forks


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
