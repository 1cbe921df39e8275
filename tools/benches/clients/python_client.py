"""The program of both Python clients for compare.py, which describes the tasks. The first argument is `asyncio` or `blocking`.

The rival is the `Lock` of redis-py, with a connection for each worker. It polls a taken lock every millisecond instead of every 100 ms.
The rival `hiredis` is the same with the parser in C, which compare.py adds to its path.

A pair of Ticketlock is a call of `run`, or with BENCH_FORM=plain a block with the plain lock.
"""

import asyncio
import contextlib
import json
import os
import statistics
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
import redis.asyncio
import redis.utils
import ticketlock
import ticketlock.aio

WARM_UP_SECONDS = 0.5
POLL_SECONDS = 0.001
# redis-py fails a request when its pool is exhausted, which a burst of arrivals would do.
CONNECTIONS_MAX = 10_000
Result = dict[str, float]


class Stopwatch:
    """Collects the durations of the pairs that end in the measured time."""

    def __init__(self, seconds: str) -> None:
        self._seconds, self._start = (
            float(seconds),
            time.perf_counter() + WARM_UP_SECONDS,
        )
        self._durations: list[float] = []

    def record(self, started: float) -> bool:
        """Returns false when the time is over."""
        now = time.perf_counter()
        if self._start <= now < self._start + self._seconds:
            self._durations.append(now - started)
        return now < self._start + self._seconds

    def result(self) -> Result:
        return {
            "pairs_per_second": len(self._durations) / self._seconds,
            "median_microseconds": statistics.median(self._durations) * 1e6,
        }


class Asyncio:
    @contextlib.asynccontextmanager
    async def connect(
        self, service: str, address: str
    ) -> AsyncIterator[Callable[[str], Awaitable[None]]]:
        """Yields a function that locks a key, and unlocks it."""
        client: Any = (
            ticketlock.aio.Client(address)
            if service == "ticketlock"
            else redis.asyncio.Redis.from_url(
                f"redis://{address}", max_connections=CONNECTIONS_MAX
            )
        )
        options = lock_options(service)

        async def nothing(_lock: object, _stop: object) -> None:
            pass

        async def with_run(key: str) -> None:
            await client.run(key, nothing, **options)

        async def with_block(key: str) -> None:
            async with client.lock(key, **options):
                pass

        async with client:
            yield with_run if measures_run(service) else with_block

    async def pairs(
        self, service: str, address: str, workers: str, keys: str, seconds: str
    ) -> Result:
        watch = Stopwatch(seconds)

        async def work(key: str) -> None:
            started = 0.0
            while not started or watch.record(started):
                started = time.perf_counter()
                await pair(key)

        async with self.connect(service, address) as pair:
            await asyncio.gather(
                *(work(f"key/{number % int(keys)}") for number in range(int(workers)))
            )
        return watch.result()

    async def serve(self, service: str, address: str) -> None:
        lines = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(lines), sys.stdin
        )

        async def handle(line: bytes) -> None:
            await pair(line.decode().strip())
            os.write(sys.stdout.fileno(), line)

        async with self.connect(service, address) as pair, asyncio.TaskGroup() as tasks:
            async for line in lines:
                tasks.create_task(handle(line))

    async def burst(self, address: str, count: str) -> Result:
        async with ticketlock.aio.Client(address) as client:
            started = time.perf_counter()
            locks = await asyncio.gather(
                *(client.lock(f"key/{number}") for number in range(int(count))),
                return_exceptions=True,
            )
            released = await asyncio.gather(
                *(it.release() for it in locks if isinstance(it, ticketlock.aio.Lock)),
                return_exceptions=True,
            )
            return {
                "failures": int(count) - released.count(True),
                "seconds": time.perf_counter() - started,
            }

    async def hold(self, address: str, count: str, ttl: str, seconds: str) -> Result:
        async with ticketlock.aio.Client(address) as client:
            locks = await asyncio.gather(
                *(
                    client.lock(f"key/{number}", ttl=float(ttl))
                    for number in range(int(count))
                )
            )
            started = time.process_time()
            await asyncio.sleep(float(seconds))
            percent = (time.process_time() - started) / float(seconds) * 100
            return {
                "lost": (
                    await asyncio.gather(*(lock.release() for lock in locks))
                ).count(False),
                "cpu_percent": percent,
            }


