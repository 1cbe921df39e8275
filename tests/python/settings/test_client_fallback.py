"""Goal: a library without an endpoint uses the local server, but fails if the machine was set up for another one."""

import asyncio
import os
import re
import shutil
import tempfile
import unittest
from pathlib import Path
from subprocess import PIPE

from agents.clients import PROGRAMS, PYTHON_CLIENT
from processes import Server, binary
from support.commands import run

from settings.site import enter_own_network
from settings.test_client_settings import AgentProgram

LIBRARIES = ["Python", "TypeScript", "Java", "Go", "Rust"]
JOINED = "TICKETLOCK_ENDPOINT=https://locks.test:8476\nTICKETLOCK_CA=/missing\n"
MACHINE_FILE = Path("/etc/ticketlock/client.env")
ACCOUNT_FILE = Path("/etc/ticketlock/users/nobody/client.env")
# The program becomes this user, and owns root's files, but has none of root's privileges.
AS_NOBODY = ["unshare", "--user", "--map-user=nobody"]


def write(file: Path, text: str, encoding: str = "utf-8") -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding)


class FallbackTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        enter_own_network(folder)
        # The tests only change a copy of /etc.
        shutil.copytree("/etc", folder / "etc", symlinks=True)
        run("mount", "--bind", folder / "etc", "/etc")
        cls.enterClassContext(Server(listen="127.0.0.1:8476"))

    def setUp(self) -> None:
        shutil.rmtree(MACHINE_FILE.parent, ignore_errors=True)
        self.home = self.enterContext(tempfile.TemporaryDirectory())
        self.user_file = Path(self.home, ".config/ticketlock/client.env")

    def test_the_file_of_the_user_comes_first_also_after_an_editor(self) -> None:
        edited = 'export TICKETLOCK_ENDPOINT="https://locks.test:8476"\r\n'
        write(self.user_file, edited, "utf-8-sig")
        write(MACHINE_FILE, JOINED)
        self.check(self.user_file)

    def test_a_file_in_utf16_is_not_passed_over(self) -> None:
        write(self.user_file, JOINED, "utf-16")
        self.check(self.user_file, claim="(points|may point)")
        write(self.user_file, JOINED, "utf-16-le")
        self.check(self.user_file, claim="(points|may point)")

    def test_the_file_of_an_account_without_a_home(self) -> None:
        write(ACCOUNT_FILE, JOINED, "utf-8-sig")
        write(ACCOUNT_FILE.with_name("client.token"), "token")
        write(MACHINE_FILE, JOINED)
        self.check(ACCOUNT_FILE, HOME="/nonexistent")

    def test_the_file_of_the_machine_behind_a_forbidden_one(self) -> None:
        write(self.user_file, JOINED)
        self.user_file.chmod(0)
        write(MACHINE_FILE, f"# A comment.\n{JOINED}")
        self.check(MACHINE_FILE)

    def test_an_invitation_leads_to_its_server_instead_of_the_local_one(self) -> None:
        ticketlock = binary("TICKETLOCK_BIN")
        folder = f"--dir={self.home}/server"
        run(ticketlock, "init", folder, "locks.test:9476")
        invitation = run(ticketlock, "invite", folder, "ann", "--prefix=jobs/").stdout
        settings = f"--config={self.home}/server/ticketlock.toml"
        self.enterContext(Server(settings, listen="0.0.0.0:9476"))

        variables = {"TICKETLOCK_INVITATION": invitation}
        for library in LIBRARIES:
            with self.subTest(library):
                self.assertIsNone(self.lock(PROGRAMS[library], variables))
                # The local server would grant this key.
                error = self.lock(PROGRAMS[library], variables, key="other")
                self.assertRegex(error, "ann.* may not acquire")

    def test_rust_without_use_environment(self) -> None:
        program = [*PROGRAMS["Rust"], "no-environment"]
        self.assertIsNone(self.lock(program, {"TICKETLOCK_INVITATION": ""}))

        error = self.lock(program, {"TICKETLOCK_INVITATION": "tli1_secret"})
        self.assertRegex(
            error, "TICKETLOCK_INVITATION is set.*use_environment.*endpoint"
        )
        self.assertNotIn("tli1_", error)

        write(self.user_file, JOINED)
        error = self.lock(program, {})
        self.assertRegex(error, "client.env.*load that file.*use_environment.*endpoint")

    def test_files_that_name_no_other_server(self) -> None:
        write(self.user_file, f"# {JOINED}TICKETLOCK_ENDPOINT=localhost:8476\r\n")
        MACHINE_FILE.parent.mkdir()
        os.mkfifo(MACHINE_FILE)
        self.check(None, TICKETLOCK_INVITATION="")

    def test_a_program_that_has_chosen_the_local_server(self) -> None:
        write(self.user_file, JOINED)
        self.check(None, TICKETLOCK_ENDPOINT="http://127.0.0.1:8476")

    def check(
        self, source: Path | None, claim: str = "points", **variables: str
    ) -> None:
        """Expects an error that names the source, or a lock without one."""
        for library in LIBRARIES:
            with self.subTest(library):
                error = self.lock(PROGRAMS[library], variables)
                if source:
                    name = re.escape(str(source))
                    advice = f"but {name} {claim} to another server.*pass an endpoint"
                    self.assertRegex(error or "granted", advice)
                else:
                    self.assertIsNone(error)

    def lock(
        self, program: list, variables: dict[str, str], key: str = "jobs/a"
    ) -> str | None:
        """Returns the error, or `None` if the lock is granted."""
        return asyncio.run(self.probe(program, variables, key))

    async def probe(
        self, program: list, variables: dict[str, str], key: str
    ) -> str | None:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": self.home,
            "PYTHONPATH": str(PYTHON_CLIENT),
            "PYTHONDONTWRITEBYTECODE": "1",
            **variables,
        }
        process = await asyncio.create_subprocess_exec(
            *AS_NOBODY,
            *program,
            env=environment,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
        )
        # A comma is a list without entries.
        endpoints = variables.get("TICKETLOCK_ENDPOINT", ",")
        agent = AgentProgram(process)
        try:
            return await agent.request("probe", key, endpoints)
        finally:
            await agent.stop()
