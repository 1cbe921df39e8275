"""A Go module outside of the repository, which follows the README of the client."""

import os
from pathlib import Path

from manual.examples import ManualTest, blocks
from support.commands import run
from support.paths import ROOT

(INSTALL,) = blocks("clients/go/README.md", "sh")
FIRST_PROGRAM = blocks("clients/go/README.md", "go")[0]
BUILD_SECONDS = 900


def shell(script: str, folder: Path, **variables: str) -> None:
    """Unlike the examples, this has the network and the caches of the machine."""
    environment = os.environ | variables
    run(
        "bash",
        "-ec",
        script,
        cwd=folder,
        env=environment,
        timeout_seconds=BUILD_SECONDS,
    )


class ModuleTest(ManualTest):
    def install(self, program: str) -> None:
        self.module = self.folder / "application"
        self.module.mkdir()
        (self.folder / "ticketlock").symlink_to(ROOT)
        (self.module / "main.go").write_text(program)
        shell(f"go mod init example.com/application\n{INSTALL}\ngo build", self.module)

    def check_takes_and_releases_a_lock(self) -> None:
        self.assertRegex(self.output_of("application/application"), r"^token \d+$")
        self.output_of("ticketlock lock jobs/daily --no-wait -- true")
