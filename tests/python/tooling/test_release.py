"""Goal: one command sets the version, the packages' sources are complete, and a tag publishes under the names of its repository."""

import json
import os
import re
import shutil
import tomllib
import unittest
from pathlib import Path

from support.commands import run
from support.paths import ROOT

from tooling.repository import RepositoryTest

MANIFEST = tomllib.loads((ROOT / "Cargo.toml").read_text())
VERSION = MANIFEST["workspace"]["package"]["version"]
ARCHIVE = "ticketlock-1.2.3-x86_64.tar.gz"
CHANGELOG = """# Changelog

## 1.2.30

Later.

## 1.2.3

- A [leader](docs/README.md#guides), on
  two lines.
- See [this](#110) and [that](https://example.com/page).

### Upgrade notes

```sh
first
second
```

## 1.1.0

Earlier.
"""
NOTES = """
- A [leader](https://github.com/Some/Locks/blob/v1.2.3/docs/README.md#guides), on two lines.
- See [this](https://github.com/Some/Locks/blob/v1.2.3/CHANGELOG.md#110) and [that](https://example.com/page).

### Upgrade notes

```sh
first
second
```
"""
# Stands for `docker` and `gh`, which would upload. It records each call, and fails for those that match FAILING.
RECORDER = """#!/bin/bash
call="${0##*/} $*"
echo "$call" >>calls
if [[ $call = *--password-stdin* || $call = *--notes-file=-* ]]; then cat >"${0##*/}.input"; fi
if [[ $1 = cp ]]; then cp bin/ticketlock "$3"; fi
[[ ! $call =~ $FAILING ]]
"""


def cargo(arguments: str, folder: Path = ROOT) -> str:
    return run("cargo", *arguments.split(), cwd=folder, timeout_seconds=300).stdout


class SourcesTest(unittest.TestCase):
    def test_each_package_has_a_copy_of_the_licence(self) -> None:
        crates = json.loads(cargo("metadata --no-deps --format-version 1"))["packages"]
        folders = [
            Path(it["manifest_path"]).parent for it in crates if it["publish"] is None
        ]
        folders += [it.parent for it in ROOT.glob("clients/*/README.md")]
        folders += [ROOT / "packaging/wheel", ROOT / "packaging/helm/ticketlock"]
        for folder in folders:
            copy = folder / "LICENSE"
            # Git for Windows and a copied folder would lose the target of a link.
            self.assertFalse(copy.is_symlink(), copy)
            self.assertEqual(copy.read_text(), (ROOT / "LICENSE").read_text(), copy)

    def test_the_main_crate_has_only_its_sources(self) -> None:
        files = cargo(
            "package --list --locked --allow-dirty -p ticketlock"
        ).splitlines()
        entries = {
            it.split("/")[0] for it in files if not it.startswith(("Cargo.", ".cargo_"))
        }
        self.assertEqual(entries, {"LICENSE", "README.md", "src"})


class VersionTest(RepositoryTest):
    def setUp(self) -> None:
        super().setUp()
        files = run(
            "git",
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
            cwd=ROOT,
        )
        for name in files.stdout.split("\0"):
            if (ROOT / name).is_file():
                (self.root / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.root / name)
        self.write("CHANGELOG.md", "# Changelog\n\n## Unreleased\n\n## 0.1.0\n")
        self.output_of("git", "add", ".")

    def test_it_changes_our_version_and_no_other(self) -> None:
        page = self.root / "docs/README.md"
        history = f"Servers before {VERSION} ignore this."
        page.write_text(history)
        self.output_of("scripts/set_version.py", "98.76.54")

        # This fails if the lock file or a dependency between our crates has another version.
        cargo("update --workspace --locked --offline", self.root)
        old = re.escape(VERSION)
        remains = rf"ticketlock[a-z_-]*[-_:/]{old}|<version>{old}<|{old} store="
        self.output_of("git", "grep", "-IE", remains, ":!tests", status=1)
        self.assertEqual(page.read_text(), history)
        self.assertIn("\n## 98.76.54\n", (self.root / "CHANGELOG.md").read_text())

    def test_an_error_changes_nothing(self) -> None:
        for version, error in [
            ("v1.2.3", "expected three numbers"),
            ("1.2.3-rc.1", "expected three numbers"),
            ("1.02.3", "expected three numbers"),
            ("0.1.0", "choose a new version"),
        ]:
            status = 1 if version == "0.1.0" else 2
            self.assertIn(
                error, self.output_of("scripts/set_version.py", version, status=status)
            )
        self.write("clients/go/dial.go")
        self.assertIn(
            "dial.go lacks",
            self.output_of("scripts/set_version.py", "98.76.54", status=1),
        )
        self.assertEqual(
            self.output_of("git", "diff", "--name-only"), "clients/go/dial.go\n"
        )


