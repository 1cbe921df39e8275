#!/usr/bin/env python3
"""Compares lock services while 16 workers in three replicas wait for the same lock.

The services take turns in each round. The program in `waiters/` makes the load, and explains the figures.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import compare
import waiting_chart

WAITERS = compare.TARGET / "benches/waiters"
DELAY = compare.TARGET / "benches/delay"


class Load(NamedTuple):
    options: list[str]
    # Added to each round trip, also to those between a server and its database.
    delay_microseconds: int


WORK = ["-work=2ms", "-pause=10ms"]
LOADS = {
    "network": Load(WORK, 1000),
    "loopback": Load(WORK, 0),
    # Under this load, workers that share a locker of rueidislock can wait for ever.
    "no-work": Load(["-clients=16"], 0),
}
# The title and the format of each figure.
COLUMNS = {
    "grants_per_second": ("grants per second", ",.0f"),
    "hand_over_ms": ("hand-over, ms", ".2f"),
    "wait_p99_ms": ("wait, p99, ms", ",.0f"),
    "overtaken_percent": ("overtaken, %", ".1f"),
}
Figures = dict[str, float]
# The figures of each round, by the label of the service.
Results = dict[str, list[Figures]]


class Service(NamedTuple):
    label: str
    library: str
    address: str
    # Further options of the load. The chart leaves out the rows that have some.
    options: tuple[str, ...] = ()


# A client with a single worker is silent while it waits, so the length of its lease decides whether its grants are final.
SINGLE_WORKERS = {
    "16 clients": ("-clients=16",),
    "16 clients, lease of 5 s": ("-clients=16", "-ttl=5s"),
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each round")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument(
        "--plot", type=Path, help="draw the load over the network to this SVG file"
    )
    compare.add_program_options(parser)
    parser.set_defaults(durability=compare.IN_MEMORY, slow_disk=False)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    compare.build_slow_disk()
    source = compare.ROOT / "tools/benches/delay.c"
    subprocess.check_call(["cc", "-O2", "-pthread", "-o", DELAY, source])

    for name in arguments.loads:
        with contextlib.ExitStack() as servers:
            services = start_services(servers, LOADS[name], arguments)
            results = measure(services, name, arguments)
        print(f"\nThe load {name}:\n\n{table(results)}", flush=True)
        if arguments.plot and name == "network":
            drawn = {it.label: results[it.label] for it in services if not it.options}
            arguments.plot.write_text(waiting_chart.draw(medians(drawn)))


def start_services(
    servers: contextlib.ExitStack, load: Load, arguments: argparse.Namespace
) -> list[Service]:
    def start(server: contextlib.AbstractContextManager[str]) -> str:
        address = servers.enter_context(server)
        if not load.delay_microseconds:
            return address
        return servers.enter_context(delayed(address, load.delay_microseconds))

    def ticketlock(label: str, **changes: object) -> Service:
        settings = argparse.Namespace(**(vars(arguments) | changes))
        address = start(compare.ticketlock(settings))
        return Service(f"Ticketlock, {label}", "ticketlock", address)

    def on_database(label: str, url: str) -> Service:
        durability = compare.SYNCED._replace(ticketlock=["--store", url])
        return ticketlock(label, durability=durability)

    postgres_address = start(postgres(arguments.servers))
    etcd_address = start(etcd(arguments.servers))
    redis_address = start(compare.redis(arguments))
    in_memory = ticketlock("memory store (not stored)")
    postgres_url = f"postgres://postgres@{postgres_address}/postgres"
    on_postgres = on_database("on PostgreSQL (stored)", postgres_url)
    return [
        in_memory,
        *with_single_workers(in_memory),
        ticketlock("background sync (stored later)", durability=compare.BACKGROUND),
        ticketlock("default store (stored)", durability=compare.SYNCED),
        ticketlock(
            "default store, slow disk (stored)",
            durability=compare.SYNCED,
            slow_disk=True,
        ),
        on_postgres,
        *with_single_workers(on_postgres),
        on_database("on etcd (stored)", f"etcd://{etcd_address}"),
        Service("PostgreSQL, advisory lock (not stored)", "pgx", postgres_address),
        Service("Redis, rueidislock (not stored)", "rueidislock", redis_address),
        Service(
            "Redis, redsync, default polling (not stored)", "redsync", redis_address
        ),
        Service(
            "Redis, redsync, polling every 5 ms (not stored)",
            "redsync-5ms",
            redis_address,
        ),
        Service("etcd, one node (stored)", "etcd", etcd_address),
    ]


def with_single_workers(service: Service) -> list[Service]:
    return [
        service._replace(label=f"{service.label}, {name}", options=options)
        for name, options in SINGLE_WORKERS.items()
    ]


@contextlib.contextmanager
def delayed(address: str, microseconds: int) -> Iterator[str]:
    port = compare.free_port()
    _, server_port = address.split(":")
    with compare.process([DELAY, str(port), server_port, str(microseconds)]):
        yield compare.listening(port)


@contextlib.contextmanager
def postgres(unpacked: Path) -> Iterator[str]:
    def command(name: str) -> compare.Command:
        # PostgreSQL refuses to run as root.
        other_user = ["unshare", "--user", "--map-user=1000", "--map-group=1000"]
        path = f"usr/lib/postgresql/15/bin/{name}"
        return [*other_user, *compare.unpacked_command(unpacked, path)]

    with tempfile.TemporaryDirectory() as data:
        options = ["--username=postgres", "--auth=trust", "--no-sync", "--locale=C"]
        subprocess.check_output([*command("initdb"), *options, data])

        port = compare.free_port()
        options = ["-D", data, "-k", data, "-h", "127.0.0.1", "-p", str(port)]
        with compare.process(
            [*command("postgres"), *options, "--log_min_messages=fatal"]
        ):
            yield compare.listening(port)


@contextlib.contextmanager
def etcd(unpacked: Path) -> Iterator[str]:
    port = compare.free_port()
    command = [
        *compare.unpacked_command(unpacked, "usr/bin/etcd"),
        f"--listen-client-urls=http://127.0.0.1:{port}",
        f"--advertise-client-urls=http://127.0.0.1:{port}",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--logger=zap",
        "--log-level=error",
    ]
    with compare.process(command):
        yield compare.listening(port)


def measure(
    services: list[Service], load: str, arguments: argparse.Namespace
) -> Results:
    results: Results = {service.label: [] for service in services}
    order = list(services)
    for _ in range(arguments.rounds):
        for service in order:
            results[service.label].append(run_round(service, load, arguments.seconds))
        order.reverse()
    return results


def run_round(service: Service, load: str, seconds: float) -> Figures:
    options = [
        f"-library={service.library}",
        f"-address={service.address}",
        f"-duration={seconds}s",
        *service.options,
    ]
    # Without variables, no library finds settings for another server.
    done = subprocess.run(
        [WAITERS, *options, *LOADS[load].options], env={}, stdout=subprocess.PIPE
    )
    if done.returncode != 0:
        sys.exit(f"waiting: the load {load} has failed for {service.label}")
    return dict(json.loads(done.stdout))


def medians(results: Results) -> dict[str, Figures]:
    """Returns the median of each figure. The service with the most grants comes first."""
    rows = {}
    for label, rounds in results.items():
        rows[label] = {
            name: statistics.median(figures[name] for figures in rounds)
            for name in COLUMNS
        }
    labels = sorted(rows, key=lambda label: -rows[label]["grants_per_second"])
    return {label: rows[label] for label in labels}


def table(results: Results) -> str:
    """Returns a table in Markdown. The grants also have their lowest and their highest round."""
    titles = ["service", *(title for title, _ in COLUMNS.values())]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for label, row in medians(results).items():
        cells = {name: format(row[name], spec) for name, (_, spec) in COLUMNS.items()}
        grants = [figures["grants_per_second"] for figures in results[label]]
        cells["grants_per_second"] += f" ({min(grants):,.0f} to {max(grants):,.0f})"
        lines.append(f"| {label} | {' | '.join(cells.values())} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
