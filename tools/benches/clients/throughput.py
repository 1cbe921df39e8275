#!/usr/bin/env python3
"""Prints the uncontended lock/unlock throughput and latency of each store, Redis and etcd as a Markdown table.

`ticketlock bench pairs` generates the load of the Rust client, and `ticketlock-benches pairs` that of generated stubs, Redis and etcd.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys

import compare
import waiting

# The service and the client.
Row = tuple[str, str]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="of each round")
    parser.add_argument("--workers", type=int, default=64)
    parser.add_argument(
        "--connections", type=int, default=4, help="shared by the workers"
    )
    parser.add_argument(
        "--rtt-ms",
        type=int,
        nargs="+",
        default=[0, 1],
        help="the delays to add to each round trip, one measurement for each",
    )
    compare.add_benches_option(parser)
    compare.add_program_options(parser)
    parser.set_defaults(durability=compare.SYNCED, slow_disk=False)
    arguments = parser.parse_args()
    for option in ("rounds", "seconds", "workers", "connections"):
        if getattr(arguments, option) < 1:
            parser.error(f"--{option} must be at least 1")
    if min(arguments.rtt_ms) < 0:
        parser.error("--rtt-ms must not be negative")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    waiting.build_relay()
    redis_version = [*compare.redis_command(arguments), "--version"]
    subprocess.check_call(redis_version, stdout=sys.stderr)

    titles = ["Service", "Client"]
    table: dict[Row, list[str]] = {}
    for rtt_ms in arguments.rtt_ms:
        network = f"{rtt_ms} ms RTT" if rtt_ms else "Loopback"
        with contextlib.ExitStack() as servers:
            loads = start_services(servers, rtt_ms * 1000, arguments)
            results = measure(loads, network, arguments)
        titles += [f"{network}: cycles/s", "p50 (ms)", "p99 (ms)"]
        for row, rounds in results.items():
            table.setdefault(row, []).extend(summarize(rounds))

    compare.print_header(*titles)
    for row, cells in table.items():
        compare.print_row(*row, *cells)


def start_services(
    servers: contextlib.ExitStack,
    delay_microseconds: int,
    arguments: argparse.Namespace,
) -> dict[Row, compare.Command]:
    """Returns the command that generates the load of each row."""

    def start(server: contextlib.AbstractContextManager[str]) -> str:
        address = servers.enter_context(server)
        return servers.enter_context(waiting.delayed(address, delay_microseconds))

    postgres = start(waiting.postgres(arguments.servers))
    etcd_store = start(waiting.etcd(arguments.servers, delay_microseconds))
    stores = {
        "memory": "memory:",
        "file": "file:store",
        "PostgreSQL": f"postgres://postgres@{postgres}/postgres",
        "3-node etcd": f"etcd://{etcd_store}",
    }
    loads: dict[Row, compare.Command] = {}
    bench = [arguments.ticketlock.resolve(), "bench", "pairs", "--output=json"]
    pairs = [arguments.benches.resolve(), f"--seconds={arguments.seconds}", "pairs"]
    for store, url in stores.items():
        settings = argparse.Namespace(**vars(arguments))
        settings.durability = compare.SYNCED._replace(ticketlock=["--store", url])
        address = start(compare.ticketlock(settings))
        service = f"Ticketlock, {store} store"
        loads[service, "Rust client"] = [
            *bench,
            f"--duration={arguments.seconds}s",
            f"--endpoint=http://{address}",
        ]
        loads[service, "Generated stubs"] = [*pairs, "stubs", address]
        if store == "file":
            with_renew = [*pairs, "stubs-with-renew", address]
            loads[service, "Generated stubs with `Renew`"] = with_renew

    redis = start(compare.redis(arguments))
    loads["Redis, `appendfsync always`", "redis-rs"] = [*pairs, "redis", redis]
    # Separate clusters, so that the store's writes and compactions do not slow down etcd's lock.
    for size, nodes in {"1 node": 1, "3 nodes": 3}.items():
        etcd = start(waiting.etcd(arguments.servers, delay_microseconds, nodes))
        loads[f"etcd lock service, {size}", "tonic"] = [*pairs, "etcd", etcd]
    return loads


def measure(
    loads: dict[Row, compare.Command], network: str, arguments: argparse.Namespace
) -> dict[Row, list[waiting.Figures]]:
    size = [f"--workers={arguments.workers}", f"--connections={arguments.connections}"]
    results: dict[Row, list[waiting.Figures]] = {row: [] for row in loads}
    order = list(loads)
    for _ in range(arguments.rounds):
        for row in order:
            # An empty environment keeps out the user's client configuration.
            report = subprocess.check_output([*loads[row], *size], env={})
            figures = json.loads(report)["phases"][0]
            results[row].append(figures)
            print(network, *row, *summarize([figures]), sep=" | ", file=sys.stderr)
        order.reverse()
    return results


def summarize(rounds: list[waiting.Figures]) -> list[str]:
    """Returns the medians of throughput, p50 and p99. Throughput also has its range."""
    rates = [figures["per_second"] for figures in rounds]
    throughput = f"{statistics.median(rates):,.0f}"
    if len(rounds) > 1:
        throughput += f" ({min(rates):,.0f} to {max(rates):,.0f})"
    p50_ns = statistics.median(figures["p50_ns"] for figures in rounds)
    p99_ns = statistics.median(figures["p99_ns"] for figures in rounds)
    return [throughput, f"{p50_ns / 1e6:.2f}", f"{p99_ns / 1e6:.2f}"]


if __name__ == "__main__":
    main()
