#!/usr/bin/env python3
"""Updates the generated parts of the pages in docs/reference, from the CLI help and the metric definitions.

A part lies between `<!-- make reference: NAME -->` and `<!-- end -->`. The text around it is written by hand.
"""

import argparse
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGES = ["commands.md", "settings.md", "metrics.md"]
PART = re.compile(r"(?s)(<!-- make reference: ([a-z ]+) -->).*?(<!-- end -->)")
# An option is described only once if this many commands have it.
COMMON_USES_MIN = 8


@dataclass(frozen=True)
class Option:
    """An option or an argument, such as `-w, --wait <DURATION>` or `<KEY>`."""

    syntax: str
    description: str
    default: str
    variable: str

    @property
    def name(self) -> str:
        found = re.search(r"--([\w-]+)", self.syntax)
        return found[1] if found else self.syntax


def run(program: Path, *arguments: str) -> str:
    """Returns the output of the program, without wrapped lines and without the settings of this user."""
    return subprocess.run(
        [program, *arguments],
        env={"COLUMNS": "10000"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        check=True,
    ).stdout


def sections(help_text: str) -> dict[str, str]:
    """Returns the indented text below each heading of a help."""
    return dict(re.findall(r"(?m)^(\S.*):\n((?: .*\n|\n)+)", help_text))


def subcommands(section: str) -> list[str]:
    return re.findall(r"(?m)^  (?!help )([a-z][\w-]*) ", section)


def sentence(text: str) -> str:
    """Converts a paragraph of the help to Markdown."""
    text = " ".join(text.split()).removesuffix(".") + "."
    text = re.sub(r"docs/([\w/-]+\.md(#[\w-]+)?)", r"[the manual](../\1)", text)

    # Outside of code, Markdown would give these characters a meaning.
    parts = text.split("`")
    parts[::2] = [re.sub(r"[*<$]", r"\\\g<0>", part) for part in parts[::2]]
    return "`".join(parts)


def parse_option(entry: str) -> Option:
    syntax, text = re.split(r"\s{2,}", entry.strip(), maxsplit=1)
    note = re.compile(r"\[(env|default|possible values): (.*?)\]")
    notes = dict(note.findall(text))

    text = note.sub("", text).replace("Possible values:", "")
    text = re.sub(r"(?m)^ +- ([\w-]+):", r"`\1`:", text)
    paragraphs = [line for line in text.splitlines() if line.strip()]
    if "possible values" in notes:
        paragraphs.append(f"Values: {notes['possible values']}")

    description = " ".join(map(sentence, paragraphs))
    default = notes.get("default", "").strip('"')
    return Option(syntax, description, default, notes.get("env", ""))


def parse_options(section: str) -> list[Option]:
    _, *entries = re.split(r"(?m)^ {2,6}(?=--?\w|[<\[][A-Z])", section)
    return [option for option in map(parse_option, entries) if option.name != "help"]


class Command:
    """The help of a command, such as `lock` or `pool set`."""

    def __init__(self, program: Path, name: str) -> None:
        text = run(program, *name.split(), "--help")
        about, rest = text.split("\nUsage: ")

        self.name = name
        self.about = " ".join(map(sentence, about.split("\n\n")))
        self.usage = rest.splitlines()[0]
        self.sections = sections(rest)
        self.options = [
            option
            for section in self.sections.values()
            for option in parse_options(section)
        ]


def read_commands(program: Path, names: Iterable[str]) -> Iterator[Command]:
    """Reads the help of these commands. A command with subcommands is replaced by them."""
    for name in names:
        command = Command(program, name)
        if children := subcommands(command.sections.get("Commands", "")):
            yield from read_commands(program, (f"{name} {child}" for child in children))
        else:
            yield command


def code(text: str) -> str:
    return f"`{text}`" if text else ""


def table(header: list[str], rows: Iterable[list[str]]) -> str:
    def line(cells: list[str]) -> str:
        return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"

    return "\n".join([line(header), "|---" * len(header) + "|", *map(line, rows)])


def options_list(options: Iterable[Option]) -> str:
    items = []
    for option in options:
        description = option.description
        if option.default:
            description += f" Default: `{option.default}`."
        if option.variable:
            description += f" Environment variable: `{option.variable}`."
        items.append(f"- `{option.syntax}`: {description}")
    return "\n".join(items)


def describe_command(command: Command, omitted: list[Option]) -> Iterator[str]:
    yield f"### {command.name}"
    yield code(command.usage)
    yield command.about
    if command.name == "serve":
        yield "Every [server setting](settings.md) is also a command-line option."
    if options := [option for option in command.options if option not in omitted]:
        yield options_list(options)

    heading = "Environment variables passed to the command"
    if variables := command.sections.get(heading):
        yield f"{heading}:\n\n```text\n{variables.rstrip()}\n```"


def commands_part(program: Path, settings: list[Option]) -> str:
    groups = {
        heading: list(read_commands(program, subcommands(section)))
        for heading, section in sections(run(program, "--help")).items()
        if subcommands(section)
    }
    uses: Counter[Option] = Counter()
    for commands in groups.values():
        uses.update(option for command in commands for option in command.options)
    common = [option for option, count in uses.items() if count >= COMMON_USES_MIN]

    overview = []
    details = []
    for heading, commands in groups.items():
        links = []
        details.append(f"## {heading}")
        for command in commands:
            links.append(f"[{command.name}](#{command.name.replace(' ', '-')})")
            omitted = common + settings if command.name == "serve" else common
            details.extend(describe_command(command, omitted))
        overview.append(f"- {heading}: {', '.join(links)}")

    return "\n\n".join(
        ["\n".join(overview), "## Common options", options_list(common), *details]
    )


def settings_table(options: Iterable[Option]) -> str:
    rows = (
        [code(option.name), code(option.default), option.description]
        for option in options
    )
    return table(["Setting", "Default", "Description"], rows)


def metrics_table() -> str:
    """Reads the source, because no single server reports all metrics. tests/tidy compares the result with the compiled table."""
    source = (ROOT / "src/telemetry/names.rs").read_text(encoding="utf-8")
    source = re.sub(r"\\\n\s*", "", source)
    definition = r'= (\w+)(?:\(\w+\))?,\s+"(\w+)",\s+\[(.*?)\],\s+"(.*)";'
    rows = (
        [code(name), kind.lower(), labels.replace('"', "`"), description]
        for kind, name, labels, description in re.findall(definition, source)
    )
    return table(["Metric", "Type", "Labels", "Description"], rows)


def generate_parts(program: Path) -> dict[str, str]:
    serve = Command(program, "serve")
    configuration = run(program, "serve", "--print-config")
    names = re.findall(r"(?m)^(?:# )?([\w-]+) ", configuration)
    settings = [option for option in serve.options if option.name in names]
    limits = parse_options(serve.sections["Limits"])

    return {
        "commands": commands_part(program, settings),
        "settings": settings_table(
            option for option in settings if option not in limits
        ),
        "limits": settings_table(limits),
        "metrics": metrics_table(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the path of `ticketlock`")
    parser.add_argument(
        "--check", action="store_true", help="fail instead of changing a page"
    )
    arguments = parser.parse_args()
    parts = generate_parts(arguments.program.absolute())

    for name in PAGES:
        page = ROOT / "docs/reference" / name
        old = page.read_text(encoding="utf-8")
        new = PART.sub(
            lambda part: f"{part[1]}\n\n{parts.pop(part[2])}\n\n{part[3]}", old
        )
        if not arguments.check:
            page.write_text(new, encoding="utf-8")
        elif new != old:
            sys.exit(f"{page} is out of date: run `make reference`")

    if parts:
        sys.exit(f"no page has the markers for: {', '.join(parts)}")


if __name__ == "__main__":
    main()
