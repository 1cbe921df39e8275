"""The commands of examples/README.md run as they are printed, and print what the page shows."""

import re
import unittest

from support.commands import run
from support.paths import ROOT

from manual.examples import blocks

# Cargo may have to compile an example first.
BUILD_SECONDS = 1800


def without_tokens(text: str) -> str:
    return re.sub(r"token \d+", "token N", text)


class Examples(unittest.TestCase):
    def test_the_commands_print_what_the_page_shows(self) -> None:
        examples = blocks("examples/README.md", "console")
        self.assertEqual(len(examples), 5)
        for example in examples:
            command, shown = example.removeprefix("$ ").split("\n", 1)
            with self.subTest(command):
                self.assertIn(f"| `{command}` |", (ROOT / "README.md").read_text())
                done = run("sh", "-c", command, cwd=ROOT, timeout_seconds=BUILD_SECONDS)
                self.assertEqual(without_tokens(done.stdout), without_tokens(shown))
