"""A server that `ticketlock init` has set up, and a user without root who joins it."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from processes import Child, binary, free_port
from support.commands import run

AS_NOBODY = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]


class Site:
    def __init__(self, test: unittest.TestCase, *hosts: str) -> None:
        self.folder = Path(test.enterContext(tempfile.TemporaryDirectory()))
        self.ca = self.folder / "ca.pem"
        self.port = free_port()
        self.urls = [f"https://{host}:{self.port}" for host in hosts]
        self.run("init", *(f"{host}:{self.port}" for host in hosts))
        self.invitation = self.run("invite", "jobs", "--prefix=jobs/")

        flags = [
            f"--config={self.folder}/ticketlock.toml",
            f"--listen=127.0.0.1:{self.port}",
            "--http=off",
            "--log=debug",
        ]
        self.server = test.enterContext(
            Child(binary("TICKETLOCK_BIN"), "serve", *flags)
        )
        self.server.expect("listening grpc=")

    def run(self, *arguments: str) -> str:
        return run(
            binary("TICKETLOCK_BIN"), *arguments, "--dir", self.folder
        ).stdout.strip()


class User:
    def __init__(self, test: unittest.TestCase) -> None:
        # These characters need quotes in each file that names the folder.
        self.home = Path(
            test.enterContext(tempfile.TemporaryDirectory(suffix=" $a'\""))
        )
        shutil.chown(self.home, "nobody")
        self.folder = self.home / ".config/ticketlock"
        self.environment = {"HOME": str(self.home), "PATH": os.environ["PATH"]}
        # The user may not be allowed to enter the folder of the build.
        self.command = [
            *AS_NOBODY,
            str(shutil.copy(binary("TICKETLOCK_BIN"), self.home)),
        ]

    def run(self, *arguments: str, stdin: str = "", status: int = 0) -> str:
        """Returns the output of the command, which must not contain a secret."""
        output = run(
            *self.command,
            *arguments,
            env=self.environment,
            stdin=stdin,
            status=status,
            merge_stderr=True,
        ).stdout
        check_no_secret(output)
        return output

    def token(self) -> str:
        return (self.folder / "client.token").read_text().strip()

    def variables(self) -> dict[str, str]:
        """Returns what a shell reads from the file for the libraries."""
        script = "set -a; . ~/.config/ticketlock/client.env; env | grep ^TICKETLOCK_"
        lines = run("sh", "-ec", script, env=self.environment).stdout.splitlines()
        return dict(line.split("=", 1) for line in lines)


def check_no_secret(text: str) -> None:
    for start in "tl1_", "tli1_ey", "PRIVATE KEY":
        assert start not in text, text
