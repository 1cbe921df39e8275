"""Goal: with a real API server and the guide's access file, a service account's token takes a lock and keeps it.

Kubernetes issues no token for less than 10 minutes, so the clocks of the Ticketlock servers are ahead.
"""

import signal
import tempfile
import time
import unittest
from contextlib import ExitStack
from pathlib import Path

import grpc
import yaml
from agents.clients import COMMAND, Commands
from identities.site import OK, bearer, outcome, save
from processes import Server, free_port
from stubs import lock_pb2, service_pb2_grpc
from support.clocks import Clock
from support.commands import run
from support.pauses import BOUND_SECONDS, wait_for

from chart.cluster import Cluster
from chart.rendering import example

RULES = '[[rule]]\nidentity = "*"\nprefix = "jobs/"\nallow = ["acquire", "inspect"]\n'
SHORTEST_SECONDS = 600
EXPIRED = "UNAUTHENTICATED: the JWT has expired"
(VOLUME,) = yaml.safe_load(example("kind: Deployment"))["spec"]["template"]["spec"][
    "volumes"
]
AUDIENCE = VOLUME["projected"]["sources"][0]["serviceAccountToken"]["audience"]


class ServiceAccountTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.cluster = Cluster(self.folder, self.enterContext(ExitStack()))
        self.clock = Clock(self.folder, 0, wall_only=True)
        self.offset = 0
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        self.cluster.call(
            "POST", "/api/v1/namespaces", {"metadata": {"name": "default2"}}
        )
        for namespace in "default", "default2":
            path = f"/api/v1/namespaces/{namespace}/serviceaccounts"
            self.cluster.call("POST", path, {"metadata": {"name": "service"}})

        self.mount_server_token()
        (self.folder / "ca.crt").write_text(self.cluster.certificate.read_text())
        api = f"https://127.0.0.1:{self.cluster.port}"
        entries = example("[[issuer]]").replace(
            "/etc/ticketlock/kubernetes", str(self.folder)
        )
        entries = entries.replace("https://kubernetes.default.svc.cluster.local", api)
        self.entries = entries.replace("https://kubernetes.default.svc", api)
        self.access = self.folder / "access.toml"
        self.access.write_text(RULES + self.entries)

    def token(self, namespace: str = "default", audience: str | None = AUDIENCE) -> str:
        spec = {
            "audiences": [audience] if audience else [],
            "expirationSeconds": self.offset + SHORTEST_SECONDS,
        }
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/service/token"
        return str(self.cluster.call("POST", path, {"spec": spec})["status"]["token"])

    def mount_server_token(self) -> None:
        save(self.folder / "token", self.token("default2", audience=None))

    def start(self, number: int) -> Server:
        address = self.addresses[number]
        store = self.cluster.etcd.replace("http:", "etcd:") + "?compact=off"
        options = [f"--access={self.access}", f"--advertise=http://{address}"]
        return self.enterContext(
            Server(*options, listen=address, store=store, prefix=self.clock.prefix)
        )

    def locks(self, number: int) -> service_pb2_grpc.LockServiceStub:
        return service_pb2_grpc.LockServiceStub(
            self.enterContext(grpc.insecure_channel(self.addresses[number]))
        )

    def wait_for_outcome(self, number: int, token: str, start: str) -> None:
        locks = self.locks(number)
        wait_for(
            start,
            lambda: outcome(locks, token).startswith(start),
            details=lambda: outcome(locks, token),
        )

    def expire(self, number: int, token: str) -> None:
        """Moves the servers' clocks past the expiry of all tokens so far, but not of those that `refresh` issues."""
        self.clock.set_offset(self.offset)
        self.wait_for_outcome(number, token, EXPIRED)

    def refresh(self) -> str:
        """Returns a token that lasts 10 minutes longer than the previous ones."""
        self.offset += SHORTEST_SECONDS
        return self.token()

    def restart_api_server(self, *signing_keys: Path) -> None:
        self.stop_api_server()
        self.cluster.start_api_server(*signing_keys)

    def stop_api_server(self) -> None:
        self.cluster.api_server.process.kill()
        self.cluster.api_server.stop()

    def test_a_lock_outlasts_a_refresh_a_rotation_a_failover_and_a_restart(
        self,
    ) -> None:
        first, token = self.start(0), self.token()
        self.wait_for_outcome(0, token, OK)
        second = self.start(1)
        self.assertRegex(
            outcome(self.locks(0), self.token("default2")),
            "^UNAUTHENTICATED: .*matches no .*:default2:service",
        )
        self.assertRegex(
            outcome(self.locks(0), self.token(audience=None)),
            r"^UNAUTHENTICATED: .*audience \(aud\)",
        )

        file = self.folder / "client.token"
        save(file, token)
        endpoints = ",".join(f"http://{address}" for address in self.addresses)
        holder = Commands(COMMAND, endpoints, TICKETLOCK_TOKEN_FILE=str(file))
        self.addCleanup(holder.close)
        holder.lock("job", "jobs/a", 30)
        fencing_token = int(holder.expect("job", "granted"))

        def check_held(number: int) -> None:
            """Waits for a renewal, so that the lock is not merely left over."""
            self.wait_for_outcome(number, file.read_text(), OK)
            locks = self.locks(number)

            def lease_end() -> float:
                request = lock_pb2.GetLockRequest(key="jobs/a")
                state = locks.GetLock(
                    request, metadata=bearer(file.read_text()), timeout=BOUND_SECONDS
                )
                (held,) = state.lock.holders
                self.assertEqual(held.fencing_token, fencing_token)
                self.assertRegex(held.owner, "^jobs/")
                return time.monotonic() + held.lease_left.ToMilliseconds() / 1000

            earlier = lease_end()
            wait_for("a renewal", lambda: lease_end() > earlier + 2, 0.5)
            self.assertTrue(holder.is_held("job"), holder.output)

        save(file, self.refresh())
        self.expire(0, token)
        check_held(0)

        # The new key is an ES256 key. It is first published beside the old one, which is then withdrawn.
        new_key = self.folder / "new.key"
        run(
            "openssl",
            "ecparam",
            "-genkey",
            "-noout",
            "-name",
            "prime256v1",
            "-out",
            new_key,
        )
        old_token = file.read_text()
        self.restart_api_server(new_key, self.cluster.key)
        self.mount_server_token()
        save(file, self.token())
        check_held(0)
        self.restart_api_server(new_key)
        first.process.send_signal(signal.SIGHUP)
        self.wait_for_outcome(0, old_token, "UNAUTHENTICATED: the JWT's signing key")
        check_held(0)

        # The standby has not fetched the new keys itself.
        self.stop_api_server()
        first.process.kill()
        check_held(1)
        self.assertRegex(outcome(self.locks(1), old_token), "^SIGNING_KEY_UNKNOWN")

        second.process.kill()
        second.stop()
        self.start(1)
        check_held(1)
        holder.unlock("job")

    def test_a_plain_stream_outlasts_its_token_but_not_its_entry(self) -> None:
        self.start(0)
        token = self.token()
        self.wait_for_outcome(0, token, OK)
        locks = self.locks(0)
        request = lock_pb2.LockRequest(key="jobs/a", owner="pod", ttl={"seconds": 2})
        stream = locks.Lock(request, metadata=bearer(token), timeout=120)
        self.assertTrue(next(stream).HasField("granted"))

        rival = bearer(self.refresh())
        self.expire(0, token)
        request = lock_pb2.LockRequest(
            key="jobs/a", owner="rival", wait_timeout={"seconds": 6}
        )
        *_, last = locks.Lock(request, metadata=rival, timeout=BOUND_SECONDS)
        self.assertEqual(last.refused.reason, lock_pb2.REFUSED_REASON_WAIT_TIMEOUT)
        self.assertFalse(stream.done())

        save(
            self.access,
            RULES
            + self.entries.replace('namespace = "default"', 'namespace = "default2"'),
        )
        with self.assertRaisesRegex(grpc.RpcError, "entry was removed"):
            list(stream)
        request.wait_timeout.FromSeconds(20)
        events = locks.Lock(
            request, metadata=bearer(self.token("default2")), timeout=BOUND_SECONDS
        )
        self.assertTrue(any(event.HasField("granted") for event in events))
