"""Reads the CPU and memory usage of running processes."""

import os
from pathlib import Path


def children_of(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(child) for child in text.split()]


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have exited."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
        children = children_of(pid)
    except FileNotFoundError, ProcessLookupError:
        # A descendant has just exited.
        return 0.0

    # utime, stime, cutime and cstime. The program's name, in parentheses, may contain spaces.
    ticks = stat.rpartition(")")[2].split()[11:15]
    own = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    return own + sum(map(cpu_seconds, children))


def resident_megabytes(pid: int) -> float:
    pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE") / 1e6
