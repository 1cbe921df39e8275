"""Goal: both documented setups survive sustained traffic on an etcd in which only root may compact, and any other warns early.

ETCD_BIN is such an etcd. `make test-databases` builds two versions and runs these tests with each.
"""

from processes import binary
from support.commands import run
from support.pauses import wait_for

from faults.etcd_scene import MIB, EtcdScene
from faults.probes import MAINTENANCE_WARNING, churn, is_ready, metric, post, readyz

QUOTA_BYTES = 64 * MIB
WRITTEN = "etcd_debugging_mvcc_total_put_size_in_bytes"


def small_locks(server, workers=64):
    options = [
        f"--endpoint=http://{server.grpc}",
        f"--workers={workers}",
        "--duration=2s",
    ]
    run(binary("TICKETLOCK_BIN"), "bench", "pairs", *options)


def large_metadata(server):
    churn(server, pairs=200)


class CurrentEtcdScene(EtcdScene):
    def start_etcd(self, *options):
        quota = f"--quota-backend-bytes={QUOTA_BYTES}"
        super().start_etcd(quota, *options, program=binary("ETCD_BIN"))


class DocumentedSetupsTest(CurrentEtcdScene):
    def check_traffic(self, load, user, parameters=""):
        """Replaces the active server after every 6 MiB, so that no single process reaches the size limit."""
        active = self.serve_active(user, parameters)
        held = post(
            active, "try-lock", {"key": "held", "owner": "test", "ttl": "3600s"}
        )
        renewal = {"key": "held", "fencing_token": held["granted"]["fencing_token"]}

        failovers = 0
        while (written := self.etcd_metric(WRITTEN)) < 2 * QUOTA_BYTES:
            while self.etcd_metric(WRITTEN) < written + 6 * MIB:
                load(active)
                self.assertLess(self.database_bytes(), QUOTA_BYTES)
            self.assertEqual(metric(active, MAINTENANCE_WARNING), 0)

            standby = self.serve(user, parameters)
            if failovers % 4 == 0:
                active.process.kill()
            active.stop()
            active = standby
            wait_for("the failover", lambda it=active: is_ready(it))
            failovers += 1

        renewed = post(active, "renew", {"items": [renewal]})
        self.assertEqual(renewed["results"][0]["status"], "RENEW_STATUS_RENEWED")
        print(
            f"{failovers} failovers, database of {self.database_bytes() / MIB:.0f} MiB"
        )

    def check_root_role(self, load):
        self.start_etcd()
        self.check_traffic(load, "root")

    def check_auto_compaction(self, load):
        self.start_etcd(
            "--auto-compaction-mode=periodic", "--auto-compaction-retention=3s"
        )
        self.check_traffic(load, "app", "?compact=off")

    def test_root_role_with_small_locks(self):
        self.check_root_role(small_locks)

    def test_root_role_with_large_metadata(self):
        self.check_root_role(large_metadata)

    def test_auto_compaction_with_small_locks(self):
        self.check_auto_compaction(small_locks)

    def test_auto_compaction_with_large_metadata(self):
        self.check_auto_compaction(large_metadata)


class DeniedCompactionTest(CurrentEtcdScene):
    def load_until_warning(self, load):
        self.start_etcd()
        server = self.serve_active("app")
        while not metric(server, MAINTENANCE_WARNING):
            load(server)
            self.assertLess(self.database_bytes(), QUOTA_BYTES / 2)
        print(f"warning at {self.database_bytes() / MIB:.0f} MiB")
        return server

    def test_the_warning_comes_early_with_tiny_entries(self):
        self.load_until_warning(lambda server: small_locks(server, workers=1))

    def test_the_warning_comes_early_with_half_filled_pages(self):
        self.load_until_warning(lambda server: churn(server, 200, metadata_bytes=1_200))

    def test_the_warning_names_both_remedies_and_lasts_until_one_is_applied(self):
        server = self.load_until_warning(large_metadata)
        for text in (server.expect(".*maintenance_failed.*")[0], readyz(server)):
            for part in (
                "permission denied",
                "auto-compaction",
                "compact=off",
                "root role",
            ):
                self.assertIn(part, text)
        self.assertTrue(is_ready(server))

        server.stop()
        server = self.serve_active("app")
        wait_for(
            "the warning after a restart", lambda: metric(server, MAINTENANCE_WARNING)
        )

        self.etcdctl("user", "grant-role", "app", "root")
        wait_for(
            "the end of the warning", lambda: not metric(server, MAINTENANCE_WARNING)
        )
        self.assertTrue(self.is_compacted(2))
