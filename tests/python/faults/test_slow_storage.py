"""Goal: slow storage only delays requests while commits stay below two seconds. Above that, the server names the cause.

strace delays each fdatasync of a real database.
"""

import contextlib
import json
import signal
import tempfile
import time
import unittest
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Child, Server, binary, free_port
from support.commands import run
from support.pauses import wait_for
from support.postgres import (
    ENVIRONMENT,
    SERVERS,
    create_postgres_data,
    psql,
    running_postgres,
)

from faults.probes import metric, post

STEPPED_DOWN = "stepped down to standby"


@contextlib.contextmanager
def slow_syncs(pids, log, seconds):
    """Delays the syncs of one file, the write-ahead log, so that the commit latency is predictable."""
    delay = f"--inject=fdatasync:delay_enter={int(seconds * 1e6)}"
    targets = [f"--attach={pid}" for pid in pids]
    options = ["-f", "-o/dev/null", "--trace=fdatasync", f"--trace-path={log}"]
    with Child("strace", *options, delay, *targets) as tracer:
        tracer.expect("attached")
        yield


def ticketlock(server, *arguments):
    endpoint = f"--endpoint=http://{server.grpc}"
    return run(binary("TICKETLOCK_BIN"), *arguments, endpoint).stdout.strip()


def lock(server, key):
    return ticketlock(server, "lock", key, "--detach", "--ttl=10m", "--wait=25s")


class SlowEtcdTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        peers = {f"m{it}": f"http://127.0.0.1:{free_port()}" for it in range(3)}
        cluster = ",".join(f"{name}={url}" for name, url in peers.items())
        self.members = {}
        for name, peer in peers.items():
            address = f"127.0.0.1:{free_port()}"
            member = Child(
                SERVERS / "bin/etcd",
                f"--name={name}",
                f"--data-dir={self.folder / name}",
                f"--listen-client-urls=http://{address}",
                f"--advertise-client-urls=http://{address}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                f"--initial-cluster={cluster}",
                env=ENVIRONMENT,
            )
            self.members[address] = self.enterContext(member)
        for member in self.members.values():
            member.expect("serving .*client requests")

    def slow_down(self):
        """Each commit takes longer than the delay after which a request is hedged."""
        for number, member in enumerate(self.members.values()):
            (log,) = self.folder.glob(f"m{number}/member/wal/*.wal")
            self.enterContext(slow_syncs([member.process.pid], log, 0.8))

    def serve(self, addresses=None):
        store = "etcd://" + ",".join(addresses or self.members)
        return self.enterContext(Server(store=store))

    def assert_stayed_active(self, server):
        server.process.terminate()
        self.assertNotIn(STEPPED_DOWN, server.expect(f"{STEPPED_DOWN}|SIGTERM")[0])

    def test_a_server_starts_and_grants_locks_on_a_slow_cluster(self):
        self.slow_down()
        server = self.serve()
        for number in range(4):
            lock(server, f"key{number}")
        self.assert_stayed_active(server)

    def test_a_standby_loads_a_long_journal_from_a_slow_cluster(self):
        active = self.serve()
        token = lock(active, "held")
        for number in range(1_000):
            body = json.dumps({"key": f"k{number}", "owner": "test", "ttl": "600s"})
            url = f"http://{active.grpc}/v1/try-lock"
            urllib.request.urlopen(url, body.encode()).close()
        standby = self.serve()

        self.slow_down()
        lock(active, "before the failover")
        active.process.kill()
        lock(standby, "after the failover")
        ticketlock(standby, "renew", "held", "--token", token)

    def test_a_hung_follower_is_bypassed(self):
        follower = next(it for it in self.members if not is_leader(it))
        server = self.serve([follower, *self.members.keys() - {follower}])
        lock(server, "before")

        hung = self.members[follower].process
        hung.send_signal(signal.SIGSTOP)
        self.addCleanup(hung.send_signal, signal.SIGCONT)
        lock(server, "after")
        self.assert_stayed_active(server)


def is_leader(address):
    url = f"http://{address}/v3/maintenance/status"
    with urllib.request.urlopen(url, b"{}") as response:
        status = json.load(response)
    return status["leader"] == status["header"]["member_id"]


class SlowPostgresTest(unittest.TestCase):
    def setUp(self):
        self.data = Path(self.enterContext(tempfile.TemporaryDirectory()))
        create_postgres_data(self.data, "--username=postgres")
        port = self.enterContext(running_postgres(self.data))
        self.store = f"postgres://postgres@127.0.0.1:{port}/postgres"

    def slow_commits(self, seconds):
        parent = (self.data / "postmaster.pid").read_text().split()[0]
        pids = [parent, *run("pgrep", "-P", parent).stdout.split()]
        return slow_syncs(pids, min(self.data.glob("pg_wal/0*")), seconds)

    def test_two_servers_create_a_store_together(self):
        with self.slow_commits(1.5), ThreadPoolExecutor() as pool:
            starts = [pool.submit(self.serve) for _ in range(2)]
            for start in starts:
                self.assertIsNone(start.result().process.poll())

    def serve(self):
        return self.enterContext(Server(store=self.store))

    def test_commits_above_the_limit_are_logged_and_raise_a_warning(self):
        server = self.serve()
        lock(server, "before")

        def has_warning():
            with urllib.request.urlopen(f"http://{server.http}/metrics") as metrics:
                return b'ticketlock_warning{kind="slow_commits"} 1' in metrics.read()

        with self.slow_commits(2.2):
            self.assertIn("storage is too slow", server.expect(f"{STEPPED_DOWN}.*")[0])
            wait_for("the slow-commit warning", has_warning)

    def test_one_late_commit_causes_no_failover_loop(self):
        """Two servers must not race after a late commit: the loser's insert would make the winner's next commit late."""
        servers = [self.serve(), self.serve()]
        lock(servers[0], "before")

        def takeovers():
            return sum(metric(it, "ticketlock_takeovers_total") for it in servers)

        with self.slow_commits(1.5):
            before = takeovers()
            psql(self.store, delay_one_insert(seconds=1))
            wait_for("a server takes over", lambda: takeovers() > before)

            # In a loop, each server steps down two seconds after it has taken over.
            first_seen = {}

            def stays_active():
                now = time.monotonic()
                is_ready = any(metric(it, "ticketlock_ready") for it in servers)
                return now - first_seen.setdefault(takeovers(), now) > 8 and is_ready

            wait_for("a server stays active", stays_active, timeout_seconds=60)

    def test_one_hanging_insert_does_not_block_other_connections(self):
        servers = [self.serve(), self.serve()]
        lock(servers[0], "before")

        psql(self.store, delay_one_insert(seconds=600))
        hanging = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
        wait_for("the insert hangs", lambda: psql(self.store, hanging) == "1")
        request = {"key": "after", "owner": "test", "ttl": "60s"}
        wait_for(
            "a server grants a lock",
            lambda: any("granted" in post(it, "try-lock", request) for it in servers),
        )
        self.assertEqual(psql(self.store, hanging), "1")
        psql(self.store, hanging.replace("count(*)", "pg_terminate_backend(pid)"))


def delay_one_insert(seconds):
    return f"""
        create sequence inserts;
        create function delay() returns trigger language plpgsql as $$
        begin
            if nextval('inserts') = 1 then perform pg_sleep({seconds}); end if;
            return new;
        end $$;
        create trigger delay before insert on journal for each row execute function delay();
    """
