"""Builds the minimal programs with the commands of the guide, in a copy below the target folder."""

import shutil
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from manual.examples import blocks
from support.paths import ROOT

from stub_examples.programs import COPY, EXAMPLES, Program, run_lines

GUIDE = "docs/guides/stubs.md"


@dataclass(frozen=True)
class Minimal:
    heading: str
    folder: str
    source: str
    # The driver replaces the source from this text on. Without one, it imports the source.
    entry_point: str = ""


PYTHON = Minimal("Python", "python", "minimal.py")
GO = Minimal("Go", "go", "minimal/main.go", "func main")
NODE = Minimal("Node.js", "node", "minimal.mjs", "await withLock")
JAVA = Minimal("Java", "java", "Minimal.java", "void main")
RUST = Minimal("Rust", "rust", "src/main.rs", "#[tokio::main]")
LANGUAGES = [PYTHON, GO, NODE, JAVA, RUST]


def build(language: Minimal, folder: Path) -> Program:
    """The last line in the guide runs the program."""
    (block,) = blocks(GUIDE, "sh", language.heading)
    *lines, command = block.splitlines()
    cargo_settings = "unset CARGO_TARGET_DIR; export CARGO_PROFILE_DEV_DEBUG=false"
    run_lines([f"{cargo_settings}; {line}" for line in lines], folder)
    return Program(folder, command)


@cache
def unchanged(language: Minimal) -> Program:
    """Keeps the files of the last run, because Rust and Java compile for long."""
    folder = COPY / "examples" / language.folder / "minimal"
    shutil.copytree(
        ROOT / "proto/ticketlock", COPY / "proto/ticketlock", dirs_exist_ok=True
    )
    built = shutil.ignore_patterns("generated", "target")
    shutil.copytree(
        EXAMPLES / language.folder, folder, ignore=built, dirs_exist_ok=True
    )
    if language is RUST:
        # The test uses the same versions as the workspace.
        shutil.copy(ROOT / "Cargo.lock", folder)
    return build(language, folder)


@cache
def driven(language: Minimal) -> Program:
    """Returns a service that takes the locks that the test asks for. See drivers/driver.py."""
    original = unchanged(language)
    folder = original.folder.with_name("minimal-driven")
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(original.folder, folder)

    source = folder / language.source
    driver = Path(__file__).with_name("drivers") / f"driver{source.suffix}"
    if not language.entry_point:
        shutil.copy(driver, folder)
        return Program(folder, original.command.replace(source.name, driver.name))

    function, _ = source.read_text().split(language.entry_point)
    # The driver's heading ends at its first blank line.
    _, code = driver.read_text().split("\n\n", 1)
    source.write_text(function + code)
    return build(language, folder)
