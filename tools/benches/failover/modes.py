"""The measurements. Each function runs one round with one binary."""

import argparse
import contextlib
import json
import os
import random
import resource
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from processes import Child
from support.commands import run

from failover.clients import Agent, BusyClient, busy_clients, wait_for_grants
from failover.cut import route_to
from failover.databases import Database
from failover.links import link_to
from failover.servers import Server, server
from failover.usage import cpu_seconds, resident_megabytes

SIGNALS = ["SIGTERM", "SIGKILL", "SIGSTOP"]
STALL_SECONDS = 3
LINK_BYTES_PER_SECOND = 10e6
DEFAULT_LEASE_SECONDS = 30
RENEWAL_SECONDS = DEFAULT_LEASE_SECONDS / 3
# The grants after which a client counts as connected and warmed up.
WARM_UP_GRANTS = 5


class Round(NamedTuple):
    binary: Path
    database: Database
    # Odd rounds swap whatever has an order, such as the clients' endpoints.
    is_odd: bool
    options: argparse.Namespace
    # Takes the name of an event, and its figures by column title.
    report: Callable[[str, dict[str, float]], None]

    @contextlib.contextmanager
    def pair(self) -> Iterator[tuple[Server, Server]]:
        with (
            server(self.binary, self.database.url) as first,
            server(self.binary, self.database.url) as second,
        ):
            yield first, second

    def endpoints(self, active: Server, standby: Server) -> list[str]:
        return [standby.url, active.url] if self.is_odd else [active.url, standby.url]

    def busy_clients(
        self, endpoints: list[str]
    ) -> contextlib.AbstractContextManager[list[BusyClient]]:
        return busy_clients(self.options.clients, self.binary, endpoints)


def signals(this: Round) -> None:
    """Sends each signal to the active server, which then restarts as the next standby."""
    with this.pair() as (active, standby):
        active.start_active()
        with this.busy_clients(this.endpoints(active, standby)) as clients:
            for event in this.options.events:
                standby.start_standby(this.options.settle)
                wait_for_grants(clients, WARM_UP_GRANTS)
                this.report(event, fail_over(active, standby, clients, event))
                active.kill()
                active, standby = standby, active


def fail_over(
    active: Server, standby: Server, clients: list[BusyClient], signal_name: str
) -> dict[str, float]:
    # The result depends on where the signal falls between the standby's polls.
    time.sleep(random.uniform(0, 1))
    memory = resident_megabytes(standby.pid)
    errors = sum(client.errors for client in clients)

    start = time.monotonic()
    os.kill(active.pid, signal.Signals[signal_name])
    standby.wait_until_active()
    takeover = time.monotonic() - start
    # The first grant may still come from the previous server.
    wait_for_grants(clients, 2)

    return {
        **{client.name: client.longest_gap(start) for client in clients},
        "takeover": takeover,
        "errors": sum(client.errors for client in clients) - errors,
        "standby MB": round(memory),
    }


def unreachable(this: Round) -> None:
    """Cuts all clients off from the active server for longer than the default lease."""
    for event in this.options.events:
        with (
            this.pair() as (active, standby),
            route_to(active.listen, event) as route,
            contextlib.ExitStack() as stack,
        ):
            active.url = route.url
            active.start_active()
            endpoints = this.endpoints(active, standby)
            clients = stack.enter_context(this.busy_clients(endpoints))
            standby.start_standby(this.options.settle)
            wait_for_grants(clients, WARM_UP_GRANTS)
            holders = start_holders(this, endpoints, stack)

            start = time.monotonic()
            route.cut()
            time.sleep(DEFAULT_LEASE_SECONDS + 2)
            this.report(event, gaps_and_losses(this, clients, holders, start))


