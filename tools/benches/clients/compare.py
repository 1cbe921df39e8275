#!/usr/bin/env python3
"""Compares the client libraries with the usual Redis lock of their language, and puts them under load.

Each client has a program in `CLIENTS`. It gets one of these tasks as its arguments, and prints one line of JSON:

    pairs SERVICE ADDRESS WORKERS KEYS SECONDS   {"pairs_per_second": …, "median_microseconds": …}
        SERVICE is `ticketlock`, `redis`, or one of `FURTHER_RIVALS`.
        Worker N locks and unlocks the key N % KEYS. A warm-up is not measured.
        With `ticketlock`, it calls `run` or `WithLock` with work that does nothing. If the variable BENCH_FORM is `plain`, it takes
        the plain lock instead.
    burst ADDRESS COUNT                          {"failures": …, "seconds": …}
        Requests COUNT free keys at once, and then releases them at once.
    hold ADDRESS COUNT TTL SECONDS               {"lost": …, "cpu_percent": …}
        Holds COUNT locks with a lease of TTL seconds. The processor time only counts while it holds them.

For arrivals.py, `serve SERVICE ADDRESS` acts as a service instead. For each key on its standard input, it starts one pair without
waiting for earlier ones, and prints the key when that pair has finished.

An ADDRESS is HOST:PORT. If the variable HAS_DELEX is set, the Redis server has the command DELEX, so an unlock needs no script.

Each ratio is the figure of `run` divided by that of its rival. The rival `plain` is Ticketlock's own plain lock.
"""

import argparse
import contextlib
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
NEWEST_REDIS = TARGET / "tools/conda/redis-server/bin/redis-server"
# redis-py uses hiredis whenever it can import it, so only the rival `hiredis` gets this folder.
HIREDIS_VERSION = "3.5.0"
HIREDIS = TARGET / f"benches/hiredis-{HIREDIS_VERSION}"
Command = list[str | Path]


class Durability(NamedTuple):
    """The options with which both servers keep their changes in a comparable way."""

    ticketlock: list[str]
    redis: list[str]


IN_MEMORY = Durability(["--store", "memory:"], ["--appendonly", "no"])
SYNCED = Durability(
    ["--store", "file:store"], ["--appendonly", "yes", "--appendfsync", "always"]
)
BACKGROUND = Durability(
    ["--store", "file:store", "--sync", "background"],
    ["--appendonly", "yes", "--appendfsync", "everysec"],
)

CLIENTS: dict[str, Command] = {
    "python-asyncio": [sys.executable, HERE / "python_client.py", "asyncio"],
    "python-blocking": [sys.executable, HERE / "python_client.py", "blocking"],
    "typescript": ["node", HERE / "typescript/main.js"],
    "go": [TARGET / "benches/go/bench"],
    "java": ["java", f"@{TARGET}/benches/java/options", "Bench"],
}
# Tuned clients for Redis, and libraries that build other locks on it than the usual one.
FURTHER_RIVALS = {
    "python-asyncio": ["hiredis"],
    "python-blocking": ["hiredis"],
    "typescript": ["autopipelining"],
    "go": ["redsync"],
    "java": ["redisson"],
}
PLAIN_LOCK = "plain"
# The title, the numbers of workers and of keys, and the figure.
COMPARISONS = {
    "pairs": ("pairs per second, 64 workers", 64, 64, "pairs_per_second"),
    "latency": ("µs per pair, one worker", 1, 1, "median_microseconds"),
    "contended": ("pairs per second, 64 workers, one key", 64, 1, "pairs_per_second"),
}
LOADS = ["burst", "hold"]
SLOW_DISK = TARGET / "benches/slow_disk.so"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=list(CLIENTS))
    parser.add_argument(
        "--parts",
        nargs="+",
        choices=[*COMPARISONS, *LOADS],
        default=[*COMPARISONS, *LOADS],
    )
    parser.add_argument(
        "--without",
        nargs="+",
        default=[],
        metavar="RIVAL",
        help="the rivals to leave out",
    )
    parser.add_argument("--rounds", type=int, default=5, help="of each comparison")
    parser.add_argument("--seconds", type=float, default=3, help="of each round")
    parser.add_argument(
        "--burst", type=int, default=10_000, help="the number of requests at once"
    )
    parser.add_argument(
        "--held", type=int, default=20_000, help="the number of locks to hold"
    )
    parser.add_argument("--hold-seconds", type=float, default=60)
    durability = parser.add_mutually_exclusive_group()
    durability.add_argument(
        "--synced",
        dest="durability",
        action="store_const",
        const=SYNCED,
        help="both servers sync every change, instead of running in memory",
    )
    durability.add_argument(
        "--background",
        dest="durability",
        action="store_const",
        const=BACKGROUND,
        help="both servers sync in the background: `--sync background` and `appendfsync everysec`",
    )
    parser.set_defaults(durability=IN_MEMORY)
    parser.add_argument(
        "--slow-disk",
        action="store_true",
        help="each sync takes 2 ms longer",
    )
    add_program_options(parser)
    arguments = parser.parse_args()
    if arguments.slow_disk and arguments.durability is IN_MEMORY:
        parser.error(
            "--slow-disk has no effect in memory; add --synced or --background"
        )
    return arguments


