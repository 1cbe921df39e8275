"""The committed bundle of the GitHub Action is what its sources and the TypeScript client build."""

import tempfile
import unittest
from pathlib import Path

from support.commands import run
from support.paths import ROOT

ACTION = ROOT / "pipelines/github"


def files_in(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


class BundleTest(unittest.TestCase):
    def test_the_bundle_is_up_to_date(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        command = ["npm", "run", "build", "--silent", "--", f"--outdir={folder}"]
        run(*command, cwd=ACTION, timeout_seconds=300)
        is_current = files_in(folder) == files_in(ACTION / "generated")
        self.assertTrue(is_current, "the bundle is out of date: run `make action`")
