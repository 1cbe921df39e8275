"""Prints the median milliseconds of `run_many` with free keys and empty work, including the release.

Usage: many.py ENDPOINT
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

import ticketlock
import ticketlock.aio

KEY_COUNTS = (1, 2, 10, 100)
WARM_UP_SECONDS = 0.5
MEASURED_SECONDS = 5.0
RunMany = Callable[[list[str]], Awaitable[None]]


async def measure(run_many: RunMany, seconds: float) -> dict[int, list[float]]:
    """The counts alternate, so that a slow phase of the machine affects them alike."""
    durations: dict[int, list[float]] = {count: [] for count in KEY_COUNTS}
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        for count in KEY_COUNTS:
            keys = [f"bench/{number}" for number in range(count)]
            started = time.perf_counter()
            await run_many(keys)
            durations[count].append(time.perf_counter() - started)
    return durations


async def report(name: str, run_many: RunMany) -> None:
    await measure(run_many, WARM_UP_SECONDS)
    durations = await measure(run_many, MEASURED_SECONDS)
    for count, seconds in durations.items():
        print(f"{name}, {count} keys: {statistics.median(seconds) * 1000:.2f} ms")


async def no_work(*_: object) -> None:
    pass


async def main(endpoint: str) -> None:
    with ticketlock.Client(endpoint) as blocking:

        async def run_blocking(keys: list[str]) -> None:
            blocking.run_many(keys, lambda *_: None)

        await report("blocking", run_blocking)

    async with ticketlock.aio.Client(endpoint) as client:
        await report("asyncio", lambda keys: client.run_many(keys, no_work))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
