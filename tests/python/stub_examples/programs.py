"""Builds the examples with the lines of their README, in a copy below the target folder."""

import os
import re
import shutil
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from manual.examples import blocks
from support.commands import run
from support.paths import ROOT, TARGET

EXAMPLES = ROOT / "examples/stubs"
COPY = TARGET / "stub-examples"
VARIABLES = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
COMPILE_SECONDS = 900


@dataclass(frozen=True)
class Language:
    heading: str
    source: Path
    # Replaces the work of the example. It collects garbage, prints "blocked", and blocks its thread until it has read a
    # line. It fails at the end of the input.
    work: str
    # Follows the first line of the program that begins with `import`.
    imports: str = ""


PYTHON = Language(
    "Python",
    EXAMPLES / "python/client.py",
    work='gc.collect(); print("blocked", flush=True); input()',
    imports="import gc",
)
GO = Language(
    "Go",
    EXAMPLES / "go/client.go",
    work='runtime.GC(); fmt.Println("blocked"); if _, err := fmt.Scan(new(string)); err != nil { return err }',
    imports='"runtime"',
)
NODE = Language(
    "Node.js",
    EXAMPLES / "node/client.mjs",
    work='v8.setFlagsFromString("--expose-gc"); vm.runInNewContext("gc()");'
    'execFileSync("sh", ["-c", "echo blocked; read line"], { stdio: "inherit" });',
    imports='import v8 from "node:v8"; import vm from "node:vm";',
)
RUBY = Language(
    "Ruby",
    EXAMPLES / "ruby/client.rb",
    work='GC.start; puts "blocked"; $stdout.flush; $stdin.readline',
)
# C++ has no collector, and destroys the stream before `Acquire` returns.
CPP = Language(
    "C++",
    EXAMPLES / "cpp/client.cc",
    work='std::cout << "blocked" << std::endl; std::string line;'
    'if (!(std::cin >> line)) throw std::runtime_error("no input");',
)


@dataclass(frozen=True)
class Program:
    folder: Path
    command: str


def run_lines(lines: list[str], folder: Path) -> None:
    for line in lines:
        run(
            "bash",
            "-c",
            line,
            cwd=folder,
            env=VARIABLES,
            timeout_seconds=COMPILE_SECONDS,
        )


def generate(name: str, lines: list[str]) -> Path:
    """Returns a folder with the stubs. It keeps those of the last run if it can, because C++ compiles for long."""
    folder = COPY / "examples" / name / "stubs"
    api = [
        path.read_text() for path in sorted(ROOT.glob("proto/ticketlock/v1/*.proto"))
    ]
    inputs = "\n".join(lines + api)
    stamp = folder / "inputs.txt"
    if stamp.exists() and stamp.read_text() == inputs:
        return folder

    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    shutil.copytree(
        ROOT / "proto/ticketlock", COPY / "proto/ticketlock", dirs_exist_ok=True
    )
    run_lines(lines, folder)
    stamp.write_text(inputs)
    return folder


def use_oldest_go_libraries(folder: Path) -> None:
    """Replaces the example's libraries by those of the client, so that `make test` also works with Debian's Go."""
    for name in "go.mod", "go.sum":
        (folder / name).unlink()
        shutil.copy(ROOT / "clients/go" / name, folder)
    run_lines(["go mod edit -module example"], folder)


def is_go_too_old() -> bool:
    (installed,) = re.findall(r"go1\.(\d+)", run("go", "version").stdout)
    (needed,) = re.findall(r"(?m)^go 1\.(\d+)", (EXAMPLES / "go/go.mod").read_text())
    return int(installed) < int(needed)


def build(language: Language, variant: str, code: str) -> Program:
    """Builds this code in place of the example. The last line in the README is `[BUILD &&] RUN`."""
    (block,) = blocks("examples/stubs/README.md", "sh", language.heading)
    *generate_lines, last_line = block.splitlines()
    *build_lines, command = last_line.split(" && ")
    stubs = generate(language.source.parent.name, generate_lines)

    folder = stubs.with_name(variant)
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(stubs, folder)
    for path in language.source.parent.iterdir():
        if path.name in ("go.mod", "go.sum", "node_modules"):
            (folder / path.name).symlink_to(path)
    if language is GO and is_go_too_old():
        use_oldest_go_libraries(folder)
    (folder / language.source.name).write_text(code)

    run_lines(build_lines, folder)
    return Program(folder, command)


@cache
def unchanged(language: Language) -> Program:
    return build(language, "unchanged", language.source.read_text())


@cache
def controlled(language: Language) -> Program:
    """Returns the example with work that lasts until the test ends it."""
    code, count = re.subn(
        r"\S.* Your work\..*", language.work, language.source.read_text()
    )
    assert count == 1, f"{language.source} has {count} lines of work"
    code = re.sub(r"(?m)^import.*", rf"\g<0>\n{language.imports}", code, count=1)
    return build(language, "controlled", code)