def add_benches_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--benches",
        type=Path,
        default=TARGET / "dist/ticketlock-benches",
        help="the load generator",
    )


def add_program_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--ticketlock",
        type=Path,
        default=TARGET / "dist/ticketlock",
        help="the program of the server",
    )
    parser.add_argument(
        "--servers",
        type=Path,
        default=TARGET / "tools/servers",
        help="the folder in which Debian's servers are unpacked",
    )


def main() -> None:
    arguments = parse_arguments()
    if arguments.slow_disk:
        build_slow_disk()
    if NEWEST_REDIS.exists():
        os.environ["HAS_DELEX"] = "1"
    subprocess.run([*redis_command(arguments), "--version"], check=True)
    if comparisons := [it for it in arguments.parts if it in COMPARISONS]:
        print_header(
            "client",
            "measure",
            "rival",
            "Ticketlock's run",
            "the rival",
            "ratio: median",
            "lowest",
            "highest",
        )
        for client in arguments.clients:
            for comparison in comparisons:
                compare(client, comparison, arguments)
    if loads := [it for it in arguments.parts if it in LOADS]:
        print_header("client", "load", "other work", "result")
        passed = [
            load(client, it, is_busy, arguments)
            for client in arguments.clients
            for it in loads
            for is_busy in (False, True)
        ]
        if not all(passed):
            sys.exit("compare: requests have failed, or locks were lost")


def build_slow_disk() -> None:
    SLOW_DISK.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", SLOW_DISK, HERE.parent / "slow_disk.c"],
        check=True,
    )


def install_hiredis() -> None:
    if not HIREDIS.exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet"]
        subprocess.run(
            [*pip, "--target", HIREDIS, f"hiredis=={HIREDIS_VERSION}"], check=True
        )


def compare(client: str, comparison: str, arguments: argparse.Namespace) -> None:
    title, workers, keys, figure = COMPARISONS[comparison]
    all_rivals = ["redis", *FURTHER_RIVALS.get(client, []), PLAIN_LOCK]
    rivals = [it for it in all_rivals if it not in arguments.without]
    if "hiredis" in rivals:
        install_hiredis()
    services = ["ticketlock", *rivals]
    figures: dict[str, list[float]] = {service: [] for service in services}

    with ticketlock(arguments) as ours, redis(arguments) as theirs:
        size = [workers, keys, arguments.seconds]
        for _ in range(arguments.rounds):
            for service in services:
                if service == "ticketlock":
                    result = run(client, "pairs", service, ours, *size)
                elif service == PLAIN_LOCK:
                    result = run(
                        client, "pairs", "ticketlock", ours, *size, form=PLAIN_LOCK
                    )
                else:
                    result = run(client, "pairs", service, theirs, *size)
                figures[service].append(result[figure])
            services.reverse()

    for rival in rivals:
        ratios = [
            one / other
            for one, other in zip(figures["ticketlock"], figures[rival], strict=True)
        ]
        medians = (
            f"{statistics.median(figures[service]):,.0f}"
            for service in ("ticketlock", rival)
        )
        print_row(
            client,
            title,
            rival,
            *medians,
            *(f"{choose(ratios):.2f}" for choose in (statistics.median, min, max)),
        )


