"""A container that `init` has set up is healthy, can be restored, and never has a store of its own by mistake.

In place of an engine, each command gets the variables of the Dockerfile, and a root folder in which `/data` is the volume.
"""

import shlex
import shutil
import tempfile
import unittest
from pathlib import Path

from manual.examples import blocks
from processes import Child, free_port
from support.commands import run
from support.containers import HEALTH, PROGRAM, VARIABLES, install_program
from support.etcd import running_etcd
from support.pauses import wait_for

SERVE = ["serve", "--config=/data/setup/ticketlock.toml", "--http=off"]


class Container:
    def __init__(self, test: unittest.TestCase) -> None:
        self.test = test
        self.address = f"127.0.0.1:{free_port()}"
        self.root = Path(test.enterContext(tempfile.TemporaryDirectory()))
        self.setup = self.root / "data/setup"

        install_program(self.root)
        self.command = ["env", *VARIABLES, "chroot", str(self.root), PROGRAM]

    def run(self, *arguments: str, status: int = 0) -> str:
        return run(*self.command, *arguments, status=status, merge_stderr=True).stdout

    def serve(self, *options: str) -> Child:
        server: Child = self.test.enterContext(
            Child(*self.command, *SERVE, f"--listen={self.address}", *options)
        )
        server.expect("listening grpc=")
        check = [*self.command, *HEALTH]
        wait_for("the health check", lambda: run(*check, status=None).returncode == 0)
        return server

    def set_store(self, store: str) -> None:
        settings = self.setup / "ticketlock.toml"
        settings.write_text(settings.read_text().replace("file:/data", store))


class ImageTest(unittest.TestCase):
    def setUp(self) -> None:
        self.first = Container(self)
        self.first.run("init", "--dir=/data/setup", "a.invalid", "b.invalid")

    def test_two_containers_share_their_database_or_do_not_start(self) -> None:
        standby = Container(self)
        settings = shutil.ignore_patterns("ticketlock.toml", "client.toml")
        shutil.copytree(self.first.setup, standby.setup, ignore=settings)
        standby.run("init", "--dir=/data/setup", "b.invalid", "a.invalid")
        self.assertIn(
            "(TICKETLOCK_STORE)", standby.run(*SERVE, "--check-config", status=78)
        )

        database = self.enterContext(running_etcd(self.first.root / "etcd"))
        for container in self.first, standby:
            container.set_store(database)
            self.assertIn("--store file:/data", container.run(*SERVE, status=78))
            container.serve("--store", database)
            self.assertIn("store=etcd", container.run(*HEALTH))

        invited = self.first.run("invite", "--dir=/data/setup", "ann", "--operator")
        self.assertIn("the invitation is in the store", invited)

    def test_the_volume_wins_over_another_folder(self) -> None:
        self.first.set_store("file:/data/setup/store")
        crashed = self.first.serve()
        crashed.process.kill()
        crashed.stop()
        self.assertFalse((self.first.setup / "store").exists())

        self.first.serve("--store=file:/data/setup/store").stop()
        self.assertIn("overrides it", self.first.run(*SERVE, "--check-config"))
        self.first.run(*HEALTH, f"--endpoint=http://{self.first.address}", status=69)

    def test_an_unused_volume_does_not_replace_another_folder(self) -> None:
        container = Container(self)
        container.setup.mkdir(parents=True)
        (container.setup / "ticketlock.toml").write_text("store = 'file:/data/own'")
        self.assertIn("would override it", container.run(*SERVE, status=78))
        self.assertEqual(list(container.setup.parent.iterdir()), [container.setup])
        container.serve("--store=file:/data/own", "--admin-socket=/data/admin.sock")

    def test_the_manual_restores_a_backup(self) -> None:
        backup, restore = blocks("docs/start/docker.md", "sh", "Container image")
        _stop, move, restore, _start = restore.strip().splitlines()
        server = self.first.serve()
        self.first.run(*backup.partition(" ticketlock ")[2].split())
        server.stop()

        script = shlex.split(move)[-1].replace("/data", "data")
        run("sh", "-c", script, cwd=self.first.root)
        self.assertIn("does not exist", self.first.run(*SERVE, status=78))
        self.assertNotIn(
            "warning", self.first.run(*restore.partition(" ticketlock ")[2].split())
        )
        server = self.first.serve()
        server.stop()
        server.expect("stopped")
        self.assertIn('existing store path="/data"', "".join(server.seen))

        elsewhere = self.first.run("restore", "/data/setup/locks.backup", "/data/other")
        self.assertIn("serve --store", elsewhere)

    def test_a_used_database_names_the_way_out_of_a_refused_restore(self) -> None:
        backup = "/data/setup/locks.backup"
        self.first.serve()
        self.first.run("backup", "--socket-dir=/data", backup)
        database = self.enterContext(running_etcd(self.first.root / "etcd"))
        self.first.run("restore", backup, database)

        refusal = self.first.run("restore", backup, database, status=1)
        self.assertIn("a different prefix=", refusal)
        self.first.run("restore", backup, f"{database}?prefix=other/")
