"""Separates and ends machines of an etcd cluster under load. `TICKETLOCK_RUNS` sets the number of runs.

Each of three machines is a network namespace with an etcd node. Two of them also run a server with this cluster as its store. `make torture`
runs this, not `make test`, because the election of a leader takes too long on a busy machine. It needs root.
"""

import json
import os
import pathlib
import signal
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Child, binary
from test_partition import Namespace

RUNS = int(os.environ.get("TICKETLOCK_RUNS", "10"))
# Counts from the moment at which etcd responds, because an election can take any number of rounds.
RECOVERY_MAX_SECONDS = 5.0
PROGRAMS = pathlib.Path(binary("TICKETLOCK_BIN")).parents[1] / "tools" / "servers" / "usr"
ETCD_ENVIRONMENT = {**os.environ, "ETCDCTL_API": "3", "LD_LIBRARY_PATH": str(next(PROGRAMS.glob("lib/*-linux-gnu")))}
ETCD_URLS = [f"http://10.92.0.{number}:2379" for number in (1, 2, 3)]
SERVER_URLS = [f"http://10.92.0.{number}:8476" for number in (1, 2)]


class FailuresTest(unittest.TestCase):
    def setUp(self):
        """Connects three machines with a switch, and starts etcd, the servers and the load."""
        self.switch = Namespace(self, "switch")
        self.switch.run("ip", "link", "add", "bridge", "type", "bridge")
        self.switch.run("ip", "link", "set", "bridge", "up")
        self.machines = [Namespace(self, f"machine{number}") for number in (1, 2, 3)]
        self.folder = self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-failures-"))
        for number, machine in enumerate(self.machines, start=1):
            port = f"port{number}"
            self.switch.connect(port, machine, "10.92.0")
            machine.run("ip", "address", "flush", "dev", "up0")
            machine.run("ip", "address", "add", f"10.92.0.{number}/24", "dev", "up0")
            self.switch.run("ip", "address", "flush", "dev", port)
            self.switch.run("ip", "link", "set", port, "master", "bridge")
        self.nodes = [self.start_node(number) for number in (1, 2, 3)]
        for node in self.nodes:
            node.expect("ready to serve client requests")
        store = "etcd://" + ",".join(url.removeprefix("http://") for url in ETCD_URLS)
        for machine, url in zip(self.machines, SERVER_URLS):
            flags = ["--store", store, "--listen", url.removeprefix("http://"), "--insecure"]
            server = Child(*machine.prefix(), binary("TICKETLOCK_BIN"), "serve", *flags)
            self.enterContext(server).expect("listening grpc=")

    def start_node(self, number):
        client, peer = ETCD_URLS[number - 1], f"http://10.92.0.{number}:2380"
        members = ",".join(f"node{number}=http://10.92.0.{number}:2380" for number in (1, 2, 3))
        command = [*self.machines[number - 1].prefix(), PROGRAMS / "bin" / "etcd", "--name", f"node{number}"]
        command += ["--data-dir", f"{self.folder}/node{number}", "--initial-cluster", members]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        return self.enterContext(Child(*command, env=ETCD_ENVIRONMENT))

    def client(self, *arguments, **options):
        """Returns a command on the third machine, which no test separates from the others."""
        environment = {**os.environ, "TICKETLOCK_ENDPOINT": ",".join(SERVER_URLS)}
        command = [*self.machines[2].prefix(), binary("TICKETLOCK_BIN"), *arguments]
        return subprocess.Popen(command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options)

    def active_server(self):
        health, _ = self.client("health", "-o", "json").communicate()
        return SERVER_URLS.index(json.loads(health)["server"])

    def etcdctl(self, urls, *arguments):
        command = [*self.machines[2].prefix(), PROGRAMS / "bin" / "etcdctl", "--endpoints", ",".join(urls), *arguments]
        return subprocess.run(command, env=ETCD_ENVIRONMENT, capture_output=True)

    def etcd_responds(self, failed_node):
        """Returns whether the other nodes answer a read, for which they need a leader."""
        urls = [url for index, url in enumerate(ETCD_URLS) if index != failed_node]
        return self.etcdctl(urls, "--command-timeout", "200ms", "get", "probe").returncode == 0

    def lock_works(self):
        probe = self.client("lock", "probe", "--wait", "5s", "--", "true")
        probe.communicate()
        return probe.returncode == 0

    def seconds_until(self, condition, *arguments):
        started = time.monotonic()
        while not condition(*arguments):
            self.assertLess(time.monotonic() - started, BOUND_SECONDS, condition.__name__)
        return time.monotonic() - started

    def leader(self):
        """Returns the index of the etcd node that is the leader, or `None` if not all nodes respond."""
        done = self.etcdctl(ETCD_URLS, "endpoint", "status", "-w", "json")
        nodes = [node["Status"] for node in json.loads(done.stdout)] if done.returncode == 0 else []
        leaders = [index for index, node in enumerate(nodes) if node.get("leader") == node["header"]["member_id"]]
        return leaders[0] if len(nodes) == len(ETCD_URLS) and leaders else None

    def wait_until_complete(self):
        """Waits until all nodes belong to the cluster again, and returns the leader."""
        while (leader := self.leader()) is None:
            pass
        return leader

    def test_locks_survive_the_failure_of_any_machine(self):
        verify = self.client("verify", "--for", "10h", "--ttl", "4s", "--rate", "200", "-o", "json")
        self.addCleanup(verify.kill)
        background = self.enterContext(ThreadPoolExecutor())
        interruptions = {}
        recoveries = []
        for _ in range(RUNS):
            for name in ("active server separated", "standby separated", "leader killed", "leader paused"):
                leader = self.wait_until_complete()
                active = self.active_server()
                failed = {"active server separated": active, "standby separated": 1 - active}.get(name, leader)
                port = f"port{1 + failed}"
                if "separated" in name:
                    self.switch.run("ip", "link", "set", port, "down")
                else:
                    self.nodes[leader].process.send_signal(signal.SIGKILL if "killed" in name else signal.SIGSTOP)
                election = background.submit(self.seconds_until, self.etcd_responds, failed)
                interruption = self.seconds_until(self.lock_works)
                interruptions.setdefault(name, []).append(interruption)
                recoveries.append(interruption - election.result())
                if "separated" in name:
                    self.switch.run("ip", "link", "set", port, "up")
                elif "killed" in name:
                    self.nodes[leader] = self.start_node(leader + 1)
                else:
                    self.nodes[leader].process.send_signal(signal.SIGCONT)
        verify.send_signal(signal.SIGTERM)
        report, errors = verify.communicate()
        self.assertEqual(verify.returncode, 0, errors)
        print(f"{json.loads(report)['grants']} grants")
        for name, seconds in interruptions.items():
            print(f"{name}: {', '.join(f'{it:.1f}' for it in sorted(seconds))} s")
        print(f"longest pause after etcd responded: {max(recoveries):.1f} s")
        self.assertLess(max(recoveries), RECOVERY_MAX_SECONDS)


if __name__ == "__main__":
    unittest.main()
