#!/usr/bin/env -S python3 -B
"""Fails if a file has tests that no suite runs, or if a suite names a Python file that does not exist."""

import re
import sys
from pathlib import Path

from commands import cargo_packages, git
from run_tests import python_modules
from suites import ROOT, SUITES, Suite

# What a test looks like, by the suffix of its file.
TEST = {
    ".py": r"^ *(async )?def test_\w+\(\s*(self,?\s*)?\)",
    ".rs": r"^ *#\[(tokio::)?test\b",
    ".go": r"^func Test",
    ".java": r"^ *@(Parameterized)?Test\b",
    ".ts": r"^ *(test|it|describe)\(",
}
INDIRECT = [
    # The Python module of each of these clients starts the tool of its language, which finds these files.
    "clients/go/*_test.go",
    "clients/java/**/src/test/**/*Test.java",
    "clients/java/**/src/test/**/*IT.java",
    "clients/typescript/test/*.test.ts",
    # clients/go/check.sh runs these.
    "clients/go/examples/*/*_test.go",
    # The other modules of its folder inherit these tests.
    "tests/pipelines/cases.py",
]
RUST_MODULE = re.compile(
    r'^ *(?:#\[path = "(.*)"\]\s+(?:#.*\s+)*)?(?:pub\S* )?mod (\w+);', re.MULTILINE
)


def with_modules(file: Path, folder: Path) -> set[Path]:
    """Returns a Rust file and all that it declares as modules, which are in `folder` unless they have a path."""
    if not file.exists():
        return set()
    files = {file}
    for path, name in RUST_MODULE.findall(file.read_text()):
        if path:
            module = (file.parent / path).resolve()
            files |= with_modules(module, module.parent)
        else:
            files |= with_modules(folder / f"{name}.rs", folder / name)
            files |= with_modules(folder / name / "mod.rs", folder / name)
    return files


def files_in_suites() -> set[Path]:
    files = {file for pattern in INDIRECT for file in ROOT.glob(pattern)}
    for suite in SUITES.values():
        files.update(module.file for module in python_modules(suite))

    for package in cargo_packages():
        for target in package["targets"]:
            # Nothing runs the tests in a library or a program with `test = false`.
            if target["test"] or target["kind"] == ["test"]:
                source = Path(target["src_path"]).resolve()
                files |= with_modules(source, source.parent)
    return files


def has_tests(file: Path) -> bool:
    if file.suffix not in TEST or not file.exists():
        return False
    return re.search(TEST[file.suffix], file.read_text(), re.MULTILINE) is not None


def main() -> int:
    problems = []
    covered = files_in_suites()
    paths = git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for path in paths.split("\0"):
        if ROOT / path not in covered and has_tests(ROOT / path):
            problems.append(f"{path} has tests, but is in no suite")
    for name, suite in SUITES.items():
        for pattern in suite.python:
            if not python_modules(Suite(python=[pattern])):
                problems.append(f"no file matches {pattern} of the suite {name}")

    for problem in problems:
        print(f"{problem}: see scripts/suites.py", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
