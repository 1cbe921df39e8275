"""Imports the example, and starts a concurrent call for each line of input: NAME KEY TIMEOUT_SECONDS GATE.

The work renews, prints `enter NAME TOKEN`, sleeps until the file GATE exists, and prints `leave NAME`. The call ends with
`done NAME OUTCOME SECONDS MESSAGE`, where the outcome is `ok`, `not-acquired` or `failed`.
"""

import os
import sys
import threading
import time
from collections.abc import Callable

from client import NotAcquired, with_lock


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def run(name: str, key: str, timeout: str, gate: str) -> None:
    def work(token: int, renew: Callable[[], None]) -> None:
        renew()
        say(f"enter {name} {token}")
        time.sleep(0.01)
        while not os.path.exists(gate):
            time.sleep(0.01)
        say(f"leave {name}")

    started = time.monotonic()
    outcome, message = "ok", ""
    try:
        with_lock(key, work, float(timeout))
    except Exception as error:
        outcome = "not-acquired" if isinstance(error, NotAcquired) else "failed"
        message = str(error)
    say(f"done {name} {outcome} {time.monotonic() - started:.3f} {message}")


for line in sys.stdin:
    threading.Thread(target=run, args=line.split()).start()
