#!/usr/bin/env python3
"""Sets the version in the manifests, the clients, the generated files and the manual, and names the changelog's section after it."""

import argparse
import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
USER_AGENT = r'"ticketlock-\w+/{}"'
MAVEN = r"<artifactId>ticketlock[\w-]*</artifactId>\s*<version>{}<"
CRATE = r'^ticketlock.*path = .*version = "=?{}"'
# Patterns for files, and for the text around the version in them. In other places, the same number names a past release or a library.
PLACES = {
    "Cargo.toml": rf'^version = "{{}}"|{CRATE}',
    "crates/*/Cargo.toml": CRATE,
    "Cargo.lock": r'^version = "{}"\n(?!source)',
    "clients/go/dial.go": USER_AGENT,
    "clients/java/*.xml": MAVEN,
    "clients/java/README.md": MAVEN,
    "clients/java/*/pom.xml": MAVEN,
    "clients/java/src/main/java/io/ticketlock/Settings.java": USER_AGENT,
    "clients/python/pyproject.toml": r'^version = "{}"',
    "clients/python/src/ticketlock/_headers.py": USER_AGENT,
    "clients/typescript/package*.json": r'"name": "ticketlock",\s*"version": "{}"',
    "clients/typescript/src/settings.ts": USER_AGENT,
    "docs/**/*.md": r"^ticketlock {}$| {} (store|host)=|\bticketlock[a-z_-]*[-_:]{}\b",
    "docs/guides/spring-boot.md": MAVEN,
    "docs/openapi.json": r'"version": "{}"',
    "packaging/helm/ticketlock/Chart.yaml": r'^version: {}$|^appVersion: "{}"',
    "pipelines/github/generated/*.js": USER_AGENT,
}


def present_version() -> str:
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text("utf-8-sig"))
    return str(manifest["workspace"]["package"]["version"])


def changed_files(old: str, new: str) -> dict[Path, str]:
    """Returns the new texts. It writes nothing, so that an error leaves no mix of versions."""
    texts = {}
    for files, context in PLACES.items():
        pattern = re.compile(context.replace("{}", re.escape(old)), re.MULTILINE)
        is_found = False
        for path in ROOT.glob(files):
            text = path.read_text("utf-8")
            if pattern.search(text):
                texts[path] = pattern.sub(lambda it: it[0].replace(old, new), text)
                is_found = True
        if not is_found:
            sys.exit(
                f"set_version: {files} lacks the version {old} of Cargo.toml: correct that file, or PLACES in this script"
            )
    return texts


def changed_changelog(new: str) -> str:
    text = (ROOT / "CHANGELOG.md").read_text("utf-8")
    sections = re.findall(r"(?m)^## (\S+)", text)
    if new in sections[1:]:
        sys.exit(
            f"set_version: CHANGELOG.md has {new} as an earlier release: choose a new version"
        )
    if sections[:1] not in (["Unreleased"], [new]):
        sys.exit(
            "set_version: CHANGELOG.md has no news: add a first section '## Unreleased'"
        )
    return text.replace("\n## Unreleased\n", f"\n## {new}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", help="three numbers, such as 1.2.3")
    new = parser.parse_args().version
    # Cargo, Debian and Python each write a pre-release differently.
    if not re.fullmatch(r"((0|[1-9][0-9]*)\.){2}(0|[1-9][0-9]*)", new):
        parser.error(f"invalid version '{new}': expected three numbers, such as 1.2.3")

    texts = changed_files(present_version(), new)
    texts[ROOT / "CHANGELOG.md"] = changed_changelog(new)
    for path, text in texts.items():
        path.write_text(text, "utf-8")
    print(f"set_version: {len(texts)} files have the version {new}")


if __name__ == "__main__":
    main()
