"""The agent for `run`, `run_many` and `lead`, which tests/client_scenarios/services controls.

Its argument is `blocking` or `asyncio`.
"""

import asyncio
import contextlib
import contextvars
import functools
import os
import queue
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import ticketlock
import ticketlock.aio

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/python"))

from support.pauses import pause  # noqa: E402

METHODS = {
    "run": "run",
    "many": "run_many",
    "lead": "lead",
    "with": "lock",
    "using": "lock",
}
TIMES = {
    "ttl": "ttl",
    "wait": "wait_timeout",
    "deadline": "timeout",
    "max_hold": "max_hold",
}
TIMEOUT_SECONDS = int(os.environ.get("AGENT_TIMEOUT_MS", "30000")) / 1000
POLL_SECONDS = 0.01
call_name = contextvars.ContextVar("call_name", default="-")


class WorkError(Exception):
    """An error of the application."""


def report(*words: object) -> None:
    if "AGENT_TIMESTAMPS" in os.environ:
        words += (f"@{time.time_ns() // 1_000_000}",)
    # One write, so that the lines of threads do not mix.
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def observe(event: ticketlock.Observation) -> object:
    blocker = "-"
    if event.blocker:
        blocker = f"{event.blocker.owner}/{event.blocker.metadata.get('trace', '-')}"
    report(
        f"@{event.key} {event.kind} call={call_name.get()} token={event.fencing_token}",
        f"waited={int(event.waited * 1000)} held={int(event.held * 1000)}",
        f"result={event.result or '-'} blocker={blocker}",
    )
    if event.kind == "waiting":
        event.metadata.update(trace=f"of-{event.key}", label="observer")

    match event.key.partition("/")[0], event.kind:
        case "large", "waiting":
            event.metadata["padding"] = "x" * 1024
        case "throw", _:
            raise WorkError("a planned failure")
        case "block", "granted":
            pause(3)
        case "hang", _:
            return asyncio.Future() if sys.argv[1] == "asyncio" else Future()
    return None


OBSERVER = observe if "AGENT_OBSERVER" in os.environ else None


class Call:
    def __init__(self, command: str, name: str, key: str, *options: str) -> None:
        self.method = METHODS[command]
        self.name = name
        self.keys: str | list[str] = key
        if command == "many":
            self.keys = [] if key == "-" else key.split(",")
        self.options: dict[str, Any] = {
            "on_queued": lambda ahead: report(name, "queued", ahead)
        }
        for option in options:
            word, _, value = option.partition("=")
            if word in TIMES:
                self.options[TIMES[word]] = int(value) / 1000
            elif word == "label":
                self.options["metadata"] = {"label": value}
            elif word == "sequence":
                self.options[word] = int(value)
            else:
                self.options[word] = value or True
        self.inside = self.options.pop("inside", None)
        self.via = self.options.pop("via", None)
        self.escalates = self.options.pop("escalate", False)
        # `return`, `fail`, `abort`, `succeed`, `close_in`, or a nested call.
        self.orders: queue.Queue[str | Call] = queue.Queue()
        self.cancel = threading.Event()
        self.is_told = False

    def next_order(self, stop: threading.Event | asyncio.Event) -> Call | str:
        """Waits for the next order. Raises if the work has to fail."""
        order = None
        while not order:
            with contextlib.suppress(queue.Empty):
                order = self.orders.get(timeout=POLL_SECONDS)
            self.check(stop)
        if order == "fail":
            raise WorkError
        return order

    def check(self, stop: threading.Event | asyncio.Event) -> None:
        if stop.is_set() and not self.is_told:
            self.is_told = True
            report(self.name, "told")

    @contextlib.contextmanager
    def working(
        self, held: Any, stop: threading.Event | asyncio.Event
    ) -> Iterator[None]:
        locks = held.values() if isinstance(held, dict) else [held]
        grants = [
            f"{lock.key}={lock.fencing_token}/{lock.lowest_valid}/{lock.previous_outcome.status.lower()}"
            for lock in locks
        ]
        self.is_told = False
        report(self.name, "began", *grants)
        try:
            yield
        finally:
            self.check(stop)
            report(self.name, "leaving")

    @contextlib.contextmanager
    def reporting_result(self) -> Iterator[None]:
        token = call_name.set(self.name)
        try:
            yield
            report(self.name, "finished ok")
        except (Exception, asyncio.CancelledError, KeyboardInterrupt) as error:
            report(self.name, describe(error))
            if self.escalates:
                raise
        finally:
            call_name.reset(token)


