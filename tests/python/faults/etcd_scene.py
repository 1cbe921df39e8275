"""A real etcd with authentication, and the commands that an operator would run on it."""

import json
import re
import tempfile
import unittest
from pathlib import Path

from processes import Server
from support.commands import run
from support.etcd import ETCDCTL, running_etcd
from support.paths import TARGET
from support.pauses import wait_for
from support.postgres import ENVIRONMENT

from faults.probes import LARGE_METADATA, fetch, is_ready

MIB = 1024 * 1024
PROXIES = TARGET / "tools/proxies/usr"
HAPROXY = PROXIES / "sbin/haproxy"
HAPROXY_ENVIRONMENT = {
    "LD_LIBRARY_PATH": ":".join(map(str, PROXIES.glob("lib/*-linux-gnu")))
}
ACCOUNTS = [
    "user add root:secret",
    "user grant-role root root",
    "user add app:secret",
    "role add app",
    "user grant-role app app",
    "role grant-permission app --prefix readwrite ticketlock/",
    "auth enable",
]


class EtcdScene(unittest.TestCase):
    def start_etcd(self, *options, has_auth=True, **keywords):
        data = Path(self.enterContext(tempfile.TemporaryDirectory()))
        url = self.enterContext(
            running_etcd(data, "--bcrypt-cost=4", *options, **keywords)
        )
        self.address = url.removeprefix("etcd://")
        self.login = []
        if has_auth:
            for command in ACCOUNTS:
                self.etcdctl(*command.split())
            self.login = ["--user=root:secret"]

    def etcdctl(self, *arguments, **options):
        command = [ETCDCTL, f"--endpoints={self.address}", *self.login, *arguments]
        return run(*command, env={**ENVIRONMENT, "ETCDCTL_API": "3"}, **options)

    def serve(self, user=None, parameters=""):
        login = f"{user}:secret@" if user else ""
        store = f"etcd://{login}{self.address}{parameters}"
        return self.enterContext(Server(LARGE_METADATA, store=store))

    def serve_active(self, user=None, parameters=""):
        server = self.serve(user, parameters)
        wait_for("the server is active", lambda: is_ready(server))
        return server

    def fill(self):
        for number in range(100):
            put = self.etcdctl("put", f"other/{number}", stdin="x" * MIB, status=None)
            if "space exceeded" in put.stderr:
                return
        self.fail("etcd has no quota")

    def free_space(self):
        self.shrink()
        self.etcdctl("alarm", "disarm")

    def shrink(self):
        self.etcdctl("del", "--prefix", "other/")
        # A server that may compact can get there first.
        done = self.etcdctl("compact", "--physical", str(self.revision()), status=None)
        if done.returncode != 0:
            self.assertIn("has been compacted", done.stderr)
        self.etcdctl("defrag")

    def revision(self):
        response = json.loads(self.etcdctl("get", "any", "-wjson").stdout)
        return response["header"]["revision"]

    def is_compacted(self, revision):
        read = self.etcdctl("get", "any", f"--rev={revision}", status=None)
        return "has been compacted" in read.stderr

    def etcd_metric(self, name):
        return float(
            re.search(rf"^{name} (\S+)", fetch(self.address, "/metrics"), re.M)[1]
        )

    def database_bytes(self):
        return self.etcd_metric("etcd_mvcc_db_total_size_in_bytes")
