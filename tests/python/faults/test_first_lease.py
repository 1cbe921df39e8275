"""A client that never calls `Renew` keeps its lock for `Granted.ttl`, counted from its first send.

Each test acquires a key in every way under each policy that promises this, queues a rival behind each holder, and causes one fault.
All processes share one clock, so the tests check the whole lease instead of the 98% that a client may rely on.
"""

import contextlib
import itertools
import os
import signal
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import grpc
from processes import Server
from stubs import lock_pb2 as api
from stubs import service_pb2_grpc
from support.pauses import BOUND_SECONDS, pause, wait_for
from support.postgres import empty_postgres

# Longer than the 10 s for which the default `grace` or a recovery would keep a lock anyway.
LEASE_SECONDS = 16
LEASE = {"on_disconnect": "ON_DISCONNECT_LEASE"}
GRACE = {"on_disconnect": "ON_DISCONNECT_GRACE", "client_renews": True}
# A recovery deducts the time for which the previous server was active without hearing from the holder.
ACTIVE_SECONDS = 3


def connect(address):
    # Channels share their connections by default, so closing one would close nothing.
    options = [("grpc.use_local_subchannel_pool", 1)]
    return grpc.insecure_channel(address, options=options)


def lock_request(key, owner, **options):
    options.setdefault("ttl", {"seconds": LEASE_SECONDS})
    return api.LockRequest(key=key, owner=owner, request_id=os.urandom(16), **options)


class Holder:
    """One acquisition. It sends nothing but `Lock`, each time on a new connection."""

    def __init__(self, address, key, **options):
        self.address = address
        self.request = lock_request(key, "holder", **options)
        self.first_sent_at = time.monotonic()
        self.send()

    def send(self):
        self.channel = connect(self.address)
        self.events = service_pb2_grpc.LockServiceStub(self.channel).Lock(self.request)

    def expect(self, kind):
        event = next(self.events)
        assert event.HasField(kind), event
        return getattr(event, kind)

    def await_grant(self):
        ttl = self.expect("granted").ttl.ToTimedelta().total_seconds()
        self.promised_end = self.first_sent_at + ttl
        return self

    def resend(self):
        self.channel.close()
        self.send()


@contextlib.contextmanager
def occupied(address, key):
    request = lock_request(key, "predecessor")
    with connect(address) as channel:
        locks = service_pb2_grpc.LockServiceStub(channel)
        events = locks.Lock(request)
        assert next(events).HasField("granted")
        yield
        ids = {"key": key, "owner": request.owner, "request_id": request.request_id}
        locks.Unlock(api.UnlockRequest(**ids))


def immediately(address, key, **options):
    return Holder(address, key, **options).await_grant()


def after_a_wait(address, key, **policy):
    with occupied(address, key):
        holder = Holder(address, key, **policy)
        holder.expect("queued")
    return holder.await_grant()


def resent_while_waiting(address, key, **policy):
    with occupied(address, key):
        holder = Holder(address, key, **policy)
        holder.expect("queued")
        holder.resend()
        holder.expect("queued")
    return holder.await_grant()


def resent_after_a_missed_grant(address, key, **policy):
    holder = immediately(address, key, **policy)
    holder.resend()
    return holder.await_grant()


def shared(address, key, **policy):
    return immediately(address, key, mode="LOCK_MODE_SHARED", **policy)


def permits(address, key, **policy):
    semaphore = {"mode": "LOCK_MODE_PERMITS", "permits": 1, "capacity": 2}
    return immediately(address, key, **semaphore, **policy)


def capped_by_max_hold(address, key, **policy):
    limits = {"ttl": {"seconds": 30}, "max_hold": {"seconds": LEASE_SECONDS}}
    return immediately(address, key, **limits, **policy)


WAYS = [
    immediately,
    after_a_wait,
    resent_while_waiting,
    resent_after_a_missed_grant,
    shared,
    permits,
    capped_by_max_hold,
]


class Rival:
    """Waits for an exclusive lock on a key, and follows the active server."""

    def __init__(self, addresses, key):
        self.addresses = addresses
        self.request = lock_request(key, "rival", **GRACE)
        # When the latest attempt was sent that the server answered with `queued`.
        self.queued_at = None
        self.abandoned = threading.Event()

    def await_grant(self):
        """Returns the time at which the grant arrived."""
        for address in itertools.cycle(self.addresses):
            sent_at = time.monotonic()
            with connect(address) as channel, contextlib.suppress(grpc.RpcError):
                locks = service_pb2_grpc.LockServiceStub(channel)
                for event in locks.Lock(self.request, timeout=2):
                    if event.HasField("granted"):
                        return time.monotonic()
                    if event.HasField("queued"):
                        self.queued_at = sent_at
            if self.abandoned.wait(0.2):
                return None


@dataclass
class Result:
    # Negative if the rival got the key before the promised end.
    margin_seconds: float
    rival_waited_after_fault: bool


def is_active(server):
    with connect(server.grpc) as channel, contextlib.suppress(grpc.RpcError):
        locks = service_pb2_grpc.LockServiceStub(channel)
        locks.GetLock(api.GetLockRequest(key="probe"), timeout=2)
        return True
    return False