class Blocking:
    @contextlib.contextmanager
    def connect(self, service: str, address: str) -> Iterator[Callable[[str], None]]:
        """Yields a function that locks a key, and unlocks it."""
        client: Any = (
            ticketlock.Client(address)
            if service == "ticketlock"
            else redis.Redis.from_url(f"redis://{address}")
        )
        options = lock_options(service)

        def nothing(_lock: object, _stop: object) -> None:
            pass

        def with_run(key: str) -> None:
            client.run(key, nothing, **options)

        def with_block(key: str) -> None:
            with client.lock(key, **options):
                pass

        with client:
            yield with_run if measures_run(service) else with_block

    def pairs(
        self, service: str, address: str, workers: str, keys: str, seconds: str
    ) -> Result:
        watch = Stopwatch(seconds)

        def work(number: int) -> None:
            key, started = f"key/{number % int(keys)}", 0.0
            while not started or watch.record(started):
                started = time.perf_counter()
                pair(key)

        with self.connect(service, address) as pair:
            in_threads(work, int(workers), int(workers))
        return watch.result()

    def serve(self, service: str, address: str) -> None:
        def handle(line: bytes) -> None:
            try:
                pair(line.decode().strip())
            except Exception:
                # The pool would keep the error to itself, and the key would never be printed.
                traceback.print_exc()
                os._exit(1)
            os.write(sys.stdout.fileno(), line)

        with self.connect(service, address) as pair, ThreadPoolExecutor(64) as pool:
            for line in sys.stdin.buffer:
                pool.submit(handle, line)

    def burst(self, address: str, count: str) -> Result:
        """Each request has a thread of its own. The time does not include their start."""
        times: list[float] = []
        together = threading.Barrier(
            int(count), lambda: times.append(time.perf_counter())
        )

        def work(number: int) -> bool:
            together.wait()
            try:
                lock = client.lock(f"key/{number}")
            except ticketlock.Error:
                lock = None
            together.wait()
            return lock is not None and lock.release()

        with ticketlock.Client(address) as client:
            return {
                "failures": in_threads(work, int(count), int(count)).count(False),
                "seconds": time.perf_counter() - times[0],
            }

    def hold(self, address: str, count: str, ttl: str, seconds: str) -> Result:
        with ticketlock.Client(address) as client:
            locks = in_threads(
                lambda number: client.lock(f"key/{number}", ttl=float(ttl)),
                int(count),
                64,
            )
            started = time.process_time()
            time.sleep(float(seconds))
            percent = (time.process_time() - started) / float(seconds) * 100
            return {
                "lost": in_threads(
                    lambda number: locks[number].release(), int(count), 64
                ).count(False),
                "cpu_percent": percent,
            }


def measures_run(service: str) -> bool:
    return service == "ticketlock" and os.environ.get("BENCH_FORM") != "plain"


def lock_options(service: str) -> dict[str, float]:
    return (
        {"ttl": 30}
        if service == "ticketlock"
        else {"timeout": 30, "sleep": POLL_SECONDS}
    )


def in_threads(work: Callable[[int], Any], count: int, threads: int) -> list[Any]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, range(count)))


if __name__ == "__main__":
    kind, task, *arguments = sys.argv[1:]
    if "hiredis" in arguments and not redis.utils.HIREDIS_AVAILABLE:
        sys.exit("redis-py cannot use hiredis; check HIREDIS_VERSION in compare.py")
    print(
        json.dumps(
            asyncio.run(getattr(Asyncio(), task)(*arguments))
            if kind == "asyncio"
            else getattr(Blocking(), task)(*arguments)
        )
    )
