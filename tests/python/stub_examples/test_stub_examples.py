"""The quick part of the table. `make test-stubs` runs all of it."""

import shutil
import tempfile
import unittest
from pathlib import Path

from stub_examples.programs import GO, NODE, PYTHON, run_lines, unchanged
from stub_examples.table import QUICK, check_table


class QuickTest(unittest.TestCase):
    def test_quick_situations(self) -> None:
        check_table(self, QUICK, [PYTHON, GO, NODE], at_once=3)

    def test_the_go_recipe_compiles_in_another_module(self) -> None:
        """Follows the README. The module has no `main` that could use any of the recipe's imports."""
        example = unchanged(GO).folder
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(example / "generated", folder / "gen")
        code = GO.source.read_text().replace("package main", "package locks")
        (folder / "client.go").write_text(code.replace("example/generated", "shop/gen"))
        run_lines(["go mod init shop", "go mod tidy", "go vet ./..."], folder)
