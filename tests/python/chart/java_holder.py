"""Goal: with the defaults of the chart and of the JVM, a Java client keeps its lock while all pods are replaced at once.

The servers, PostgreSQL and the client are real, but Kubernetes is not. A hostname keeps its address exactly if the chart renders a Service
for it, and the server listens on that address itself.
"""

import re
import tempfile
import unittest
from pathlib import Path

from agents.clients import Agent
from processes import Server
from support.dns import NameServer, enter_network_with_own_names
from support.pauses import pause, wait_for
from support.postgres import empty_postgres

from chart.rendering import IMAGE, Release

LEASE_SECONDS = 30
JVM_CACHE_SECONDS = 30


class JavaHolderTest(unittest.TestCase):
    def start_pods(self, release: Release, generation: int) -> list[Server]:
        options = dict(it.partition("=")[::2] for it in release.container["args"])
        servers = []
        for number in range(release.stateful_set["replicas"]):
            pod = f"{release.stateful_set['serviceName']}-{number}"
            url = options["--advertise"].replace("$(POD_NAME)", pod)
            host, port = url.removeprefix("http://").split(":")
            network = 0 if pod in release.pod_services else generation
            address = f"127.2.{network}.{number + 1}"
            self.dns.answer(host, address)
            server = Server(
                f"--advertise={url}",
                listen=f"{address}:{port}",
                store=options["--store"],
            )
            servers.append(self.enterContext(server))
        return servers

    def test_a_lock_outlasts_the_replacement_of_all_pods(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        enter_network_with_own_names(folder)
        self.dns = self.enterContext(NameServer())
        database = {"url": self.enterContext(empty_postgres("--fsync=off"))}
        release = Release(
            {**IMAGE, "insecure": True, "replicas": 2, "database": database}
        )
        servers = self.start_pods(release, generation=1)

        (endpoints,) = re.findall(r"TICKETLOCK_ENDPOINT=(\S+)", release.notes)
        holder = Agent("Java", endpoints, no_proxy="*")
        self.addCleanup(holder.close)
        holder.lock("held", "held", LEASE_SECONDS)
        holder.expect("held", "granted")

        # The worst case: the JVM's entries have expired, and it caches the old addresses anew during the outage.
        pause(JVM_CACHE_SECONDS + 1)
        earlier = self.dns.lookups.copy()
        for server in reversed(servers):
            server.stop()
        hosts = re.findall(r"//(.*?):", endpoints)
        wait_for(
            "new lookups",
            lambda: all(self.dns.lookups[host] > earlier[host] for host in hosts),
        )
        self.start_pods(release, generation=2)
        # Only a renewal by the new servers keeps the lock this long.
        pause(LEASE_SECONDS)
        self.assertTrue(holder.is_held("held"), holder.output)
        holder.unlock("held")
