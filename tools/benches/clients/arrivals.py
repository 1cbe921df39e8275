#!/usr/bin/env python3
"""Prints the latency of a lock/unlock cycle under a service's load, for Ticketlock, Redis and etcd, as Markdown tables.

Cycles start at random (Poisson) times, each on a new key, and their latency counts from the intended start. `ticketlock-benches pairs
--rate` generates the load, through the `serve` task of the programs in compare.py for languages other than Rust.
"""

import argparse
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import compare
import waiting

# Only the Rust client and redis-rs can make more cycles per second on two cores that they share with the servers.
RATE_MAX = 2_000
# The share of stolen CPU time above which a round measures the host rather than the service.
STEAL_MAX = 0.02
ATTEMPTS_MAX = 3
# Starts a server unless it is running, and returns its address.
Server = Callable[[], str]


class Row(NamedTuple):
    client: str
    service: str
    server: Server
    # The arguments of `ticketlock-benches pairs`, up to the server's address.
    load: compare.Command
    has_rate_max: bool = True


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="of each round")
    parser.add_argument(
        "--rates",
        type=int,
        nargs="+",
        default=[200, 2_000, 10_000],
        help="cycles per second",
    )
    parser.add_argument(
        "--disks",
        nargs="+",
        choices=["local", "cloud"],
        default=["local", "cloud"],
        help="the cloud disk adds 2 ms to each fsync",
    )
    parser.add_argument(
        "--rtt-us", type=int, default=500, help="added to each round trip"
    )
    parser.add_argument(
        "--hold-ms",
        type=int,
        default=0,
        help="the length of each critical section; only for the Rust rows",
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="REGEX",
        help="measure only the rows whose 'CLIENT, SERVICE' matches, such as '^Rust'",
    )
    compare.add_benches_option(parser)
    compare.add_program_options(parser)
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.seconds, *arguments.rates) < 1:
        parser.error("--rounds, --seconds and --rates must be at least 1")
    if min(arguments.rtt_us, arguments.hold_ms) < 0:
        parser.error("--rtt-us and --hold-ms must not be negative")
    try:
        arguments.only = re.compile(arguments.only)
    except re.PatternError as error:
        parser.error(f"--only: not a regular expression: {error}")

    # No server starts until its row is measured.
    rows = all_rows(contextlib.ExitStack(), False, arguments)
    labels = [f"{row.client}, {row.service}" for row in rows]
    if not any(map(arguments.only.search, labels)):
        parser.error(f"--only matches none of these rows: {'; '.join(labels)}")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    compare.build_slow_disk()
    waiting.build_relay()
    if compare.NEWEST_REDIS.exists():
        os.environ["HAS_DELEX"] = "1"
    redis_version = [*compare.redis_command(arguments), "--version"]
    subprocess.check_call(redis_version, stdout=sys.stderr)

    for disk in arguments.disks:
        for rate in arguments.rates:
            with contextlib.ExitStack() as servers:
                rows = [
                    row
                    for row in all_rows(servers, disk == "cloud", arguments)
                    if arguments.only.search(f"{row.client}, {row.service}")
                    and not (row.has_rate_max and rate > RATE_MAX)
                ]
                results = measure(rows, rate, arguments)

            print(f"\n{rate:,} cycles/s on the {disk} disk:")
            compare.print_header("Client", "Service", "p50 (ms)", "p99 (ms)", "Steal")
            for row, rounds in zip(rows, results, strict=True):
                cells = (summarize(rounds, name) for name in ("p50_ns", "p99_ns"))
                steal = max(figures["steal"] for figures in rounds)
                compare.print_row(row.client, row.service, *cells, f"{steal:.0%}")


