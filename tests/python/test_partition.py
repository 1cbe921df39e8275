"""Tests a network partition: if all packets of a holder are lost, the next client is granted the lock after the keep-alive
timeout.

The test needs root, network namespaces and iptables. It only changes namespaces that it has created.
"""

import os
import pathlib
import subprocess
import sys
import time
import unittest

from processes import Child, Server

LOCKER = pathlib.Path(__file__).with_name("locker.py")
KEEPALIVE_INTERVAL_SECONDS = 1.0
# A client that is only slow has to answer within this time.
KEEPALIVE_TIMEOUT_SECONDS = 4.0
# The delay that a slow machine may cause. The lease of 30 s is much longer, so the test only succeeds because of the keep-alive.
SLACK_SECONDS = 7.0


def run(*command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: status {done.returncode}: {done.stdout.strip()}")


class Namespace:
    """A network namespace that is deleted after the test."""

    def __init__(self, test, name):
        self.name = f"ticketlock-{os.getpid()}-{name}"
        try:
            run("ip", "netns", "add", self.name)
        except (RuntimeError, FileNotFoundError) as error:
            raise AssertionError(f"this test needs root, network namespaces and iptables: {error}") from None
        test.addCleanup(run, "ip", "netns", "delete", self.name)
        self.run("ip", "link", "set", "lo", "up")

    def prefix(self):
        """Returns the arguments that run a command inside of the namespace."""
        return ("ip", "netns", "exec", self.name)

    def run(self, *command):
        run(*self.prefix(), *command)

    def connect(self, name, other, network):
        """Connects this namespace to `other` with a pair of virtual devices.

        The device in this namespace has the given name, and address 1 of the network. The other one has address 2.
        """
        run("ip", "link", "add", name, "netns", self.name, "type", "veth", "peer", "name", "up0", "netns", other.name)
        for namespace, device, number in ((self, name, 1), (other, "up0", 2)):
            namespace.run("ip", "address", "add", f"{network}.{number}/24", "dev", device)
            namespace.run("ip", "link", "set", device, "up")

    def drop_packets(self, device):
        """Drops all packets of a device in both directions, without any error for sender or receiver."""
        self.run("iptables", "--append", "INPUT", "--in-interface", device, "--jump", "DROP")
        self.run("iptables", "--append", "OUTPUT", "--out-interface", device, "--jump", "DROP")


class PartitionTest(unittest.TestCase):
    def test_a_partitioned_holder_loses_its_lock_after_the_keep_alive_timeout(self):
        """The waiter is granted the lock after the keep-alive interval and timeout, not only after the lease."""
        server_side, near, far = (Namespace(self, name) for name in ("server", "near", "far"))
        server_side.connect("to-near", near, "10.91.1")
        server_side.connect("to-far", far, "10.91.2")
        flags = ["--keepalive-interval", f"{KEEPALIVE_INTERVAL_SECONDS:g}s"]
        flags += ["--keepalive-timeout", f"{KEEPALIVE_TIMEOUT_SECONDS:g}s"]
        server = Server(*flags, "--insecure", listen="0.0.0.0:0", prefix=server_side.prefix())
        self.addCleanup(server.stop)
        port = server.grpc.rsplit(":", 1)[1]

        holder = Child(*far.prefix(), sys.executable, LOCKER, f"10.91.2.1:{port}", "cut", "far")
        self.addCleanup(holder.stop)
        first = int(holder.expect(r"^granted (\d+)")[1])
        waiter = Child(*near.prefix(), sys.executable, LOCKER, f"10.91.1.1:{port}", "cut", "near")
        self.addCleanup(waiter.stop)
        waiter.expect(r"^queued")

        server_side.drop_packets("to-far")
        started = time.monotonic()
        bound = KEEPALIVE_INTERVAL_SECONDS + KEEPALIVE_TIMEOUT_SECONDS + SLACK_SECONDS
        second = int(waiter.expect(r"^granted (\d+)", seconds=bound)[1])
        self.assertLessEqual(time.monotonic() - started, bound)
        self.assertGreater(second, first)
        self.assertIsNone(holder.process.poll(), "the holder has noticed the partition, so packets were not dropped silently")

    def test_a_partitioned_holder_of_server_sent_events_loses_its_lock(self):
        """HTTP/1.1 has no pings. The server notices the partition because its next keepalive comment is not acknowledged."""
        server_side, far = (Namespace(self, name) for name in ("sse-server", "sse-far"))
        server_side.connect("to-far", far, "10.91.2")
        flags = ["--keepalive-interval", f"{KEEPALIVE_INTERVAL_SECONDS:g}s"]
        flags += ["--keepalive-timeout", f"{KEEPALIVE_TIMEOUT_SECONDS:g}s"]
        server = Server(*flags, "--insecure", listen="0.0.0.0:0", prefix=server_side.prefix())
        self.addCleanup(server.stop)
        port = server.grpc.rsplit(":", 1)[1]

        curl = ["curl", "-sN", "--noproxy", "*", "-H", "Accept: text/event-stream", "-d", '{"key": "cut", "owner": "far", "ttl": "1s"}']
        holder = Child(*far.prefix(), *curl, f"http://10.91.2.1:{port}/v1/lock")
        self.addCleanup(holder.stop)
        holder.expect('"granted"')
        waiter = Child(*server_side.prefix(), sys.executable, LOCKER, f"127.0.0.1:{port}", "cut", "near")
        self.addCleanup(waiter.stop)
        waiter.expect(r"^queued")

        server_side.drop_packets("to-far")
        waiter.expect(r"^granted", seconds=60)
