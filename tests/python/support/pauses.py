"""The only place where a test lets time pass."""

import time
from collections.abc import Callable

# No event takes this long, even on a slow machine.
BOUND_SECONDS = 30.0


def pause(seconds: float) -> None:
    """For the length of an outage, and between two attempts. Never assume that something has happened afterwards."""
    time.sleep(seconds)


def wait_for[T](
    expected: str,
    probe: Callable[[], T | None],
    pause_seconds: float = 0.1,
    *,
    timeout_seconds: float = BOUND_SECONDS,
    details: Callable[[], str] = lambda: "",
) -> T:
    """Returns the first result of `probe` that is true. After the timeout, it fails with `expected` and `details`."""
    deadline = time.monotonic() + timeout_seconds
    while not (result := probe()):
        assert time.monotonic() < deadline, (
            f"timeout while waiting for {expected}\n{details()}".rstrip()
        )
        pause(pause_seconds)
    return result
