"""A small repository with a copy of the scripts, in a path with a space."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path

from support.commands import run
from support.paths import ROOT


class RepositoryTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory(prefix="a clone "))
        self.root = Path(folder)
        self.environment = os.environ | {
            "CARGO_TARGET_DIR": "target",
            "CI": "",
            "GIT_CONFIG_GLOBAL": os.devnull,
        }
        shutil.copytree(ROOT / "scripts", self.root / "scripts")
        self.output_of("git", "init")

    def write(self, path: str, text: str = "") -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def output_of(self, *command: str, status: int = 0, **variables: str) -> str:
        environment = self.environment | variables
        return run(
            *command, status=status, cwd=self.root, env=environment, merge_stderr=True
        ).stdout
