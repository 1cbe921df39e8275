"""The tables of docs/command.md name exactly the subcommands of the program."""

import re

from manual.examples import ManualTest, section


class CommandPageTest(ManualTest):
    def test_the_page_names_all_subcommands(self) -> None:
        tables = section("docs/command.md", "Subcommands")
        cells = re.findall(r"(?m)^\| (`.*?) \|", tables)
        documented = re.findall(r"[\w-]+", " ".join(cells))
        help_text = self.output_of("ticketlock --help")
        offered = re.findall(r"(?m)^  ([a-z][\w-]*) ", help_text)
        self.assertCountEqual(documented, offered)
