"""What a pipeline works with: a repository with scripts that record what they do, and a server from `init`."""

import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from processes import Server, binary, free_port
from support import commands
from support.paths import ROOT
from support.pauses import wait_for

KEY = "deploy/web"
# A job can take long to start on a busy machine, and can then wait for a lease.
JOB_SECONDS = 120

# The file `hold-NAME` keeps a deployment running, and `fail-NAME` lets it fail. Its cleanup after a signal takes a second, during which a
# deployment that starts too early reports an overlap.
DEPLOY = """#!/bin/sh
name=$(cat version)${REGION:+-$REGION}
record() { echo "$name $1" >>SITE/events; }
exec 9>"SITE/target-$REGION" >/dev/null 2>&1
flock --nonblock 9 || record overlaps
trap 'record "cleans up"; sleep 1; record "has cleaned up"; exit 1' INT TERM
[ ! -e "SITE/stubborn-$name" ] || trap '' INT TERM
record starts
while [ -e "SITE/hold-$name" ]; do sleep 0.1; done
[ ! -e "SITE/fail-$name" ] || exit 3
record "is deployed"
"""
ACCESS = """
[[rule]]
identity = "blind"
allow = ["acquire"]
"""


def output_of(*command: str | Path, **options: Any) -> str:
    return commands.run(*command, timeout_seconds=300, **options).stdout.strip()


def processes_with(variable: str, value: str) -> list[int]:
    """Returns the processes that have inherited a variable."""
    pids = []
    # glob() would stat each file, and raise if its process has just exited.
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            if f"{variable}={value}".encode() in environment:
                pids.append(int(pid))
    return pids


def kill_processes_with(variable: str, value: str) -> None:
    """Kills them as if at once: none of them can react to the end of another."""

    def kill_remaining() -> list[int]:
        pids = processes_with(variable, value)
        for number in signal.SIGSTOP, signal.SIGKILL:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        return pids

    wait_for(
        f"the end of the processes with {variable}={value}",
        lambda: not kill_remaining(),
        pause_seconds=0.001,
    )


class Run:
    """A workflow run or a pipeline. All its processes inherit a variable, by which they are found."""

    passes_if_skipped = True

    def __init__(self, project: ProjectTest) -> None:
        self.folder = Path(tempfile.mkdtemp(dir=project.folder))
        self.id = str(next(project.run_ids))
        self.workspace = self.folder / "workspace"
        self.variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "TEST_RUN": str(self.folder),
        }
        project.addCleanup(self.kill_machine)

    def start(self, *command: str | Path, **options: Any) -> None:
        options.setdefault("stdin", subprocess.DEVNULL)
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                command,
                env=self.variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **options,
            )

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def wait_until(self, expected: str, probe: Callable[[], Any]) -> None:
        try:
            wait_for(expected, lambda: probe() or self.process.poll() is not None)
        finally:
            assert probe(), f"missing: {expected}\n{self.log}"

    def expect(self, text: str) -> None:
        self.wait_until(text, lambda: text in self.log)

    def is_green(self) -> bool:
        """Waits for the end of the run."""
        return self.process.wait(JOB_SECONDS) == 0

    def is_skipped(self) -> bool:
        raise NotImplementedError

    def cancel(self) -> None:
        raise NotImplementedError

    def leftovers(self) -> list[int]:
        return processes_with("TEST_RUN", str(self.folder))

    def kill_machine(self) -> None:
        kill_processes_with("TEST_RUN", str(self.folder))
        self.process.wait()


