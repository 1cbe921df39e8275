"""Goal: a server loads a large journal over a slow link without exceeding PostgreSQL's `statement_timeout`."""

import unittest

from processes import Server
from support.commands import run
from support.containers import enter_new_network
from support.pauses import wait_for
from support.postgres import empty_postgres, psql

from faults.probes import LARGE_METADATA, is_ready, post

# About 6 MB of records.
LOCKS = 1_500
REQUEST = {"owner": "test", "ttl": "3600s", "metadata": {"text": "x" * 3_900}}


class NarrowLinkTest(unittest.TestCase):
    def test_a_takeover_stays_within_the_statement_timeout(self) -> None:
        enter_new_network()
        # With loopback's usual packet size, the socket buffers would hold several megabytes.
        run("ip", "link", "set", "lo", "mtu", "1500")
        store = self.enterContext(empty_postgres("-c", "fsync=off"))
        with Server(LARGE_METADATA, store=store) as server:
            wait_for("an active server", lambda: is_ready(server))
            for number in range(LOCKS):
                response = post(server, "try-lock", {**REQUEST, "key": f"k{number}"})
                self.assertIn("granted", response)

        # The link carries about 3 MB within the timeout.
        psql(store, "alter role postgres set statement_timeout = '3s'")
        run(*"tc qdisc add dev lo root tbf rate 8mbit burst 16kb latency 50ms".split())
        with Server(LARGE_METADATA, store=store) as server:
            outcome = server.expect("existing store.*|failed to take over.*")[0]
            self.assertIn(f"locks={LOCKS}", outcome)
