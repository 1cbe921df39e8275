"""Runs the PostgreSQL that scripts/prepare.sh has installed."""

import contextlib
import os
import tempfile
from collections.abc import Iterator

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


@contextlib.contextmanager
def empty_postgres() -> Iterator[str]:
    """Runs a new server, and returns its URL."""
    user = without_root()
    with tempfile.TemporaryDirectory() as data:
        options = "--username=postgres --no-sync --locale=C --encoding=UTF8".split()
        run(
            *user,
            POSTGRES / "initdb",
            *options,
            data,
            env=ENVIRONMENT,
            timeout_seconds=120,
        )
        port = free_port()
        command = [*user, POSTGRES / "postgres", "-D", data, "-k", data]
        with Child(*command, "-h127.0.0.1", f"-p{port}", env=ENVIRONMENT) as server:
            server.expect("ready to accept connections")
            yield f"postgres://postgres@127.0.0.1:{port}/postgres"


def psql(url: str, script: str) -> None:
    run(POSTGRES / "psql", "-vON_ERROR_STOP=1", url, stdin=script, env=ENVIRONMENT)
