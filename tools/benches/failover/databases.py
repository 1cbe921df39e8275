"""Runs the databases that a pair of servers can share, with their default durability."""

import contextlib
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from processes import Child, free_port
from support.etcd import ETCD
from support.postgres import ENVIRONMENT, create_postgres_data, running_postgres

from failover.usage import children_of


class Database(NamedTuple):
    url: str
    pids: list[int]

    def stall(self, seconds: float) -> None:
        """Suspends all processes of the database for this long."""
        with contextlib.ExitStack() as resumes:
            for pid in self.pids:
                # Order: a suspended parent neither starts nor reaps a child.
                suspend(pid, resumes)
                for child in children_of(pid):
                    suspend(child, resumes)
            time.sleep(seconds)


def suspend(pid: int, resumes: contextlib.ExitStack) -> None:
    os.kill(pid, signal.SIGSTOP)
    resumes.callback(os.kill, pid, signal.SIGCONT)


@contextlib.contextmanager
def postgres() -> Iterator[Database]:
    with tempfile.TemporaryDirectory(prefix="ticketlock-failover-") as folder:
        data = Path(folder)
        create_postgres_data(data, "--username=postgres")
        with running_postgres(data) as port:
            pid = int((data / "postmaster.pid").read_text().split()[0])
            yield Database(f"postgres://postgres@127.0.0.1:{port}/postgres", [pid])


@contextlib.contextmanager
def etcd() -> Iterator[Database]:
    """Runs a cluster of three members."""
    clients = {name: f"127.0.0.1:{free_port()}" for name in ("a", "b", "c")}
    peers = {name: f"http://127.0.0.1:{free_port()}" for name in clients}
    cluster = ",".join(f"{name}={url}" for name, url in peers.items())

    with (
        tempfile.TemporaryDirectory(prefix="ticketlock-failover-") as folder,
        contextlib.ExitStack() as stack,
    ):
        members = []
        for name, address in clients.items():
            member = Child(
                ETCD,
                f"--name={name}",
                f"--data-dir={folder}/{name}",
                f"--initial-cluster={cluster}",
                f"--listen-client-urls=http://{address}",
                f"--advertise-client-urls=http://{address}",
                f"--listen-peer-urls={peers[name]}",
                f"--initial-advertise-peer-urls={peers[name]}",
                env=ENVIRONMENT,
            )
            members.append(stack.enter_context(member))
            # After SIGTERM, a leader would first try to hand over to a member that has exited.
            stack.callback(member.process.kill)

        for member in members:
            member.expect("serving .*client (requests|traffic)", seconds=120)
        url = "etcd://" + ",".join(clients.values())
        yield Database(url, [member.process.pid for member in members])


DATABASES = {"postgres": postgres, "etcd": etcd}
