"""Runs the databases in which a server can keep its store, and saves and loads their content."""

import contextlib
import gzip
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support.etcd import ETCDCTL, running_etcd
from support.postgres import ENVIRONMENT, POSTGRES, empty_postgres, psql
from versions import output_of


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
        data = Path(folder, "data")
        if dump:
            restore = ["snapshot", "restore", decompress(dump, folder)]
            output_of(ETCDCTL, *restore, "--data-dir", data, env=ENVIRONMENT)
        with running_etcd(data) as url:
            yield url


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
