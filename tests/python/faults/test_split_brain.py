"""Goal: `health` and a real Prometheus report two active servers on copies of one store, and no healthy setup."""

import re
import signal

from processes import Server
from support.pauses import wait_for
from support.prometheus import fired, labels_of, running_prometheus, wait_for_scrapes

from faults.database_copies import CopyScene, health, health_json
from faults.probes import fetch, is_ready, post

ALERT = "TicketlockSplitBrain"
PENDING_SECONDS = 5
# How long both servers must have been active for `health` to fail.
SETTLED_MS = 5_000


def store_id(server: Server) -> str:
    pattern = r'(?m)^ticketlock_store_id_info\{store="([0-9a-f]{32})"\} 1$'
    (found,) = re.findall(pattern, fetch(server.http, "/metrics"))
    return found


def wait_until_settled(server: Server) -> None:
    wait_for(
        "a server that has been active for 5 s",
        lambda: health_json(server.grpc)["active_ms"] > SETTLED_MS,
        0.5,
    )


class SplitBrainTest(CopyScene):
    def monitor(self, *servers: Server) -> None:
        targets = {"locks": [server.http for server in servers]}
        self.prometheus = self.enterContext(
            running_prometheus(targets, pending_seconds=PENDING_SECONDS)
        )
        for server in servers:
            wait_for_scrapes(self.prometheus, server.http)

    def check_no_warning(self, *addresses: str) -> None:
        """A busy machine can cause other warnings, which name a single server."""
        self.assertNotIn("both can grant", health(*addresses))
        kinds = {warning["kind"] for warning in health_json(*addresses)["warnings"]}
        self.assertEqual(kinds & {"split_brain", "different_stores"}, set())

    def check_no_alert(self, active: Server) -> None:
        wait_for_scrapes(self.prometheus, active.http, PENDING_SECONDS + 3)
        self.assertEqual(fired(self.prometheus, ALERT), [])

    def split(self) -> tuple[Server, Server]:
        """Moves the database, and switches only the standby to the copy."""
        first = self.serve_active(self.original)
        self.dump()
        self.restore()
        second = self.serve_active(self.copy)
        for server in first, second:
            request = {"key": "k", "owner": server.grpc, "ttl": "3600s"}
            self.assertIn("granted", post(server, "try-lock", request))
        return first, second

    def test_health_names_both_servers(self) -> None:
        first, second = self.split()
        wait_until_settled(second)

        warnings = health_json(first.grpc, second.grpc, status=69)["warnings"]
        messages = [it["message"] for it in warnings if it["kind"] == "split_brain"]
        self.assertEqual(len(messages), 1, warnings)
        both = f"http://{first.grpc} and http://{second.grpc} are both active"
        self.assertIn(both, messages[0])
        table = health(first.grpc, second.grpc, status=69)
        self.assertIn(f"\nWARNING {messages[0]}\n", table)

    def test_the_alert_fires_until_one_server_is_stopped(self) -> None:
        first, second = self.split()
        self.monitor(first, second)

        (alert,) = wait_for("the alert", lambda: fired(self.prometheus, ALERT))
        self.assertEqual(alert["severity"], "critical")
        self.assertEqual({store_id(first), store_id(second)}, {alert["store"]})

        first.stop()
        current = f'ALERTS{{alertname="{ALERT}"}}'
        wait_for("its end", lambda: not labels_of(self.prometheus, current))
        self.check_no_warning(first.grpc, second.grpc)

    def test_a_pair_is_silent_through_failovers(self) -> None:
        """A stopped process still considers itself active when it resumes. A killed one leaves its last scrape behind."""
        first = self.serve_active(self.original)
        second = self.serve(self.original)
        self.monitor(first, second)
        self.assertEqual(store_id(first), store_id(second))
        wait_until_settled(first)
        self.check_no_warning(first.grpc, second.grpc)

        first.process.send_signal(signal.SIGSTOP)
        self.addCleanup(first.process.send_signal, signal.SIGCONT)
        wait_for("the failover", lambda: is_ready(second))
        wait_until_settled(second)
        first.process.send_signal(signal.SIGCONT)
        self.check_no_warning(second.grpc, first.grpc)
        wait_for_scrapes(self.prometheus, first.http)

        second.process.kill()
        wait_for("the second failover", lambda: is_ready(first))
        self.check_no_alert(first)
        self.check_no_warning(first.grpc, second.grpc)

    def test_partitions_and_independent_servers_are_silent(self) -> None:
        default = self.serve_active(f"{self.original}?partition=default")
        orders = self.serve_active(f"{self.original}?partition=orders")
        servers = [default, orders, self.serve_active(self.copy)]
        servers += [self.serve_active("memory:") for _ in range(2)]
        self.monitor(*servers)

        self.assertEqual(len({store_id(server) for server in servers}), len(servers))
        self.check_no_alert(orders)
        self.check_no_warning(default.grpc, orders.grpc)

    def test_health_recognizes_one_server_at_two_addresses(self) -> None:
        server = self.serve_active(self.original)
        wait_until_settled(server)

        addresses = server.grpc, server.grpc.replace("127.0.0.1", "localhost")
        roles = [it["role"] for it in health_json(*addresses)["endpoints"]]
        self.assertEqual(roles, ["ACTIVE", "ACTIVE"])
        self.check_no_warning(*addresses)
