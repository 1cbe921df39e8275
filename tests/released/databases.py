"""Runs the databases in which a server can keep its store, and saves and loads their content."""

import contextlib
import gzip
import tempfile
from collections.abc import Iterator
from pathlib import Path

from processes import Child, free_port
from support.postgres import ENVIRONMENT, POSTGRES, SERVERS, empty_postgres, psql
from versions import output_of

ETCDCTL = SERVERS / "bin/etcdctl"


def decompress(dump: Path, folder: str) -> Path:
    copy = Path(folder, "dump")
    copy.write_bytes(gzip.decompress(dump.read_bytes()))
    return copy


@contextlib.contextmanager
def postgres(dump: Path | None = None) -> Iterator[str]:
    """Runs PostgreSQL, empty or with the content of a dump, and returns its URL."""
    with empty_postgres() as url:
        if dump:
            psql(url, gzip.decompress(dump.read_bytes()).decode())
        yield url


@contextlib.contextmanager
def etcd(dump: Path | None = None) -> Iterator[str]:
    """Runs etcd, empty or with the content of a dump, and returns its URL."""
    with tempfile.TemporaryDirectory() as folder:
        address = f"127.0.0.1:{free_port()}"
        data = f"--data-dir={folder}/data"
        if dump:
            snapshot = decompress(dump, folder)
            output_of(ETCDCTL, "snapshot", "restore", snapshot, data, env=ENVIRONMENT)
        options = [
            f"--listen-client-urls=http://{address}",
            f"--advertise-client-urls=http://{address}",
            "--listen-peer-urls=http://127.0.0.1:0",
        ]
        with Child(SERVERS / "bin/etcd", data, *options, env=ENVIRONMENT) as server:
            server.expect("ready to serve client requests")
            yield f"etcd://{address}"


def save(url: str, dump: Path) -> None:
    """Writes the content of a running database into a file. It is compressed, because a server reserves megabytes in etcd."""
    content = etcd_snapshot(url) if url.startswith("etcd://") else postgres_script(url)
    dump.write_bytes(gzip.compress(content))


def etcd_snapshot(url: str) -> bytes:
    endpoints = f"--endpoints={url.removeprefix('etcd://')}"
    with tempfile.TemporaryDirectory() as folder:
        snapshot = Path(folder, "snapshot")
        output_of(ETCDCTL, endpoints, "snapshot", "save", snapshot, env=ENVIRONMENT)
        return snapshot.read_bytes()


def postgres_script(url: str) -> bytes:
    command = [POSTGRES / "pg_dump", "--no-owner", "--inserts", url]
    lines = output_of(*command, env=ENVIRONMENT).splitlines(keepends=True)
    # Comments and settings would tie the dump to one version of PostgreSQL.
    left_out = ("--", "\\", "SET ", "SELECT pg_catalog.set_config")
    return "".join(line for line in lines if not line.startswith(left_out)).encode()