def load(client: str, kind: str, is_busy: bool, arguments: argparse.Namespace) -> bool:
    """Returns whether all requests have succeeded, and all locks were kept."""
    with ticketlock(arguments) as address, contextlib.ExitStack() as others:
        for _ in range((os.cpu_count() or 1) if is_busy else 0):
            others.enter_context(process([sys.executable, "-c", "while True: pass"]))
        if kind == "burst":
            result = run(client, "burst", address, arguments.burst)
            title, text = (
                f"{arguments.burst:,} requests at once",
                f"{result['failures']} failed, {result['seconds']:.1f} s",
            )
        else:
            result = run(
                client, "hold", address, arguments.held, 10, arguments.hold_seconds
            )
            title = f"{arguments.held:,} locks with leases of 10 s for {arguments.hold_seconds:g} s"
            text = f"{result['lost']} lost, {result['cpu_percent']:.1f} % of a core"
    print_row(client, title, "on all cores" if is_busy else "none", text)
    return not result.get("failures") and not result.get("lost")


def client_environment() -> dict[str, str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("TICKETLOCK_")
    }
    environment["PYTHONPATH"] = str(ROOT / "clients/python/src")
    return environment


def run(client: str, *task: object, form: str = "run") -> dict[str, float]:
    environment = client_environment()
    environment["BENCH_FORM"] = form
    if "hiredis" in task:
        environment["PYTHONPATH"] += f":{HIREDIS}"
    done = subprocess.run(
        [*CLIENTS[client], *map(str, task)],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return dict(json.loads(done.stdout))


@contextlib.contextmanager
def ticketlock(arguments: argparse.Namespace) -> Iterator[str]:
    port = free_port()
    addresses = ["--listen", f"127.0.0.1:{port}", "--http", "127.0.0.1:0"]
    options = [*arguments.durability.ticketlock, *addresses, "--log", "error"]
    with server(
        [arguments.ticketlock.resolve(), "serve", *options], arguments.slow_disk
    ):
        yield listening(port)


@contextlib.contextmanager
def redis(arguments: argparse.Namespace) -> Iterator[str]:
    port = free_port()
    address = ["--bind", "127.0.0.1", "--port", str(port)]
    options = [*arguments.durability.redis, *address, "--save", ""]
    with server([*redis_command(arguments), *options], arguments.slow_disk):
        yield listening(port)


def server(
    command: Command, slow_disk: bool
) -> contextlib.AbstractContextManager[None]:
    if slow_disk:
        return process(["env", f"LD_PRELOAD={SLOW_DISK}", *command])
    return process(command)


def redis_command(arguments: argparse.Namespace) -> Command:
    if NEWEST_REDIS.exists():
        return [NEWEST_REDIS]
    return unpacked_command(arguments.servers, "usr/bin/redis-server")


def unpacked_command(servers: Path, program: str) -> Command:
    servers = servers.resolve()
    return [
        "env",
        "LD_LIBRARY_PATH=" + ":".join(map(str, servers.glob("usr/lib/*-linux-gnu"))),
        servers / program,
    ]


@contextlib.contextmanager
def process(command: Command, stop: signal.Signals = signal.SIGTERM) -> Iterator[None]:
    """Runs a program in a folder of its own."""
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as child,
    ):
        try:
            yield
        finally:
            # SIGTERM is the default because a killed PostgreSQL would leave its shared memory behind.
            child.send_signal(stop)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def listening(port: int) -> str:
    """Waits until a server accepts connections, and returns its address."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with (
            contextlib.suppress(ConnectionRefusedError),
            socket.create_connection(("127.0.0.1", port)),
        ):
            return f"127.0.0.1:{port}"
        time.sleep(0.05)
    sys.exit(f"compare: no server listens on port {port}")


def print_header(*titles: str) -> None:
    print()
    print_row(*titles)
    print("|---" * len(titles) + "|")


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
