"""Tells a forked child from its parent. Threads, connections and locks belong to the process that has created them."""

import os

Process = tuple[int, int]
_forks = 0


def current() -> Process:
    """Both parts are needed: uWSGI forks without Python's hooks, and a child can get the id of an ancestor that has ended."""
    return os.getpid(), _forks


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