class Scene(unittest.TestCase):
    """Runs the servers of one store. The first of `servers` is the active one."""

    def start(self, store, *flags, count=1):
        self.store = store
        self.flags = flags
        self.servers = [self.serve()]
        self.await_active()
        self.servers += [self.serve() for _ in range(count - 1)]

    def serve(self, **address):
        server = self.enterContext(Server(*self.flags, store=self.store, **address))
        # A stopped process ignores SIGTERM.
        self.addCleanup(server.process.kill)
        return server

    def await_active(self):
        wait_for("an active server", lambda: is_active(self.servers[0]))

    def replace_active(self, stop):
        """Signals the active server. Its standby takes over, if there is one, and a new process gets its address."""
        old = self.servers.pop(0)
        old.process.send_signal(stop)
        if self.servers:
            self.await_active()
        if stop == signal.SIGSTOP:
            old.process.kill()
        old.process.wait(BOUND_SECONDS)
        self.servers.append(self.serve(listen=old.grpc))
        self.await_active()

    def run_fault(self, holders, fault):
        """Causes the fault while a rival waits behind each holder, and returns the result for each key."""
        addresses = [server.grpc for server in self.servers]
        rivals = {key: Rival(addresses, key) for key in holders}
        threads = self.enterContext(ThreadPoolExecutor(len(rivals)))
        grants = {}
        for key, rival in rivals.items():
            self.addCleanup(holders[key].channel.close)
            self.addCleanup(rival.abandoned.set)
            grants[key] = threads.submit(rival.await_grant)
        wait_for("the rivals", lambda: all(it.queued_at for it in rivals.values()))

        fault()
        fault_ended_at = time.monotonic()

        results = {}
        for key, holder in holders.items():
            granted_at = grants[key].result(LEASE_SECONDS + BOUND_SECONDS)
            results[key] = Result(
                margin_seconds=granted_at - holder.promised_end,
                rival_waited_after_fault=rivals[key].queued_at > fault_ended_at,
            )
        return results

    def check_promise(self, *stops):
        """Replaces the active server once for each signal. Half of the holders close their connections before that."""
        holders = {}
        policies = {"default": {}, "lease": LEASE, "grace": GRACE}
        for way, policy, state in itertools.product(WAYS, policies, ["closed", "open"]):
            # An open stream keeps a default lock for as long as its server runs.
            if (policy, state) == ("default", "open") and not stops:
                continue
            key = f"{way.__name__}/{policy}/{state}"
            holders[key] = way(self.servers[0].grpc, key, **policies[policy])

        def fault():
            for key, holder in holders.items():
                if key.endswith("/closed"):
                    holder.channel.close()
            for number, stop in enumerate(stops):
                if number > 0:
                    pause(ACTIVE_SECONDS)
                self.replace_active(stop)

        for key, result in self.run_fault(holders, fault).items():
            with self.subTest(key):
                self.assertGreaterEqual(result.margin_seconds, 0)
                # Otherwise an outage that outlasts the lease would hide a forgotten lock.
                self.assertTrue(result.rival_waited_after_fault)


class Faults:
    def test_a_closed_connection(self):
        self.check_promise()

    def test_a_killed_server(self):
        self.check_promise(signal.SIGKILL)

    def test_a_shutdown_and_then_a_killed_server(self):
        self.check_promise(signal.SIGTERM, signal.SIGKILL)


class FileStoreTest(Faults, Scene):
    def setUp(self):
        self.start(f"file:{self.enterContext(tempfile.TemporaryDirectory())}")


class BackgroundSyncTest(Faults, Scene):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.start(f"file:{folder}", "--sync", "background")


class PostgresPairTest(Faults, Scene):
    def setUp(self):
        self.start(self.enterContext(empty_postgres()), count=2)

    def test_a_hung_server(self):
        self.check_promise(signal.SIGSTOP)


class OutsideThePromiseTest(Scene):
    """The same measurement detects an early grant where nothing is promised."""

    def setUp(self):
        self.start("memory:")

    def check_early_grants(self, policies, fault):
        self.holders = {
            key: immediately(self.servers[0].grpc, key, ttl={"seconds": 600}, **policy)
            for key, policy in policies.items()
        }
        for key, result in self.run_fault(self.holders, fault).items():
            with self.subTest(key):
                self.assertLess(result.margin_seconds, 0)

    def test_other_policies_end_with_the_connection(self):
        def close_connections():
            for holder in self.holders.values():
                holder.channel.close()

        policies = {
            "release": {
                "on_disconnect": "ON_DISCONNECT_RELEASE",
                "client_renews": True,
            },
            "short-grace": GRACE | {"grace": {"seconds": 1}},
            "server-renews": GRACE | {"client_renews": False},
        }
        self.check_early_grants(policies, close_connections)

    def test_the_memory_store_loses_its_locks_in_a_restart(self):
        policies = {"lease": LEASE, "grace": GRACE}
        self.check_early_grants(policies, lambda: self.replace_active(signal.SIGKILL))
