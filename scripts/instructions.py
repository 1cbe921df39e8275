#!/usr/bin/env python3
"""Counts the instructions of a server or its client for each lock and unlock, by layer. Needs valgrind, strace and a release build.

Further arguments are passed to `ticketlock bench`. The layer of an instruction is that of the function into which it was compiled.
"""

import argparse
import re
import subprocess
import tempfile
import urllib.request
from collections import Counter
from pathlib import Path

# The first pattern that matches the name of a function decides.
LAYERS = {
    "allocator": r"malloc|\bfree\b|_int_free|realloc|calloc|memalign|__r(ust|dl)_\w*alloc|unlink_chunk|_rjem",
    "copies and comparisons": r"mem(cpy|move|set|cmp)",
    "protobuf": r"prost|ticketlock_proto|from_utf8",
    "store": r"ticketlock::store|sqlite|crc32",
    "service": r"ticketlock::service",
    "validation, responses and metrics": r"ticketlock::|metrics",
    "rules": r"ticketlock_core",
    "client": r"ticketlock_client",
    "HTTP/2 and tasks": r"h2::|hyper|http|tonic|tokio|bytes::|axum|tower|mio::",
    "maps, vectors and the rest": r"",
}

# rustix asks the kernel for addresses that valgrind has unmapped, and crashes. If this call fails, it reads the right ones from a file.
WITHOUT_PRCTL = "strace --daemonize --follow-forks --seccomp-bpf --output=/dev/null --trace=prctl --inject=prctl:error=EINVAL".split()


def measure(args: argparse.Namespace, bench: list[str], profile: Path) -> int:
    """Writes the profile, and returns the number of pairs in it."""
    callgrind = [
        *WITHOUT_PRCTL,
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--compress-strings=no",
        f"--callgrind-out-file={profile}",
    ]
    serve = [
        args.ticketlock,
        "serve",
        "--store",
        args.store,
        "--listen",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--log",
        "error",
    ]
    serve += (
        ["--audit-log", str(profile.with_name("audit.log"))] if args.definitions else []
    )
    command = serve if args.client else [*callgrind, "--instr-atstart=no", *serve]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout
            addresses = dict(re.findall(r"(\w+)=(\S+)", server.stdout.readline()))
            load = [
                args.ticketlock,
                "bench",
                "--endpoint",
                f"http://{addresses['grpc']}",
                *bench,
                "--duration",
            ]
            define_others(args.ticketlock, addresses["grpc"], args.definitions)
            # The start of the server is not counted.
            subprocess.check_output([*load, "1s"])
            before = count_pairs(addresses["http"])
            if args.client:
                subprocess.check_output([*callgrind, *load, args.duration])
            else:
                switch = ["callgrind_control", str(server.pid)]
                for step in [
                    [*switch, "--instr=on"],
                    [*load, args.duration],
                    [*switch, "--instr=off"],
                ]:
                    subprocess.run(step, check=True, capture_output=True)
            return count_pairs(addresses["http"]) - before
        finally:
            server.terminate()


def define_others(ticketlock: str, address: str, count: int) -> None:
    """Defines pools and freezes for keys that the benchmark does not use, but that sort on both sides of its own."""
    for number in range(count):
        pool, freeze = (
            ["pool", "set", f"bench/{number}/pool", "--capacity=3"],
            ["freeze", f"bench/{number}/frozen/", "--for=1h"],
        )
        for command in [pool, freeze]:
            subprocess.check_output(
                [
                    ticketlock,
                    *command,
                    "--reason=benchmark",
                    f"--endpoint=http://{address}",
                ]
            )


def count_pairs(address: str) -> int:
    with urllib.request.urlopen(f"http://{address}/metrics") as metrics:
        return total_of(
            r"^ticketlock_hold_seconds_count\S* (\d+)", metrics.read().decode()
        )


def total_of(pattern: str, text: str) -> int:
    return sum(map(int, re.findall(pattern, text, re.M)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--ticketlock", default="target/release/ticketlock")
    parser.add_argument("--store", default="memory:")
    parser.add_argument("--duration", default="15s")
    parser.add_argument(
        "--client",
        action="store_true",
        help="count the instructions of `ticketlock bench` instead",
    )
    parser.add_argument(
        "--definitions",
        type=int,
        default=0,
        help="define this many pools and freezes for other keys first",
    )
    parser.add_argument("--profile", type=Path, help="keep the profile in this file")
    args, bench = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory:
        profile = args.profile or Path(directory, "profile")
        pairs = measure(args, bench, profile)
        # The line after a call contains the cost of the function that was called.
        functions = re.sub(r"\ncalls=.*\n.*", "", profile.read_text()).split("\nfn=")[
            1:
        ]
    layers: Counter[str] = Counter()
    for name, _, lines in (function.partition("\n") for function in functions):
        layer = next(
            layer for layer, pattern in LAYERS.items() if re.search(pattern, name)
        )
        layers[layer] += total_of(r"^[-+*\d]+ (\d+)", lines)
    for layer, total in [
        *layers.most_common(),
        (f"in all, for each of {pairs} pairs", layers.total()),
    ]:
        print(f"{total // pairs:8,}  {layer}")


if __name__ == "__main__":
    main()
