"""Tests what root and other system users can do with a server that runs as a user of its own."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from processes import Child, binary
from support.commands import run

SERVICE = 990
PERSON = 1234


class SystemUsersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o755)
        # Other users may be unable to reach the folder of the build.
        self.program = shutil.copy(binary("TICKETLOCK_BIN"), self.folder)
        (self.folder / "access.toml").write_text(
            '[[rule]]\nidentity = "*"\nallow = ["acquire"]\n'
        )
        self.make_folder("service", SERVICE)
        self.serve(SERVICE, "service/store")
        self.check(0, "hold web --for=1h --reason=repair")
        self.check(0, "backup backup")

    def make_folder(self, name: str, user: int) -> None:
        (self.folder / name).mkdir(mode=0o700)
        os.chown(self.folder / name, user, user)

    def command(self, user: int, line: str) -> list[str]:
        ids = [f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        return ["setpriv", *ids, str(self.program), *line.split()]

    def serve(self, user: int, store: str) -> None:
        line = f"serve --store=file:{store} --access=access.toml --listen=127.0.0.1:0 --http=off"
        server = self.enterContext(Child(*self.command(user, line), cwd=self.folder))
        self.endpoint = "http://" + server.expect(r"listening grpc=(\S+)")[1]

    def check(self, user: int, line: str, status: int = 0) -> str:
        return run(
            *self.command(user, line),
            status=status,
            cwd=self.folder,
            env={"PATH": os.environ["PATH"], "TICKETLOCK_ENDPOINT": self.endpoint},
            merge_stderr=True,
        ).stdout

    def test_only_root_and_the_service_read_without_a_token(self) -> None:
        for user in 0, SERVICE:
            self.assertIn("repair", self.check(user, "show web"))
        for query in "show web", "ls", "watch", "freezes":
            self.assertIn("may not inspect", self.check(PERSON, query, 77))

    def test_the_service_reads_although_the_token_belongs_to_root(self) -> None:
        (self.folder / "token").touch(mode=0o600)
        for query in "show web", "ls", "why web":
            line = f"{query} --token-file=token"
            self.assertIn("by hand", self.check(SERVICE, line))
            self.assertIn("use sudo", self.check(PERSON, line, 64))
        for action in "renew", "unlock":
            self.check(SERVICE, f"{action} web --token=1 --token-file=token", 64)

    def test_the_server_opens_a_store_that_root_has_restored(self) -> None:
        self.make_folder("service/of-root", 0)
        self.make_folder("volume", PERSON)
        self.make_folder("volume/lost+found", 0)
        self.make_folder("home", PERSON)
        for store, user in [
            ("service/new", SERVICE),
            ("service/deep/below", SERVICE),
            ("service/of-root", SERVICE),
            ("volume", PERSON),
            ("home/new", 0),
            ("new", 0),
        ]:
            with self.subTest(store):
                owner = f"UID {user}" if user else "root"
                output = self.check(0, f"restore backup file:{store}")
                self.assertIn(f"is owned by {owner}", output)
                self.assertIn('holds "web"', self.check(0, f"inspect {store}"))
                self.serve(user, store)
                self.assertIn("in use", self.check(0, f"inspect {store}", 1))
                self.assertIn("repair", self.check(user, "show web"))

    def test_a_restore_gives_no_existing_files_away(self) -> None:
        self.make_folder("private", 0)
        (self.folder / "service/link").symlink_to("../private")
        self.check(0, "restore backup file:service/link")
        self.assertEqual((self.folder / "private").stat().st_uid, 0)

        output = self.check(0, "restore backup file:service/store", 1)
        self.assertIn("nothing was changed", output)
        self.assertEqual((self.folder / "service/store").stat().st_uid, SERVICE)
