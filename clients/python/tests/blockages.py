"""Programs for test_client_blockages.py that need a process of their own. The argument is the name of a function."""

import sys

if sys.argv[-1].endswith("greenlets"):
    from gevent import monkey

    monkey.patch_all()

import atexit
import contextlib
import logging
import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from unittest import mock

from support.pauses import BOUND_SECONDS, pause, wait_for

# Exit handlers run in reverse order, so these run after the client's.
last_exit_handlers: list[Callable[[], None]] = []
atexit.register(lambda: [handler() for handler in last_exit_handlers])

import ticketlock  # noqa: E402

client = ticketlock.Client()
other = ticketlock.Client()


def handle_logs(emit: Callable[[logging.LogRecord], object]) -> None:
    """Uses a filter, because `logging` itself waits for a busy handler when the process exits."""

    def consume(record: logging.LogRecord) -> bool:
        emit(record)
        return False

    logging.getLogger("ticketlock").addFilter(consume)


def say(text: str) -> None:
    os.write(1, f"{text}\n".encode())


def say_slowly(text: str) -> None:
    pause(0.2)
    say(text)


def take_away(lock: ticketlock.Lock) -> None:
    other.unlock_token(lock.key, lock.fencing_token)


def lose(lock: ticketlock.Lock) -> None:
    take_away(lock)
    lock.lost()


def reach_thread_limit() -> None:
    other.get("k")
    threading.stack_size(2**60)


def in_child(function: Callable[[], object]) -> None:
    child = multiprocessing.get_context("fork").Process(target=function)
    child.start()
    child.join()
    assert child.exitcode == 0


def idle_threads() -> None:
    handle_logs(lambda _: say("logged"))
    lose(client.lock("a"))
    client.lock("b", on_lost=say)


def slow_callbacks_at_thread_limit() -> None:
    handle_logs(lambda _: None)
    locks = [client.lock(key, on_lost=lambda _: say_slowly("told")) for key in "ab"]
    reach_thread_limit()
    for lock in locks:
        lose(lock)


def slow_callbacks_at_thread_limit_in_child() -> None:
    client.lock("parent", on_lost=say)
    in_child(slow_callbacks_at_thread_limit)


def thread_of_callback() -> None:
    has_started = threading.Event()

    def on_lost(_: object) -> None:
        threading.Thread(target=say_slowly, args=["cleaned up"]).start()
        has_started.set()

    handle_logs(lambda _: None)
    lose(client.lock("a", on_lost=on_lost))
    has_started.wait()


def close_in_atexit() -> None:
    client.lock("a", on_lost=lambda _: say("told"))
    atexit.register(client.close)


def slow_log() -> None:
    # A busy machine can stall the log thread for longer than the real limit.
    mock.patch("ticketlock._logs._FLUSH_SECONDS", BOUND_SECONDS).start()
    handle_logs(lambda _: say_slowly("logged"))
    for key in "abc":
        lose(client.lock(key))


def slow_log_in_child() -> None:
    """The parent's records are still queued during the fork, and must not be repeated."""
    slow_log()
    in_child(slow_log)


def log_at_thread_limit() -> None:
    handle_logs(lambda _: say("logged"))
    lock = client.lock("a")
    reach_thread_limit()
    lose(lock)


def blocked_log() -> None:
    handle_logs(lambda _: threading.Event().wait())
    for key in "ab":
        lose(client.lock(key))
    say("told")


def long_backlog() -> None:
    """Writing all records would take 120 s, and each client has a queue of its own."""

    class SlowHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            pause(0.6)

    def check_exit() -> None:
        logging.shutdown()
        say(f"prompt: {time.monotonic() - ended < BOUND_SECONDS / 2}")

    logging.getLogger("ticketlock").addHandler(SlowHandler())
    for owner in [ticketlock.Client() for _ in range(20)]:
        for key in "abcdefghij":
            lose(owner.lock(key))
    ended = time.monotonic()
    last_exit_handlers.append(check_exit)


def blocked_log_with_greenlets() -> None:
    blocked_log()


def slow_log_with_greenlets() -> None:
    slow_log()


def fork_with_greenlets() -> None:
    """The log greenlet survives the fork, but leaves the queued records to the parent."""
    has_forked = threading.Event()
    parent = os.getpid()
    keys = []

    def emit(record: logging.LogRecord) -> None:
        keys.append(record.getMessage())
        has_forked.wait()

    handle_logs(emit)
    for key in "ab":
        lose(client.lock(key))
    child = os.fork()
    has_forked.set()
    if os.getpid() == parent:
        assert os.waitpid(child, 0)[1] == 0
        wait_for("both records", lambda: len(keys) == 2)
    else:
        lose(client.lock("child"))
        assert len(keys) == 2 and "child" in keys[1], keys
        say("logged")


def busy_greenlets() -> None:
    """No other greenlet gets a turn between the log line and the signal."""
    lines = []
    handle_logs(lines.append)

    def work(lock: ticketlock.Lock, stop: threading.Event) -> None:
        threading.Thread(target=take_away, args=[lock]).start()
        while not lines and not stop.is_set():
            pause(0)
        say(f"{len(lines)} {stop.is_set()}")

    with contextlib.suppress(ticketlock.Error):
        client.run("a", work)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
