"""Measures failovers of a pair of servers on this host. Several binaries take turns on the same store.

modes:
  signals      The active server receives a signal, while a busy client in each language locks and unlocks.
  unreachable  A proxy cuts all clients off from the active server, which still reaches its database. Idle holders with
               the default lease run beside the busy clients.
  stall        The database stalls for 3 s, and each server has a link of 10 MB/s to it. The clients are those of
               `unreachable`.
  load         `ticketlock bench` runs without and with a standby. Then the active server is killed under that load.

columns:
  Rust ... CLI  The longest gap between two grants to this busy client, in seconds. It includes a pause of 0.05 s.
  takeover      The seconds from the signal until the standby was active.
  errors        The calls that failed. Their output goes to standard error.
  standby MB    The standby's resident memory before the signal.
  ... lost      The holders whose critical section was cancelled, or that lost their lock.
  standby won  1 if the warm standby was active after the stall, and 0 if the previous active server was.
  ... µs        The CPU time of this process per lock/unlock cycle.

A cell shows the range of all rounds, after the median if there are more than two. The client libraries are those of
this checkout, and the CLI is the binary under test.
"""

import argparse
import functools
import signal
import sys
import time
from pathlib import Path

from failover import modes
from failover.clients import CLIENTS
from failover.cut import CUTS
from failover.databases import DATABASES, Database
from failover.history import FULL_RECORDS, fill
from failover.table import Tables

MODES = {
    "signals": modes.signals,
    "unreachable": modes.unreachable,
    "stall": modes.stall,
    "load": modes.load,
}
EVENTS = {"signals": modes.SIGNALS, "unreachable": list(CUTS)}
RECORDS = {"signals": [0, FULL_RECORDS], "stall": [FULL_RECORDS]}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="failover",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "binaries",
        nargs="+",
        type=Path,
        metavar="BINARY",
        help="a ticketlock binary. The first writes the job history, so list the oldest first",
    )
    parser.add_argument("--mode", choices=MODES, default="signals")
    parser.add_argument(
        "--stores", nargs="+", choices=DATABASES, default=list(DATABASES)
    )
    parser.add_argument(
        "--records",
        nargs="+",
        type=int,
        help=f"the sizes of the job history. Default: 0 and {FULL_RECORDS} for signals, {FULL_RECORDS} for stall, otherwise 0",
    )
    parser.add_argument(
        "--events",
        nargs="+",
        choices=[*modes.SIGNALS, *CUTS],
        help="default: all events of the mode",
    )
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--rounds", type=int, default=2, help="default: 2")
    parser.add_argument(
        "--settle",
        type=float,
        default=0,
        help="further seconds to wait after a new standby has caught up",
    )
    parser.add_argument(
        "--holders",
        type=int,
        default=5,
        help="unreachable and stall: the number of holders for each client. Default: 5",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=5,
        help="load: the duration of each run. Default: 5",
    )
    options = parser.parse_args()

    if options.records is None:
        options.records = RECORDS.get(options.mode, [0])
    if options.events is None:
        options.events = EVENTS.get(options.mode, [])

    for binary in options.binaries:
        if not binary.is_file():
            parser.error(f"{binary} is not a file; pass the path of a binary")
    for event in options.events:
        if event not in EVENTS.get(options.mode, []):
            parser.error(f"--mode {options.mode} has no event {event}")
    if not all(0 <= records <= FULL_RECORDS for records in options.records):
        parser.error(f"--records must be from 0 to {FULL_RECORDS}")
    if min(options.rounds, options.holders, options.seconds) <= 0:
        parser.error("--rounds, --holders and --seconds must be positive")
    return options


def main() -> None:
    options = parse_options()
    # Stops the child processes, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    tables = Tables()
    try:
        for store in options.stores:
            for records in options.records:
                with DATABASES[store]() as database:
                    measure(store, database, records, options, tables)
    except KeyboardInterrupt:
        sys.exit("failover: interrupted, so the results are incomplete")
    finally:
        tables.print()


def measure(
    store: str,
    database: Database,
    records: int,
    options: argparse.Namespace,
    tables: Tables,
) -> None:
    if records:
        start = time.monotonic()
        megabytes = fill(options.binaries[0].resolve(), database.url, records)
        seconds = time.monotonic() - start
        message = f"{store}: wrote {records:,} records, {megabytes:.0f} MB, in {seconds:.0f} s"
        print(message, file=sys.stderr)

    for number in range(options.rounds):
        is_odd = number % 2 == 1
        for binary in reversed(options.binaries) if is_odd else options.binaries:
            report = functools.partial(tables.add, store, records, str(binary))
            this = modes.Round(binary.resolve(), database, is_odd, options, report)
            MODES[options.mode](this)


if __name__ == "__main__":
    main()
