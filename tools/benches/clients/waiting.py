#!/usr/bin/env python3
"""Compares lock services while 16 workers in three replicas wait for the same lock.

The services take turns in each round. The program in `waiters/` makes the load, and explains the figures.
"""

import argparse
import contextlib
import http.client
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import compare
import waiting_chart

WAITERS = compare.TARGET / "benches/waiters"
DELAY = compare.TARGET / "benches/delay"


class Load(NamedTuple):
    options: list[str]
    # Added to each round trip, also to those between a server and its database, and between etcd nodes.
    delay_microseconds: int


WORK = ["-work=2ms", "-pause=10ms"]
LOADS = {
    "network": Load(WORK, 1000),
    "loopback": Load(WORK, 0),
    "long-holds": Load(["-work=50ms", "-pause=10ms"], 1000),
    # Under this load, workers that share a locker of rueidislock can wait for ever.
    "no-work": Load(["-clients=16"], 0),
}
# The title and the format of each figure.
COLUMNS = {
    "grants_per_second": ("Grants/s", ",.0f"),
    "hand_over_ms": ("Handoff (ms)", ".2f"),
    "wait_p99_ms": ("p99 wait (ms)", ",.0f"),
    "overtaken_percent": ("Out-of-order (%)", ".1f"),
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


# A client with a single worker is idle while it waits. Its final grants depend on turn notices, unless its lease is short.
SINGLE_WORKERS = {
    "16 clients": ("-clients=16",),
    "16 clients, 5 s lease": ("-clients=16", "-ttl=5s"),
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each round")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument(
        "--only",
        type=re.compile,
        default="",
        metavar="REGEX",
        help="measure only the services whose labels match, such as '16 clients'",
    )
    parser.add_argument(
        "--plot", type=Path, help="draw the load over the network to this SVG file"
    )
    compare.add_program_options(parser)
    parser.set_defaults(durability=compare.IN_MEMORY, slow_disk=False)
    arguments = parser.parse_args()
    if arguments.plot and "network" not in arguments.loads:
        parser.error("--plot requires the network load")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    compare.build_slow_disk()
    build_relay()

    for name in arguments.loads:
        with contextlib.ExitStack() as servers:
            services = start_services(servers, LOADS[name], arguments)
            services = [it for it in services if arguments.only.search(it.label)]
            if not services:
                sys.exit(
                    "waiting: --only matches no service; omit it to see all labels"
                )
            results = measure(services, name, arguments)
        print(f"\nThe load {name}:\n\n{table(results)}", flush=True)
        if arguments.plot and name == "network":
            drawn = {it.label: results[it.label] for it in services if not it.options}
            arguments.plot.write_text(waiting_chart.draw(medians(drawn)))


def build_relay() -> None:
    DELAY.parent.mkdir(parents=True, exist_ok=True)
    source = compare.ROOT / "tools/benches/delay.c"
    subprocess.check_call(["cc", "-O2", "-pthread", "-o", DELAY, source])


def start_services(
    servers: contextlib.ExitStack, load: Load, arguments: argparse.Namespace
) -> list[Service]:
    def start(server: contextlib.AbstractContextManager[str]) -> str:
        address = servers.enter_context(server)
        return servers.enter_context(delayed(address, load.delay_microseconds))

    def ticketlock(label: str, **changes: object) -> Service:
        settings = argparse.Namespace(**(vars(arguments) | changes))
        address = start(compare.ticketlock(settings))
        return Service(f"Ticketlock, {label}", "ticketlock", address)

    def on_database(label: str, url: str) -> Service:
        durability = compare.SYNCED._replace(ticketlock=["--store", url])
        return ticketlock(label, durability=durability)

    postgres_address = start(postgres(arguments.servers))
    etcd_address = start(etcd(arguments.servers, load.delay_microseconds))
    redis_address = start(compare.redis(arguments))
    in_memory = ticketlock("memory store (non-durable)")
    on_file = ticketlock("file store (durable)", durability=compare.SYNCED)
    postgres_url = f"postgres://postgres@{postgres_address}/postgres"
    on_postgres = on_database("PostgreSQL store (durable)", postgres_url)
    on_etcd = on_database("3-node etcd store (durable)", f"etcd://{etcd_address}")
    etcd_mutex = Service("etcd mutex, 3 nodes (durable)", "etcd", etcd_address)
    return [
        in_memory,
        *with_single_workers(in_memory),
        ticketlock("background sync (deferred fsync)", durability=compare.BACKGROUND),
        on_file,
        *with_single_workers(on_file),
        ticketlock(
            "file store, slow disk (durable)",
            durability=compare.SYNCED,
            slow_disk=True,
        ),
        on_postgres,
        *with_single_workers(on_postgres),
        on_etcd,
        *with_single_workers(on_etcd),
        Service("PostgreSQL, advisory lock (non-durable)", "pgx", postgres_address),
        Service("Redis, rueidislock (non-durable)", "rueidislock", redis_address),
        Service(
            "Redis, redsync, default polling (non-durable)", "redsync", redis_address
        ),
        Service(
            "Redis, redsync, 5 ms polling (non-durable)",
            "redsync-5ms",
            redis_address,
        ),
        etcd_mutex,
        *with_single_workers(etcd_mutex),
    ]


def with_single_workers(service: Service) -> list[Service]:
    return [
        service._replace(label=f"{service.label}, {name}", options=options)
        for name, options in SINGLE_WORKERS.items()
    ]


@contextlib.contextmanager
def delayed(address: str, microseconds: int) -> Iterator[str]:
    if not microseconds:
        yield address
        return

    port = compare.free_port()
    _, server_port = address.split(":")
    with compare.process([DELAY, str(port), server_port, str(microseconds)]):
        yield compare.listening(port)


@contextlib.contextmanager
def postgres(unpacked: Path, slow_disk: bool = False) -> Iterator[str]:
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
        server = [*command("postgres"), *options, "--log_min_messages=fatal"]
        with compare.server(server, slow_disk):
            yield compare.listening(port)


@contextlib.contextmanager
def etcd(unpacked: Path, delay_microseconds: int, nodes: int = 3) -> Iterator[str]:
    """Runs a cluster with this round trip between its nodes.

    Yields the leader's address. A follower would add a round trip to each write, so results would depend on the election.
    """
    with contextlib.ExitStack() as cluster:
        peers = {f"node{n}": f"127.0.0.1:{compare.free_port()}" for n in range(nodes)}
        advertised = {
            name: cluster.enter_context(delayed(peer, delay_microseconds))
            for name, peer in peers.items()
        }
        members = ",".join(f"{name}=http://{advertised[name]}" for name in peers)

        addresses = []
        for name, peer in peers.items():
            port = compare.free_port()
            command = [
                *compare.unpacked_command(unpacked, "usr/bin/etcd"),
                f"--name={name}",
                f"--listen-client-urls=http://127.0.0.1:{port}",
                f"--advertise-client-urls=http://127.0.0.1:{port}",
                f"--listen-peer-urls=http://{peer}",
                f"--initial-advertise-peer-urls=http://{advertised[name]}",
                f"--initial-cluster={members}",
                "--logger=zap",
                "--log-level=error",
            ]
            # After SIGTERM, a leader without a quorum spends seconds trying to transfer its leadership.
            cluster.enter_context(compare.process(command, signal.SIGKILL))
            addresses.append(compare.listening(port))

        leader = etcd_leader(addresses)
        yield leader
        if etcd_leader(addresses) != leader:
            print("warning: the etcd leader changed; repeat this run", file=sys.stderr)


def etcd_leader(addresses: list[str]) -> str:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        for address in addresses:
            node = http.client.HTTPConnection(address, timeout=30)
            with contextlib.closing(node):
                node.request("GET", "/metrics")
                if b"etcd_server_is_leader 1" in node.getresponse().read().splitlines():
                    return address
        time.sleep(0.05)
    sys.exit("waiting: etcd has not elected a leader")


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
    titles = ["Service", *(title for title, _ in COLUMNS.values())]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for label, row in medians(results).items():
        cells = {name: format(row[name], spec) for name, (_, spec) in COLUMNS.items()}
        grants = [figures["grants_per_second"] for figures in results[label]]
        cells["grants_per_second"] += f" ({min(grants):,.0f} to {max(grants):,.0f})"
        lines.append(f"| {label} | {' | '.join(cells.values())} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
