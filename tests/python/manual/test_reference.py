"""The generated pages of docs/reference are current and complete."""

import re
import sys
import unittest

from processes import binary
from support.commands import run
from support.paths import ROOT

COMMANDS = (ROOT / "docs/reference/commands.md").read_text()
SETTINGS = (ROOT / "docs/reference/settings.md").read_text()


def ticketlock(*arguments: str) -> str:
    return run(binary("TICKETLOCK_BIN"), *arguments).stdout


class ReferenceTest(unittest.TestCase):
    def test_the_pages_are_up_to_date(self) -> None:
        generator = ROOT / "scripts/reference.py"
        run(sys.executable, generator, "--check", binary("TICKETLOCK_BIN"))

    def test_the_page_names_all_subcommands(self) -> None:
        documented = set(re.findall(r"(?m)^### ([\w-]+)", COMMANDS))
        offered = re.findall(r"(?m)^  ([a-z][\w-]*) ", ticketlock("--help"))
        self.assertCountEqual(documented, offered)

    def test_the_page_names_all_options(self) -> None:
        """Detects a change in the layout of the help, after which the generator would miss options."""
        common, *commands = COMMANDS.split("\n### ")
        for text in commands:
            name = text.splitlines()[0]
            documented = re.findall(r"(?m)^- `(?:-\w, )?--([\w-]+)", common + text)
            if name == "serve":
                documented += re.findall(r"(?m)^\| `([\w-]+)`", SETTINGS)

            help_text = ticketlock(*name.split(), "--help")
            offered = re.findall(r"(?m)^  (?:-\w,|   ) --([\w-]+)", help_text)
            self.assertEqual(set(offered) - set(documented), {"help"}, name)