def all_rows(
    servers: contextlib.ExitStack, slow_disk: bool, arguments: argparse.Namespace
) -> list[Row]:
    def on_demand(
        server: Callable[[], contextlib.AbstractContextManager[str]],
    ) -> Server:
        addresses: list[str] = []

        def address() -> str:
            if not addresses:
                direct = servers.enter_context(server())
                relay = waiting.delayed(direct, arguments.rtt_us)
                addresses.append(servers.enter_context(relay))
            return addresses[0]

        return address

    def settings(durability: compare.Durability) -> argparse.Namespace:
        changes = {"durability": durability, "slow_disk": slow_disk}
        return argparse.Namespace(**(vars(arguments) | changes))

    def on_postgres() -> contextlib.AbstractContextManager[str]:
        store = ["--store", f"postgres://postgres@{database()}/postgres"]
        return compare.ticketlock(settings(compare.SYNCED._replace(ticketlock=store)))

    database = on_demand(lambda: waiting.postgres(arguments.servers, slow_disk))
    stores = {
        "file store": on_demand(lambda: compare.ticketlock(settings(compare.SYNCED))),
        "PostgreSQL store": on_demand(on_postgres),
    }
    background = on_demand(lambda: compare.ticketlock(settings(compare.BACKGROUND)))
    redis = on_demand(lambda: compare.redis(settings(compare.SYNCED)))
    everysec = on_demand(lambda: compare.redis(settings(compare.BACKGROUND)))

    rows = [
        *(Row("Rust", name, it, ["handler"], False) for name, it in stores.items()),
        Row("Rust", "Redis", redis, ["redis"], False),
        Row("Rust", "background fsync", background, ["handler"], False),
        Row("Rust", "Redis, everysec", everysec, ["redis"], False),
        *(Row("Rust stubs", name, it, ["stubs"]) for name, it in stores.items()),
    ]
    # etcd makes its system calls without the C library, so LD_PRELOAD cannot slow down its disk.
    if not slow_disk:
        etcd = on_demand(lambda: waiting.etcd(arguments.servers, 0, nodes=1))
        rows.append(Row("Rust stubs", "etcd lock service", etcd, ["etcd"]))

    for client, program in compare.CLIENTS.items():
        serve: compare.Command = ["program", "--", *program, "serve"]
        for name, server in stores.items():
            rows.append(Row(client, name, server, [*serve, "ticketlock"]))
        rows.append(Row(client, "Redis", redis, [*serve, "redis"]))
    return rows


def measure(
    rows: list[Row], rate: int, arguments: argparse.Namespace
) -> list[list[waiting.Figures]]:
    """Returns the rounds of each row."""
    pairs = [arguments.benches.resolve(), f"--seconds={arguments.seconds}", "pairs"]
    pairs += [f"--rate={rate}", f"--hold-ms={arguments.hold_ms}"]
    results: list[list[waiting.Figures]] = [[] for _ in rows]
    order = list(zip(rows, results, strict=True))
    for _ in range(arguments.rounds):
        for row, rounds in order:
            command = [*pairs, *row.load, row.server()]
            rounds.append(run_round(command))
        order.reverse()
    return results


def run_round(command: compare.Command) -> waiting.Figures:
    """Repeats a round during which the hypervisor took CPU time from this machine. Returns the least disturbed attempt."""
    attempts = []
    for _ in range(ATTEMPTS_MAX):
        stolen_before, total_before = cpu_ticks()
        report = subprocess.check_output(command, env=compare.client_environment())
        stolen, total = cpu_ticks()
        figures = json.loads(report)["phases"][0]
        figures["steal"] = (stolen - stolen_before) / (total - total_before)
        attempts.append(figures)
        if figures["steal"] <= STEAL_MAX:
            break
    return dict(min(attempts, key=lambda figures: figures["steal"]))


def cpu_ticks() -> tuple[int, int]:
    """Returns the stolen and the total CPU time since the machine started."""
    ticks = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[-1], sum(ticks)


def summarize(rounds: list[waiting.Figures], name: str) -> str:
    """Returns the median and the range of a latency, in milliseconds."""
    values = [figures[name] / 1e6 for figures in rounds]
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


if __name__ == "__main__":
    main()
