"""Goal: with three etcd members behind one name, a holder and its waiter outlast a certificate rotation and any member's failure."""

import contextlib
import json
import re
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from processes import Child, Server, binary, free_port
from support.certificates import create_certificate
from support.commands import run
from support.dns import NameServer, enter_network_with_own_names
from support.etcd import ETCD, ETCDCTL
from support.pauses import pause, wait_for
from support.postgres import ENVIRONMENT

from faults.etcd_scene import ACCOUNTS, HAPROXY, HAPROXY_ENVIRONMENT
from faults.probes import fetch, is_ready, post

NAME = "etcd.test"
ADDRESSES = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
PROXY_ADDRESS = "127.0.0.9"
CLIENT_PORT, PEER_PORT, METRICS_PORT = 2379, 2380, 2381
# One connection each for the journal, the status records and the reserve. The first two each open three additional ones, which try
# up to three addresses.
CONNECTIONS_MAX = 3 + 2 * 3 * len(ADDRESSES)


class Member:
    """An etcd process. It has its own group ID, by which the firewall recognizes its packets."""

    def __init__(self, folder, number):
        self.folder = folder
        self.address = ADDRESSES[number]
        self.url = f"https://{self.address}:{CLIENT_PORT}"
        self.group = 4240 + number
        self.child = None

    def start(self, client_ca):
        peers = {it: f"http://{it}:{PEER_PORT}" for it in ADDRESSES}
        self.child = Child(
            ETCD,
            f"--name={self.address}",
            f"--data-dir={self.folder / self.address}",
            f"--initial-cluster={','.join(map('='.join, peers.items()))}",
            f"--listen-peer-urls={peers[self.address]}",
            f"--initial-advertise-peer-urls={peers[self.address]}",
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-metrics-urls=http://{self.address}:{METRICS_PORT}",
            f"--cert-file={self.folder}/etcd.crt",
            f"--key-file={self.folder}/etcd.key",
            f"--trusted-ca-file={self.folder / client_ca}",
            "--client-cert-auth",
            "--bcrypt-cost=4",
            "--pre-vote",
            env=ENVIRONMENT,
            group=self.group,
        )

    def kill(self):
        self.child.process.kill()
        self.child.stop()

    def metric(self, pattern):
        text = fetch(f"{self.address}:{METRICS_PORT}", "/metrics")
        return float(re.search(rf"^{pattern} (\S+)", text, re.M)[1])

    @contextlib.contextmanager
    def hung(self):
        self.child.process.send_signal(signal.SIGSTOP)
        yield
        self.child.process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def isolated(self):
        """The member loses its peers, but still talks to its clients."""
        for match in (
            f"--dport {PEER_PORT} -m owner --gid-owner {self.group}",
            f"--dport {PEER_PORT} -d {self.address}",
            f"--sport {PEER_PORT} -s {self.address}",
        ):
            run("iptables", *f"-A OUTPUT -p tcp {match} -j DROP".split())
        yield
        run("iptables", "-F", "OUTPUT")


class OneNameTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = cls.enterClassContext(tempfile.TemporaryDirectory())
        enter_network_with_own_names(Path(folder))

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(run, "iptables", "-F", "OUTPUT")
        self.dns = self.enterContext(NameServer())
        self.dns.answer(NAME, *ADDRESSES)

        for name in "ca", "new-ca":
            self.issue(name, "", is_authority=True)
        cas = [(self.folder / name).read_text() for name in ("ca.crt", "new-ca.crt")]
        (self.folder / "both.crt").write_text("".join(cas))
        hosts = ",".join([f"DNS:{NAME}", *(f"IP:{it}" for it in ADDRESSES)])
        self.issue("etcd", hosts, issuer=self.folder / "ca.crt")
        self.issue("app", issuer=self.folder / "ca.crt")
        self.issue("root", issuer=self.folder / "new-ca.crt")

        self.members = [Member(self.folder, number) for number in range(3)]
        for member in self.members:
            member.start("both.crt")
            self.addCleanup(member.kill)
        self.wait_for_cluster()
        for command in ACCOUNTS:
            self.etcdctl(self.members[0], command)

    def issue(self, name, *hosts, **options):
        files = [self.folder / f"{name}.{ending}" for ending in ("crt", "key")]
        create_certificate(*files, *hosts, **options)

    def etcdctl(self, member, command, **options):
        return run(
            ETCDCTL,
            f"--endpoints={member.url}",
            f"--cacert={self.folder}/ca.crt",
            f"--cert={self.folder}/root.crt",
            f"--key={self.folder}/root.key",
            *command.split(),
            env=ENVIRONMENT,
            **options,
        )

    def wait_for_cluster(self):
        def accepts_writes(member):
            return self.etcdctl(member, "put a a", status=None).returncode == 0

        wait_for("all members", lambda: all(map(accepts_writes, self.members)))

    def make_leader(self, member):
        (status,) = json.loads(self.etcdctl(member, "endpoint status -wjson").stdout)
        member_id = status["Status"]["header"]["member_id"]

        def is_leader():
            for other in self.members:
                self.etcdctl(other, f"move-leader {member_id:x}", status=None)
            return member.metric("etcd_server_is_leader")

        wait_for("the new leader", is_leader)

    def serve(self, login=""):
        store = f"etcd://{login}{NAME}?ca_file={self.folder}/ca.crt&compact=off"
        store += f"&cert_file={self.folder}/app.crt&key_file={self.folder}/app.key"
        return self.enterContext(Server("--wait-for-store=20s", store=store))

    def expect_grant(self, event, *servers):
        def is_granted(server):
            request = {"key": f"key{free_port()}", "owner": "test", "ttl": "60s"}
            return "granted" in post(server, "try-lock", request)

        started = time.monotonic()
        wait_for(f"a grant after {event}", lambda: any(map(is_granted, servers)))
        print(f"{event}: a grant after {time.monotonic() - started:.1f} s")

    def check_holder_and_waiter(self):
        servers = [self.serve(), self.serve()]
        endpoints = ",".join(f"http://{server.grpc}" for server in servers)
        lock = [binary("TICKETLOCK_BIN"), "lock", "k", f"--endpoint={endpoints}", "--"]
        holder = Child(*lock, "sh", "-c", "echo holding; cat", stdin=subprocess.PIPE)
        self.enterContext(holder).expect("holding")
        waiter = self.enterContext(Child(*lock, "echo", "its turn"))
        waiter.expect("waiting for")

        self.issue("app", issuer=self.folder / "new-ca.crt")
        for member in self.members:
            member.kill()
            member.start("new-ca.crt")
            self.wait_for_cluster()
            self.expect_grant(f"the restart of {member.address}", *servers)

        for fault in Member.isolated, Member.hung:
            for member in self.members:
                with fault(member):
                    self.expect_grant(f"{member.address} is {fault.__name__}", *servers)
                self.wait_for_cluster()

        self.assertIsNone(waiter.process.poll())
        holder.process.stdin.close()
        self.assertEqual(holder.process.wait(), 0)
        waiter.expect("its turn")

    def test_a_name_with_three_addresses(self):
        self.check_holder_and_waiter()

    def test_a_name_with_the_address_of_a_tcp_proxy(self):
        """The proxy has no health checks, so it keeps sending new connections to the failed member."""
        config = f"""
            listen etcd
                mode tcp
                balance roundrobin
                timeout connect 5s
                timeout client 1h
                timeout server 1h
                bind {PROXY_ADDRESS}:{CLIENT_PORT}
        """
        config += "".join(f"server {it} {it}:{CLIENT_PORT}\n" for it in ADDRESSES)
        file = self.folder / "haproxy.cfg"
        file.write_text(config)
        self.enterContext(Child(HAPROXY, "-db", "-f", file, env=HAPROXY_ENVIRONMENT))
        self.dns.answer(NAME, PROXY_ADDRESS)
        self.check_holder_and_waiter()

    def serve_on_first_follower(self, login=""):
        """Returns an active server that is connected to the first member. The last member is the leader."""
        self.make_leader(self.members[-1])
        self.dns.answer(NAME, ADDRESSES[0])
        server = self.serve(login)
        wait_for("the server is active", lambda: is_ready(server))
        self.dns.answer(NAME, *ADDRESSES)
        return server

    def test_a_replacement_needs_no_login(self):
        server = self.serve_on_first_follower("app:secret@")
        with self.members[0].isolated():
            self.expect_grant("the isolation", server)
        logins = 'grpc_server_started_total{grpc_method="Authenticate".*}'
        self.assertEqual([it.metric(logins) for it in self.members[1:]], [0, 0])

    def test_the_old_connection_stays_while_new_ones_fail(self):
        server = self.serve_on_first_follower()
        self.issue("app")
        server.process.send_signal(signal.SIGHUP)
        server.expect("after it received the client certificate")
        with self.members[-1].hung():
            self.expect_grant("the election", server)

    def test_a_server_starts_although_the_first_address_hangs(self):
        self.make_leader(self.members[-1])
        with self.members[0].hung():
            self.expect_grant("the start", self.serve())

    def test_connections_are_bounded_while_no_member_has_a_quorum(self):
        server = self.serve_on_first_follower()
        counts = []
        with self.members[1].hung(), self.members[2].hung():
            for _ in range(60):
                pause(0.25)
                sockets = run("ss", "-Htnp", f"dport = :{CLIENT_PORT}").stdout
                counts.append(sockets.count(f"pid={server.process.pid},"))
        print(f"at most {max(counts)} connections")
        self.assertIn(max(counts), range(2, CONNECTIONS_MAX + 1), counts)
        self.expect_grant("the outage", server)
