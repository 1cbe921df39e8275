"""Runs the PostgreSQL that scripts/prepare.sh has installed."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from processes import Child, free_port

from support.commands import run
from support.paths import TARGET

SERVERS = TARGET / "tools/servers/usr"
POSTGRES = SERVERS / "lib/postgresql/15/bin"
ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "LD_LIBRARY_PATH": ":".join(map(str, SERVERS.glob("lib/*-linux-gnu"))),
}


def without_root() -> list[str]:
    """Returns the start of a command line for PostgreSQL or PgBouncer, which refuse to run as root."""
    if os.geteuid() != 0:
        return []
    return ["unshare", "--user", "--map-user=1000", "--map-group=1000"]


def create_postgres_data(data: Path, *options: str) -> None:
    """Creates the data folder of a server. The options are those of `initdb`."""
    command: list[str | Path] = [*without_root(), POSTGRES / "initdb"]
    command += ["--no-sync", "--locale=C", "--encoding=UTF8"]
    run(*command, *options, data, env=ENVIRONMENT, timeout_seconds=120)


@contextlib.contextmanager
def running_postgres(data: Path, *options: str) -> Iterator[int]:
    """Runs a server on this data folder, and returns its port."""
    port = free_port()
    command = [*without_root(), POSTGRES / "postgres", "-D", data, "-k", data]
    command += ["-h127.0.0.1", f"-p{port}"]
    with Child(*command, *options, env=ENVIRONMENT) as server:
        server.expect("ready to accept (read-only )?connections")
        yield port


@contextlib.contextmanager
def empty_postgres(*options: str) -> Iterator[str]:
    """Runs a new server, and returns its URL."""
    with tempfile.TemporaryDirectory() as data:
        create_postgres_data(Path(data), "--username=postgres")
        with running_postgres(Path(data), *options) as port:
            yield f"postgres://postgres@127.0.0.1:{port}/postgres"


def psql(url: str, script: str) -> str:
    """Returns the selected rows without headers."""
    options = ["-qAt", "-vON_ERROR_STOP=1"]
    done = run(POSTGRES / "psql", *options, url, stdin=script, env=ENVIRONMENT)
    return done.stdout.strip()