def describe(error: BaseException) -> str:
    match error:
        case asyncio.CancelledError() | KeyboardInterrupt():
            return "cancelled"
        case WorkError():
            return "finished error"
        case ticketlock.WorkUnconfirmed():
            return "finished unconfirmed"
        case ticketlock.WorkInterrupted():
            return f"interrupted {error.reason} {error}"
        case ticketlock.Error():
            return f"not_begun {error.reason} {error}"
        case RuntimeError(args=("the client is closed",)):
            return f"not_begun CLOSED {error}"
    return f"not_begun INVALID {error}"


class BlockingAgent:
    def __init__(self) -> None:
        self.client = ticketlock.Client(timeout=TIMEOUT_SECONDS, observer=OBSERVER)

    def start(self, call: Call) -> None:
        threading.Thread(target=self.perform, args=[call]).start()

    def cancel(self, call: Call) -> None:
        call.cancel.set()

    async def close(self) -> None:
        await asyncio.to_thread(self.client.close)

    def perform(self, call: Call) -> None:
        def work(held: Any, stop: threading.Event) -> None:
            with call.working(held, stop):
                while (order := call.next_order(stop)) != "return":
                    if order == "succeed":
                        return held.unlock(success=True)
                    if order == "abort":
                        raise KeyboardInterrupt
                    if order == "close_in":
                        client.close()
                        report("closed")
                    else:
                        self.perform(order)

        client = self.client
        if call.via:
            client = ticketlock.Client(f"http://{call.via}")
        with call.reporting_result():
            method = getattr(client, call.method)
            if call.method == "lock":
                lost = threading.Event()
                with method(call.keys, on_lost=lambda _: lost.set()) as lock:
                    work(lock, lost)
            else:
                method(call.keys, work, cancel=call.cancel, **call.options)


class AsyncioAgent:
    def __init__(self) -> None:
        self.client = ticketlock.aio.Client(timeout=TIMEOUT_SECONDS, observer=OBSERVER)
        self.tasks: dict[Call, asyncio.Task[None]] = {}

    def start(self, call: Call) -> None:
        self.tasks[call] = asyncio.create_task(self.perform(call))

    def cancel(self, call: Call) -> None:
        # A task that is cancelled before its start would report nothing.
        asyncio.get_running_loop().call_soon(self.tasks[call].cancel)

    async def close(self) -> None:
        await self.client.close()

    async def perform(self, call: Call) -> None:
        async def work(held: Any, stop: asyncio.Event) -> None:
            next_order = functools.partial(asyncio.to_thread, call.next_order, stop)
            with call.working(held, stop):
                while (order := await next_order()) != "return":
                    if order == "succeed":
                        return await held.unlock(success=True)
                    if order == "abort":
                        raise asyncio.CancelledError
                    if order == "close_in":
                        await client.close()
                        report("closed")
                    else:
                        await self.perform(order)

        client = self.client
        if call.via:
            client = ticketlock.aio.Client(f"http://{call.via}")
        with call.reporting_result():
            method = getattr(client, call.method)
            if call.method == "lock":
                lost = asyncio.Event()
                async with method(call.keys, on_lost=lambda _: lost.set()) as lock:
                    await work(lock, lost)
            else:
                await method(call.keys, work, **call.options)


async def main() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(256))
    agent = {"blocking": BlockingAgent, "asyncio": AsyncioAgent}[sys.argv[1]]()
    calls: dict[str, Call] = {}
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        match line.decode().split():
            case ["close"]:
                closing = asyncio.create_task(agent.close())
                closing.add_done_callback(lambda _: report("closed"))
            case ["cancel", name]:
                agent.cancel(calls[name])
            case ["return" | "fail" | "abort" | "succeed" | "close_in" as order, name]:
                calls[name].orders.put(order)
            case words:
                call = Call(*words)
                calls[call.name] = call
                if call.inside:
                    calls[call.inside].orders.put(call)
                else:
                    agent.start(call)
    # A normal exit would wait for the work that still runs.
    os._exit(0)


asyncio.run(main())