class PublishTest(RepositoryTest):
    def setUp(self) -> None:
        super().setUp()
        self.write("Cargo.toml", 'workspace.package.version = "1.2.3"')
        self.write("CHANGELOG.md", CHANGELOG)
        self.write("target/package/a-1.2.3.jar", "content")
        self.write("bin/ticketlock", "the program")
        self.output_of("tar", "-czf", f"target/package/{ARCHIVE}", "./bin")
        self.output_of("sh", "-c", "cd target/package; sha256sum *1.2.3* >SHA256SUMS")
        self.write("calls")
        for program in "bin/docker", "bin/gh":
            self.write(program, RECORDER)
            (self.root / program).chmod(0o755)
        self.environment |= {
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
            "FAILING": "release view",
            "GITHUB_SERVER_URL": "https://github.com",
            "GITHUB_REPOSITORY": "Some/Locks",
            "GITHUB_REF_NAME": "v1.2.3",
            "GITHUB_ACTOR": "ann",
            "GH_TOKEN": "secret",
        }

    def read(self, name: str) -> str:
        return (self.root / name).read_text()

    def check_refused(self, error: str, **variables: str) -> None:
        self.assertIn(
            error, self.output_of("scripts/publish.py", "upload", status=1, **variables)
        )
        self.assertNotRegex(self.read("calls"), "docker push|release create")

    def test_the_notes_are_the_section_of_the_tag(self) -> None:
        for text in CHANGELOG, "\ufeff" + CHANGELOG.replace("\n", "\r\n"):
            self.write("CHANGELOG.md", text)
            first, rest = self.output_of("scripts/publish.py", "notes").split("\n", 1)
            self.assertIn("/some/locks:1.2.3`", first)
            self.assertEqual(rest, NOTES)

    def test_the_steps_of_the_workflow_publish_the_image_and_the_files(self) -> None:
        workflow = (ROOT / ".github/workflows/ci.yml").read_text()
        for step in re.findall(r"run: (scripts/publish.py .*)", workflow):
            self.output_of(*step.split(), GITHUB_SERVER_URL="https://git.example.com")

        build, *_, tag, _, login, push, create = self.read("calls").splitlines()
        image = "containers.git.example.com/some/locks:1.2.3"
        self.assertIn(f"--build-arg=ARCHIVE={ARCHIVE} ", build)
        self.assertEqual(tag, f"docker tag ticketlock:untested {image}")
        self.assertIn("docker login containers.git.example.com --username ann", login)
        self.assertEqual(self.read("docker.input"), "secret")
        self.assertEqual(push, f"docker push {image}")
        self.assertIn("create v1.2.3 --repo https://git.example.com/Some/Locks", create)
        self.assertRegex(create, rf"/SHA256SUMS .*/a-1\.2\.3\.jar .*/{ARCHIVE}$")
        self.assertIn("### Upgrade notes", self.read("gh.input"))

    def test_an_image_without_a_lock_or_with_another_program_gets_no_name(self) -> None:
        step = ["scripts/publish.py", "image"]
        self.output_of(*step, status=1, FAILING="exec .* lock ")
        self.write("bin/ticketlock", "another program")
        self.assertIn("`cmp ", self.output_of(*step, status=1))
        self.assertNotIn("locks:1.2.3", self.read("calls"))
        self.assertEqual(self.read("calls").count("docker rm"), 2)

    def test_nothing_is_uploaded_after_an_error(self) -> None:
        self.check_refused("tag the commit as v1.2.3", GITHUB_REF_NAME="v1.2.4")
        self.check_refused("GITHUB_REPOSITORY is not set", GITHUB_REPOSITORY="")
        self.check_refused("the release v1.2.3 exists", FAILING="nothing")
        self.check_refused("--password-stdin` has failed", FAILING="release view|login")
        self.write("target/package/a-1.2.3.jar", "other content")
        self.check_refused("a-1.2.3.jar is missing or has changed")
        self.write("CHANGELOG.md", "## 1.2.3\n\n## 1.1.0\n\nEarlier.\n")
        self.check_refused("no news under '## 1.2.3'")
