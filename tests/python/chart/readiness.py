"""Tests when a pod of the Helm chart becomes ready."""

import math
import unittest
import urllib.error
import urllib.request

from page.loading import slow_link
from processes import BOUND_SECONDS, Server
from support.pauses import wait_for
from support.postgres import empty_postgres, psql

from chart.rendering import SECURE, Release, Tree

PAIR: Tree = {**SECURE, "replicas": 2, "database": {"url": "postgres://u@db/d"}}


def passes(server: Server, probe: Tree) -> bool:
    url = f"http://{server.http}{probe['httpGet']['path']}"
    try:
        urllib.request.urlopen(url, timeout=BOUND_SECONDS).close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    return True


class ReadinessTest(unittest.TestCase):
    def test_the_minimum_only_applies_for_dns_caches_or_if_it_is_set(self) -> None:
        for values, seconds in (
            ({}, 0),
            ({"fixedAddresses": True}, 0),
            ({"fixedAddresses": False}, 30),
            ({"fixedAddresses": False, "readyAfterSeconds": None}, 30),
            ({"fixedAddresses": False, "readyAfterSeconds": 0}, 0),
            ({"fixedAddresses": False, "readyAfterSeconds": 60}, 60),
            # `helm upgrade --reuse-values` passes on this default of 0.13.0.
            ({"readyAfterSeconds": 30}, 30),
        ):
            with self.subTest(values):
                probe = Release({**PAIR, **values}).container["readinessProbe"]
                self.assertEqual(probe["initialDelaySeconds"], seconds)

    def test_a_pod_on_a_volume_never_waits(self) -> None:
        container = Release({**SECURE, "readyAfterSeconds": 60}).container
        self.assertNotIn("initialDelaySeconds", container["readinessProbe"])

    def test_a_pod_is_ready_once_it_has_loaded_and_stays_ready(self) -> None:
        container = Release(PAIR).container
        readiness = container["readinessProbe"]
        database = self.enterContext(empty_postgres())
        active = self.enterContext(Server(store=database))
        active.expect_since_start("became the active server")
        self.assertTrue(passes(active, readiness))

        link = self.enterContext(slow_link(active, database))
        standby = self.enterContext(Server(store=link.url))
        standby.expect("running as a standby")
        self.assertFalse(passes(standby, readiness))
        self.assertTrue(passes(standby, container["startupProbe"]))
        self.assertTrue(passes(standby, container["livenessProbe"]))

        # The standby's turn comes while it is still loading.
        active.stop()
        link.bytes_per_second = math.inf
        standby.expect("became the active server")
        self.assertTrue(passes(standby, readiness))

        restarted = self.enterContext(Server(store=database))
        wait_for("a ready standby", lambda: passes(restarted, readiness))
        psql(database, "alter table journal rename to unavailable")
        standby.expect("stepped down")
        self.assertTrue(passes(standby, readiness))
        self.assertTrue(passes(restarted, readiness))
