"""Imports the example, and starts a concurrent call for each line of input: NAME KEY TIMEOUT_SECONDS GATE.

The work renews, prints `enter NAME TOKEN`, sleeps until the file GATE exists, and prints `leave NAME`. The call ends with
`done NAME OUTCOME SECONDS MESSAGE`, where the outcome is `ok`, `not-acquired` or `failed`. Each request has the variable
TRACEPARENT as its metadata.
"""

import os
import sys
import threading
import time

from client import NotAcquired, Renew, with_lock


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def run(name: str, key: str, timeout: str, gate: str) -> None:
    def work(token: int, renew: Renew) -> None:
        renew()
        say(f"enter {name} {token}")
        time.sleep(0.01)
        while not os.path.exists(gate):
            time.sleep(0.01)
        say(f"leave {name}")

    started = time.monotonic()
    outcome, message = "ok", ""
    try:
        metadata = {"traceparent": os.environ["TRACEPARENT"]}
        with_lock(key, work, float(timeout), metadata=metadata)
    except Exception as error:
        outcome = "not-acquired" if isinstance(error, NotAcquired) else "failed"
        message = str(error)
    say(f"done {name} {outcome} {time.monotonic() - started:.3f} {message}")


for line in sys.stdin:
    threading.Thread(target=run, args=line.split()).start()
