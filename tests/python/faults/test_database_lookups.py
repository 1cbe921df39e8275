"""Goal: a server keeps its database while DNS is slow or fails, and a remembered address never leads it to another store."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Server, binary, free_port
from support.dns import NameServer, enter_network_with_own_names
from support.etcd import running_etcd
from support.pauses import pause, wait_for
from support.postgres import create_postgres_data, running_postgres

OLD_ADDRESS = "127.0.0.2"
NEW_ADDRESS = "127.0.0.3"
SLOW_SECONDS = 5
# The answer of a slow lookup only counts as remembered after this time.
FRESH_SECONDS = 1


class Site(contextlib.ExitStack):
    """The databases and servers of one story, with a host name and a port of their own."""

    def __init__(self, kind: str, folder: Path, dns: NameServer) -> None:
        super().__init__()
        self.kind = kind
        self.dns = dns
        self.port = free_port()
        self.name = f"database-{self.port}.test"
        self.folder = folder / self.name
        self.folder.mkdir()
        dns.answer(self.name, OLD_ADDRESS)

    @contextlib.contextmanager
    def database(self, name: str, address: str = OLD_ADDRESS) -> Iterator[None]:
        """Runs the database with the data of this name, which is empty at first."""
        data = self.folder / name
        if self.kind == "etcd":
            with running_etcd(data, url=f"http://{address}:{self.port}"):
                yield
            return

        if not data.exists():
            shutil.copytree(self.folder.parent / "template", data)
        with running_postgres(data, f"-h{address}", f"-p{self.port}"):
            try:
                yield
            finally:
                # After SIGTERM alone, PostgreSQL would wait for its clients.
                process_id = (data / "postmaster.pid").read_text().split()[0]
                os.kill(int(process_id), signal.SIGINT)

    def url(self, host: str, parameters: str = "") -> str:
        if self.kind == "etcd":
            return f"etcd://{host}:{self.port}?{parameters}".removesuffix("?")
        return f"postgres://postgres@{host}:{self.port}/postgres?sslmode=prefer&{parameters}"

    def start_server(self, parameters: str = "") -> Server:
        """Starts a server that knows the database by its name, and has a lock on the key `kept`."""
        # On a busy machine, the first response of etcd can be late.
        server = Server("--wait-for-store=20s", store=self.url(self.name, parameters))
        self.enter_context(server)
        take_lock(server, "kept")
        pause(FRESH_SECONDS)
        return server


def call(server: Server, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [binary("TICKETLOCK_BIN"), *arguments, "--endpoint", server.grpc]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def take_lock(server: Server, key: str) -> None:
    locked = call(server, "lock", key, "--detach", "--ttl=5m", "--wait=25s")
    assert locked.returncode == 0, locked.stderr


def wait_for_only_the_first_lock(server: Server) -> None:
    def has_only_that() -> bool:
        keys = call(server, "ls").stdout
        return "kept" in keys and "later" not in keys

    wait_for("the lock of the original store, and no other", has_only_that, 0.5)


def slow_start_and_restart(site: Site) -> None:
    site.dns.answer(site.name, OLD_ADDRESS, delay_seconds=SLOW_SECONDS)
    with site.database("own"):
        # A partition has further connections, for the assignment.
        server = site.start_server("partition=default")
        assert not any("lookup" in line for line in server.seen), server.seen
        site.dns.silence(site.name)

    with site.database("own"):
        take_lock(server, "later")


def address_of_another_database(site: Site) -> None:
    with site.database("own"):
        server = site.start_server()
        site.dns.fail(site.name)

    with site.database("foreign"):
        server.expect("(could not find|does not contain) the expected store")
        with Server("--wait-for-store=20s", store=site.url(OLD_ADDRESS)) as owner:
            take_lock(owner, "later")
            owner.expect_since_start("new store")

        # The other server has shut down, so its store could be taken over at once.
        assert call(server, "lock", "kept", "--detach", "--wait=2s").returncode != 0

        site.dns.answer(site.name, NEW_ADDRESS, delay_seconds=SLOW_SECONDS)
        with site.database("own", NEW_ADDRESS):
            wait_for_only_the_first_lock(server)


def former_primary(site: Site) -> None:
    with site.database("former"):
        server = site.start_server()
        site.dns.fail(site.name)
    shutil.copytree(site.folder / "former", site.folder / "promoted")

    with site.database("former"), site.database("promoted", NEW_ADDRESS):
        take_lock(server, "later")
        site.dns.answer(site.name, NEW_ADDRESS, delay_seconds=SLOW_SECONDS)
        wait_for_only_the_first_lock(server)


def removed_name(site: Site) -> None:
    with site.database("own"):
        server = site.start_server()
        site.dns.remove(site.name)

    server.expect(f"DNS resolution of {site.name} failed")
    with site.database("own"):
        take_lock(server, "later")


STORIES = [
    slow_start_and_restart,
    address_of_another_database,
    former_primary,
    removed_name,
]


class DatabaseLookups(unittest.TestCase):
    def test_stories(self) -> None:
        """The stories mostly wait, so they run side by side."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        enter_network_with_own_names(folder)
        dns = self.enterContext(NameServer())
        create_postgres_data(folder / "template", "--username=postgres")

        def play(kind: str, story: Callable[[Site], None]) -> None:
            with Site(kind, folder, dns) as site:
                story(site)

        cases = [(kind, story) for kind in ("postgres", "etcd") for story in STORIES]
        with ThreadPoolExecutor(len(cases)) as threads:
            results = [threads.submit(play, kind, story) for kind, story in cases]
        for (kind, story), result in zip(cases, results, strict=True):
            with self.subTest(kind=kind, story=story.__name__):
                result.result()
