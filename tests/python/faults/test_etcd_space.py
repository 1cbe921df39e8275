"""Goal: the server compacts etcd without needlessly erasing other applications' history, and explains a full cluster.

current_etcd.py has the tests for versions in which only root may compact.
"""

import json
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor

from processes import Child, Server, binary, free_port
from support.commands import run
from support.etcd import ETCD
from support.pauses import pause, wait_for
from support.postgres import ENVIRONMENT

from faults.etcd_scene import MIB, EtcdScene
from faults.probes import churn, fetch, is_ready, post, readyz

QUOTA = "etcd has reached its space quota"


class CompactionTest(EtcdScene):
    def setUp(self):
        self.start_etcd(has_auth=False)

    def test_the_first_writes_keep_the_history_of_other_applications(self):
        put = json.dumps({"key": "b3RoZXI=", "value": "MQ=="})
        with ThreadPoolExecutor(16) as pool:
            list(
                pool.map(
                    lambda _: fetch(self.address, "/v3/kv/put", put), range(10_100)
                )
            )
        self.assertGreater(self.revision(), 10_000)

        churn(self.serve_active(parameters="?compact=on"), pairs=50)
        self.assertFalse(self.is_compacted(2))

    def test_frequent_restarts_do_not_prevent_compaction(self):
        """Each process writes about a fifth of the size limit."""
        for restarts in range(8):
            server = self.serve_active()
            churn(server, pairs=400)
            server.stop()
            if self.is_compacted(2):
                self.assertGreater(restarts, 1)
                return
        self.fail(f"not compacted at {self.database_bytes() / MIB} MiB")


class FullClusterTest(EtcdScene):
    def check_outage_and_recovery(self, user, parameters):
        self.start_etcd(f"--quota-backend-bytes={16 * MIB}")
        servers = [self.serve_active(user, parameters), self.serve(user, parameters)]
        self.fill()

        request = {"key": "k", "owner": "test", "ttl": "60s"}
        for server in servers:
            server.expect(QUOTA)
            wait_for("the quota in /readyz", lambda it=server: QUOTA in readyz(it))
            wait_for(
                "the quota in the error",
                lambda it=server: QUOTA in json.dumps(post(it, "try-lock", request)),
            )
            self.assertEqual(post(server, "try-lock", request)["title"], "NOT_ACTIVE")
        show = ["show", "k", f"--endpoint=http://{servers[0].grpc}"]
        self.assertIn(QUOTA, run(binary("TICKETLOCK_BIN"), *show, status=69).stderr)
        reserve = self.etcdctl("get", "--keys-only", "ticketlock/reserve/3")
        self.assertIn("reserve", reserve.stdout)

        self.free_space()
        active = wait_for(
            "an active server", lambda: next(filter(is_ready, servers), None)
        )
        self.assertIn("granted", post(active, "try-lock", request))
        for server in servers:
            wait_for("the end of the report", lambda it=server: QUOTA not in readyz(it))

    def test_a_user_without_the_root_role(self):
        self.check_outage_and_recovery("app", "")

    def test_compaction_is_off(self):
        self.check_outage_and_recovery("root", "?compact=off")

    def test_root_frees_space_after_its_token_has_expired(self):
        self.start_etcd(f"--quota-backend-bytes={32 * MIB}", "--auth-token-ttl=2")
        server = self.serve_active("root")
        pause(5)

        self.check_space_is_freed(server)

    def test_space_is_freed_through_the_grpc_proxy(self):
        """The proxy reports the quota with the status code `Unknown`."""
        self.start_etcd(f"--quota-backend-bytes={32 * MIB}", has_auth=False)
        address = f"127.0.0.1:{free_port()}"
        data = self.enterContext(tempfile.TemporaryDirectory())
        proxy = [ETCD, "grpc-proxy", "start", f"--endpoints={self.address}"]
        proxy += [f"--listen-addr={address}", f"--data-dir={data}"]
        # The proxy of etcd 3.5 connects to its advertised address, and exits if that fails.
        proxy.append(f"--advertise-client-url={address}")
        self.enterContext(Child(*proxy, env=ENVIRONMENT))
        server = Server("--wait-for-store=20s", store=f"etcd://{address}")
        self.enterContext(server)
        wait_for("the server is active", lambda: is_ready(server))
        self.check_space_is_freed(server)

    def test_a_rejection_after_a_defragmentation_does_not_block_grants(self):
        self.start_etcd(f"--quota-backend-bytes={32 * MIB}", has_auth=False)
        server = self.serve_active()
        self.fill()
        server.expect("compacting and defragmenting")
        wait_for("no alarm", lambda: not self.etcdctl("alarm", "list").stdout)

        # The server's next write finds a small database that still has the alarm.
        server.process.send_signal(signal.SIGSTOP)
        self.addCleanup(server.process.send_signal, signal.SIGCONT)
        self.fill()
        self.shrink()
        server.process.send_signal(signal.SIGCONT)
        self.expect_grant_after_defragmentation(server)

    def check_space_is_freed(self, server):
        # Overwriting one key fills etcd with history, which compaction frees.
        def is_full():
            put = self.etcdctl("put", "other", stdin="x" * MIB, status=None)
            return "space exceeded" in put.stderr or self.is_compacted(2)

        wait_for("the quota", is_full, 0, timeout_seconds=120)
        self.expect_grant_after_defragmentation(server)

    def expect_grant_after_defragmentation(self, server):
        server.expect("compacting and defragmenting")
        request = {"key": "k", "owner": "test", "ttl": "60s"}
        wait_for("a grant", lambda: "granted" in post(server, "try-lock", request))