def stall(this: Round) -> None:
    """Stalls the database until the active server steps down. It then competes with the warm standby for the role."""
    with (
        link_to(this.database.url) as active_link,
        link_to(this.database.url) as standby_link,
        server(this.binary, active_link.url) as active,
        server(this.binary, standby_link.url) as standby,
        contextlib.ExitStack() as stack,
    ):
        active.start_active()
        standby.start_standby(this.options.settle)
        # The first loads are not measured, so they run at full speed.
        active_link.bytes_per_second = LINK_BYTES_PER_SECOND
        standby_link.bytes_per_second = LINK_BYTES_PER_SECOND
        endpoints = this.endpoints(active, standby)
        clients = stack.enter_context(this.busy_clients(endpoints))
        wait_for_grants(clients, WARM_UP_GRANTS)
        holders = start_holders(this, endpoints, stack)
        assert active.is_active(), "the standby took over before the stall"

        start = time.monotonic()
        this.database.stall(STALL_SECONDS)
        time.sleep(DEFAULT_LEASE_SECONDS + 2 - STALL_SECONDS)
        # A server that has to load the store again can take longer than a lease.
        wait_for_grants(clients, 1)
        figures = gaps_and_losses(this, clients, holders, start)
        this.report("stall", {**figures, "standby won": int(standby.is_active())})


def gaps_and_losses(
    this: Round, clients: list[BusyClient], holders: list[Agent], start: float
) -> dict[str, float]:
    """Releases the holders' locks. Returns the longest gaps since `start`, and how many holders had lost their locks."""
    gaps = {client.name: client.longest_gap(start) for client in clients}
    lost = [holder.client for holder in holders if not holder.release()]
    losses = {f"{name} lost": lost.count(name) for name in this.options.clients}
    return {**gaps, **losses, "holders each": this.options.holders}


def start_holders(
    this: Round, endpoints: list[str], stack: contextlib.ExitStack
) -> list[Agent]:
    """Starts idle holders at even intervals, so that their leases have different ages when this function returns."""
    interval = RENEWAL_SECONDS / this.options.holders
    holders = []
    next_start = time.monotonic()
    for _ in range(this.options.holders):
        time.sleep(max(0, next_start - time.monotonic()))
        next_start += interval
        group = []
        for name in this.options.clients:
            group.append(Agent(name, this.binary, endpoints))
            stack.callback(group[-1].close)
        for holder in group:
            if not holder.acquire():
                raise RuntimeError(f"the {holder.client} holder did not get its lock")
        holders += group

    time.sleep(random.uniform(0, interval))
    return holders


def load(this: Round) -> None:
    """Compares the throughput without and with a standby, then kills the active server under the same load."""
    with this.pair() as (active, standby):
        active.start_active()
        # The first run after a start is slower.
        throughput(this, active, None, seconds=1)

        figures = {}
        for has_standby in (True, False) if this.is_odd else (False, True):
            if has_standby:
                standby.start_standby(this.options.settle)
            measured = standby if has_standby else None
            figures[has_standby] = throughput(
                this, active, measured, this.options.seconds
            )
            standby.kill()
        for has_standby, event in ((False, "alone"), (True, "with standby")):
            share = figures[has_standby]["cycles/s"] / figures[False]["cycles/s"]
            this.report(event, {"of alone": share, **figures[has_standby]})

        endpoints = this.endpoints(active, standby)
        with this.busy_clients(endpoints) as clients:
            standby.start_standby(this.options.settle)
            wait_for_grants(clients, WARM_UP_GRANTS)
            command = [this.binary, "bench", "--endpoint", ",".join(endpoints)]
            with Child(*command, "--duration=1h") as bench:
                time.sleep(this.options.seconds)
                assert bench.process.poll() is None, "the load has ended early"
                gaps = fail_over(active, standby, clients, "SIGKILL")
        this.report("SIGKILL under load", gaps)


def throughput(
    this: Round, active: Server, standby: Server | None, seconds: float
) -> dict[str, float]:
    """Returns the lock/unlock cycles per second, and the CPU time that each process spent per cycle."""

    def cpu_times() -> dict[str, float]:
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        return {
            "active": cpu_seconds(active.pid),
            "standby": cpu_seconds(standby.pid) if standby else 0,
            "database": sum(map(cpu_seconds, this.database.pids)),
            "bench": exited.ru_utime + exited.ru_stime,
        }

    before = cpu_times()
    command = [this.binary, "bench", "--endpoint", active.url, "--output=json"]
    done = run(*command, f"--duration={seconds:g}s", timeout_seconds=seconds * 2 + 60)
    after = cpu_times()

    report = json.loads(done.stdout)
    phase = report["phases"][0]
    # The CPU times include the warm-up, which takes another tenth of the duration.
    cycles = phase["count"] * 1.1
    return {
        "cycles/s": round(phase["per_second"]),
        **{f"{it} µs": (after[it] - before[it]) / cycles * 1e6 for it in before},
        "errors": report["errors"],
    }