class ProjectTest(unittest.TestCase):
    """Provides a server, and a repository whose branch `main` has the tags v1, v2 and v3. The tag `hotfix` branches off from v1."""

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.run_ids = itertools.count(9001)
        (self.folder / "events").touch()
        self.create_repository()
        port = free_port()
        self.listen = f"127.0.0.1:{port}"
        self.endpoint = f"https://localhost:{port}"
        self.create_credentials()
        self.start_server()

    def create_repository(self) -> None:
        self.repository = self.folder / "repository"
        self.repository.mkdir()
        scripts = {
            "deploy.sh": DEPLOY,
            "migrate.sh": "#!/bin/sh\ncat version >>SITE/migrations\n",
            "rollback.sh": '#!/bin/sh\nsleep 1\necho "$(cat version) is rolled back" >>SITE/events\n',
        }
        for name, text in scripts.items():
            (self.repository / name).write_text(text.replace("SITE", str(self.folder)))
            (self.repository / name).chmod(0o755)
        shutil.copy(ROOT / "pipelines/gitlab/ticketlock.yml", self.repository)
        script = """git init --initial-branch main; git config user.name Ann; git config user.email ann@example.com
            release() { echo $1 >version; git add .; git commit --message $1; git tag $1; }
            release v1; release v2; release v3; git switch --create fix v1; release hotfix; git switch main"""
        output_of("sh", "-ec", script, cwd=self.repository)

    def commit_of(self, version: str) -> str:
        return output_of("git", "rev-parse", version, cwd=self.repository)

    def create_credentials(self) -> None:
        """The emulators cannot run in the user namespace of the manual's tests, so this is a server from `init` on a free port."""
        program = binary("TICKETLOCK_BIN")
        self.setup = self.folder / "locks"
        address = self.endpoint.removeprefix("https://")
        output_of(program, "init", "--dir", self.setup, address)
        self.ca = self.setup / "ca.pem"

        access = self.setup / "access.toml"
        new_token = [program, "new-token", "--access", access]
        self.token_without_inspect = output_of(*new_token, "blind")
        access.write_text(access.read_text() + ACCESS)

        guide = (ROOT / "docs/guides/github.md").read_text()
        (invite,) = re.findall(r"`sudo ticketlock (invite .*?)`", guide)
        self.invitation = output_of(program, *invite.split(), "--dir", self.setup)
        content = self.invitation.removeprefix("tli1_").partition(".")[0]
        self.token = json.loads(base64.urlsafe_b64decode(content + "=="))["token"]

    def start_server(self) -> None:
        settings = f"--config={self.setup}/ticketlock.toml"
        server = Server(settings, listen=self.listen, store=f"file:{self.folder}/data")
        self.server = self.enterContext(server)

    def client_variables(self) -> dict[str, str]:
        program = Path(binary("TICKETLOCK_BIN"))
        return {
            "PATH": f"{program.parent}:{os.environ['PATH']}",
            "TICKETLOCK_INVITATION": self.invitation,
        }

    def operator(self, script: str, **variables: str) -> str:
        """Runs commands on the server's machine."""
        return output_of("sh", "-ec", script, env=self.client_variables() | variables)

    def tickets(self, kind: str, key: str = KEY) -> list[dict[str, Any]]:
        """Returns the `holders` or `waiters` of a key."""
        return json.loads(self.operator(f"ticketlock show {key} -o json"))[kind]

    def events(self) -> list[str]:
        return (self.folder / "events").read_text().splitlines()

    def deployed(self) -> list[str]:
        done = [it for it in self.events() if it.endswith("is deployed")]
        return [it.removesuffix(" is deployed") for it in done]

    def set_switch(self, name: str) -> None:
        (self.folder / name).touch()

    def clear_switch(self, name: str) -> None:
        (self.folder / name).unlink()

    def wait_for_event(self, run: Run, event: str) -> None:
        run.wait_until(event, lambda: event in self.events())

    def wait_for_waiter(self, run: Run) -> dict[str, Any]:
        def find() -> list[dict[str, Any]]:
            return [it for it in self.tickets("waiters") if run.id in it["owner"]]

        run.wait_until("a place in the queue", find)
        return find()[0]

    def check_green(self, run: Run) -> None:
        self.assertTrue(run.is_green(), run.log)
        self.assertFalse(run.is_skipped(), run.log)

    def check_skipped(self, run: Run, newer: Run | None = None) -> None:
        self.assertEqual(run.is_green(), run.passes_if_skipped, run.log)
        self.assertTrue(run.is_skipped(), run.log)
        if newer:
            self.assertIn(f"/{newer.id}/", run.log.rpartition("waiting for")[2])

    def check_red(self, run: Run, pattern: str = "") -> None:
        self.assertFalse(run.is_green(), run.log)
        self.assertRegex(run.log, pattern or ".")

    def check_end(self, *deployed: str) -> None:
        """Checks that these versions were deployed in this order without an overlap, and that the key is free."""
        self.assertEqual(self.deployed(), list(deployed))
        self.assertEqual([it for it in self.events() if "overlaps" in it], [])
        self.assertEqual(self.tickets("holders") + self.tickets("waiters"), [])
