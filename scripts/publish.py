#!/usr/bin/env -S python3 -B
"""Publishes a tag on GitHub, with the names that a workflow gets in GITHUB_SERVER_URL, GITHUB_REPOSITORY and GITHUB_REF_NAME.

steps:
  notes   prints the release's description, with the tag's section of the changelog
  files   checks the files of `make release`, and lists them
  image   builds the image from these files with Docker, compares its program with theirs, and takes a lock in it
  upload  pushes that image and creates the release, as GITHUB_ACTOR with GH_TOKEN
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urljoin, urlsplit

from commands import output_of
from set_version import present_version
from suites import ROOT, TARGET

PACKAGES = TARGET / "package"
PROGRAM = "/usr/local/bin/ticketlock"
UNTESTED_IMAGE = "ticketlock:untested"


def variable(name: str) -> str:
    if value := os.environ.get(name):
        return value
    sys.exit(f"publish: {name} is not set: see RELEASING.md")


def for_release_page(markdown: str, address: str) -> str:
    """Resolves the links against the text's address. It also joins wrapped lines, because a release's page shows each line break."""
    parts = re.split(r"(?ms)(^ *```.*?^ *```\n)", markdown)
    for index in range(0, len(parts), 2):
        prose = re.sub(
            r"(?<=\]\()[^)\s]+", lambda link: urljoin(address, link[0]), parts[index]
        )
        parts[index] = re.sub(r"(?<=\S)\n *(?![-*] |\d+\. |[#|>])(?=\S)", " ", prose)
    return "".join(parts).strip()


def check_image(archive: Path) -> None:
    options = ["--detach", "--network=none", "--env=TICKETLOCK_INSECURE=true"]
    container = output_of("docker", "run", *options, UNTESTED_IMAGE)
    try:
        with tempfile.TemporaryDirectory() as folder:
            output_of("tar", "-C", folder, "-xf", archive, "./bin/ticketlock")
            output_of("docker", "cp", f"{container}:{PROGRAM}", folder)
            output_of("cmp", "ticketlock", "bin/ticketlock", cwd=Path(folder))
        lock = ["lock", "image/check", "--wait=60s", "--", PROGRAM, "version"]
        print(output_of("docker", "exec", container, PROGRAM, *lock))
    finally:
        output_of("docker", "rm", "--force", "--volumes", container)


class Release:
    def __init__(self) -> None:
        self.version = present_version()
        self.tag = variable("GITHUB_REF_NAME")
        if self.tag != f"v{self.version}":
            sys.exit(
                f"publish: the tag is '{self.tag}', but Cargo.toml has the version {self.version}: "
                f"tag the commit as v{self.version}, or run scripts/set_version.py"
            )

        server = variable("GITHUB_SERVER_URL")
        repository = variable("GITHUB_REPOSITORY")
        self.url = f"{server}/{repository}"
        host = urlsplit(server).hostname
        # GitHub Enterprise has a registry of its own.
        self.registry = "ghcr.io" if host == "github.com" else f"containers.{host}"
        self.image = f"{self.registry}/{repository.lower()}:{self.version}"

    def notes(self) -> str:
        changelog = (ROOT / "CHANGELOG.md").read_text("utf-8-sig")
        heading = rf"^## {re.escape(self.version)}(?: [^\n]*)?\n"
        section = re.search(rf"(?ms){heading}(.*?)(?=^## |\Z)", changelog)
        if not section or not section[1].strip():
            sys.exit(
                f"publish: CHANGELOG.md has no news under '## {self.version}': add them"
            )
        downloads = f"[Packages](docs/reference/packages.md) says which file you need. The image is `{self.image}`."
        return for_release_page(
            f"{downloads}\n{section[1]}", f"{self.url}/blob/{self.tag}/CHANGELOG.md"
        )

    def files(self) -> list[Path]:
        """Returns SHA256SUMS and the files that it lists."""
        checksums = PACKAGES / "SHA256SUMS"
        files = [checksums]
        if not checksums.exists():
            sys.exit(f"publish: {checksums} is missing: run 'make release'")
        for line in checksums.read_text().splitlines():
            checksum, name = line.split(maxsplit=1)
            file = PACKAGES / name
            if self.version not in name:
                sys.exit(
                    f"publish: {name} is not of version {self.version}: run 'make release'"
                )
            if (
                not file.exists()
                or hashlib.sha256(file.read_bytes()).hexdigest() != checksum
            ):
                sys.exit(
                    f"publish: {name} is missing or has changed: run 'make release'"
                )
            files.append(file)
        return files

    def build_image(self) -> None:
        archive = PACKAGES / f"ticketlock-{self.version}-x86_64.tar.gz"
        if archive not in self.files():
            sys.exit(f"publish: {archive.name} is missing: run 'make release'")
        source = ["--file=Dockerfile", f"--build-arg=ARCHIVE={archive.name}"]
        # By the first label, GitHub shows the image on the repository's page.
        labels = [
            f"--label=org.opencontainers.image.source={self.url}",
            f"--label=org.opencontainers.image.version={self.version}",
        ]
        output_of("docker", "build", "-t", UNTESTED_IMAGE, *labels, *source, PACKAGES)
        check_image(archive)
        # Order: only a tested image gets the name that `upload` pushes.
        output_of("docker", "tag", UNTESTED_IMAGE, self.image)

    def upload(self) -> None:
        notes = self.notes()
        files = self.files()
        user = variable("GITHUB_ACTOR")
        token = variable("GH_TOKEN")
        # For GitHub Enterprise, gh reads another variable.
        os.environ["GH_ENTERPRISE_TOKEN"] = token
        release = [self.tag, "--repo", self.url]
        # Otherwise, a moved tag would replace the image of a published release.
        existing = subprocess.run(
            ["gh", "release", "view", *release], capture_output=True, check=False
        )
        if existing.returncode == 0:
            sys.exit(
                f"publish: the release {self.tag} exists: set a new version, or delete that release"
            )

        # Order: the release comes last, because it announces the image.
        account = [self.registry, "--username", user]
        output_of("docker", "login", *account, "--password-stdin", stdin=token)
        output_of("docker", "push", self.image)
        options = ["--verify-tag", f"--title={self.version}", "--notes-file=-"]
        output_of("gh", "release", "create", *release, *options, *files, stdin=notes)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("step", choices=["notes", "files", "image", "upload"])
    step = parser.parse_args().step
    release = Release()
    try:
        match step:
            case "notes":
                print(release.notes())
            case "files":
                print(*release.files(), sep="\n")
            case "image":
                release.build_image()
            case "upload":
                release.upload()
    except FileNotFoundError as error:
        sys.exit(f"publish: the step '{step}' needs {error.filename}, which is missing")


if __name__ == "__main__":
    main()
