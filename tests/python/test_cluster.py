"""Runs the commands of examples/cluster/docker-compose.yml on this machine, and ends one server and one etcd node."""

import json
import os
import pathlib
import shlex
import subprocess
import tempfile
import unittest

import yaml

from processes import Child, binary

ROOT = pathlib.Path(__file__).resolve().parents[2]
READY = {"etcd": "ready to serve client requests", "ticketlock": "listening grpc="}


class ClusterTest(unittest.TestCase):
    def setUp(self):
        """Starts all services. Each one has an address of its own, because they use the same ports."""
        compose = yaml.safe_load((ROOT / "examples" / "cluster" / "docker-compose.yml").read_text(encoding="utf-8"))
        self.addresses = {name: f"127.0.7.{number}" for number, name in enumerate(compose["services"], start=1)}
        folder = self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-cluster-"))
        servers = pathlib.Path(binary("TICKETLOCK_BIN")).parents[1] / "tools" / "servers" / "usr"
        libraries = next(servers.glob("lib/*-linux-gnu"))
        self.services = {}
        for name, service in compose["services"].items():
            command = service["command"].replace("0.0.0.0", self.addresses[name]).replace("/data", f"{folder}/{name}")
            for other, address in self.addresses.items():
                command = command.replace(f"//{other}:", f"//{address}:").replace(f",{other}:", f",{address}:")
            program, *arguments = shlex.split(command)
            if program == "etcd":
                child = Child(servers / "bin" / "etcd", *arguments, env={**os.environ, "LD_LIBRARY_PATH": str(libraries)})
            else:
                child = Child(binary("TICKETLOCK_BIN"), program, *arguments, "--admin-socket", f"{folder}/{name}.sock")
            self.services[name] = self.enterContext(child)
            # The first etcd node is ready when there are two of them.
            if name not in ("etcd1", "etcd2"):
                child.expect(READY[name.rstrip("123")])

    def run_command(self, *arguments):
        endpoints = ",".join(f"http://{self.addresses[name]}:8476" for name in ("ticketlock1", "ticketlock2"))
        environment = {**os.environ, "TICKETLOCK_ENDPOINT": endpoints}
        return subprocess.run([binary("TICKETLOCK_BIN"), *arguments], env=environment, capture_output=True, text=True, check=True)

    def test_locks_survive_the_loss_of_a_server_and_a_node(self):
        token = self.run_command("lock", "demo", "--detach", "--ttl", "10m").stdout.strip()
        self.run_command("hold", "brief", "--for", "3s", "--reason", "lets the first lock age")
        self.run_command("wait", "brief")
        self.run_command("hold", "frozen", "--for", "1d", "--reason", "the move")
        for name in ("ticketlock1", "etcd1"):
            self.services[name].process.kill()
        self.run_command("lock", "other", "--wait", "60s", "--", "true")
        self.assertIn(token, self.run_command("show", "demo").stdout)
        frozen, holder = (json.loads(self.run_command("show", key, "-o", "json").stdout)["holders"][0] for key in ("frozen", "demo"))
        self.assertGreaterEqual(holder["held_ms"], frozen["held_ms"] + 1_500)
        self.assertAlmostEqual(frozen["lease_left_ms"] + frozen["held_ms"], 86_400_000, delta=2_500)
