"""A Go module outside of the repository, which follows the README of the client."""

import os
import subprocess
from pathlib import Path

from manual.examples import ManualTest, blocks
from support.paths import ROOT

(INSTALL,) = blocks("clients/go/README.md", "sh")
SHORTEST, WITH_SIGTERM, *_ = blocks("clients/go/README.md", "go")
BUILD_SECONDS = 900


def run(script: str, folder: Path, **variables: str) -> None:
    """Unlike the examples, this has the network and the caches of the machine."""
    options = {"cwd": folder, "env": os.environ | variables, "timeout": BUILD_SECONDS}
    done = subprocess.run(
        ["bash", "-ec", script],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **options,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}"


class ModuleTest(ManualTest):
    def install(self, program: str) -> None:
        self.module = self.folder / "application"
        self.module.mkdir()
        (self.folder / "ticketlock").symlink_to(ROOT)
        (self.module / "main.go").write_text(program)
        run(f"go mod init example.com/application\n{INSTALL}\ngo build", self.module)

    def check_takes_and_releases_a_lock(self) -> None:
        self.assertRegex(self.output_of("application/application"), r"^token \d+$")
        self.output_of("ticketlock lock reports/daily --no-wait -- true")
