"""Calls the minimal program's function on one channel. Each line of input is a command:

- `lock KEY ROUNDS` starts a thread that takes the lock this many times. It ends with `done ok` or `done failed MESSAGE`. The work
  prints `enter KEY TOKEN`, waits for `open`, and prints `leave KEY`. It then fails if its key is `failing`.
- `open` lets all work finish, now and later.
- `cancel` cancels all threads except the first. Only Go and Rust have it.
"""

import os
import sys
import threading

import grpc
from minimal import LockServiceStub, with_lock

locks = LockServiceStub(grpc.insecure_channel("127.0.0.1:8476"))
gate = threading.Event()


def say(line):
    os.write(1, f"{line}\n".encode())


def run(key, rounds):
    def work(token):
        say(f"enter {key} {token}")
        gate.wait()
        say(f"leave {key}")
        if key == "failing":
            raise ValueError("the work failed")

    try:
        for _ in range(int(rounds)):
            with_lock(locks, key, work)
        say("done ok")
    except Exception as error:
        say(f"done failed {error!r}".replace("\n", " "))


for line in sys.stdin:
    command, *arguments = line.split()
    if command == "lock":
        threading.Thread(target=run, args=arguments).start()
    else:
        gate.set()
