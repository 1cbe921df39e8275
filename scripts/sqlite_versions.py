#!/usr/bin/env python3
"""Checks that an application can embed the server, whichever SQLite it links.

Each case is a new Cargo project that adds its own dependencies, and then `ticketlock` as a dev-dependency. It runs the tests of the Rust
client's README, and a restart on the file store. Arguments select cases. A failure of `newest` usually means that rusqlite has a release
beyond the range in Cargo.toml.
"""

import re
import sys
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

from commands import output_of
from suites import ROOT, TARGET


@dataclass(frozen=True)
class Application:
    # The arguments of `cargo add`.
    dependency: str
    # The rusqlite version that the project has to get, if the case tests one end of the range.
    rusqlite: str = ""


CASES = {
    "sqlx": Application("sqlx@0.8 --features postgres,runtime-tokio", rusqlite="0.32."),
    "sea-orm": Application("sea-orm@1 --features sqlx-postgres,runtime-tokio"),
    "diesel": Application("diesel --features sqlite"),
    "newest": Application("rusqlite"),
}
RESTART_TEST = """
use ticketlock::Embedded;
use ticketlock_client::{OnDisconnect, Outcome};

#[tokio::test]
async fn a_lock_survives_a_restart() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::path::Path::new("store");
    let server = Embedded::file(directory).await?;
    let client = server.client().connect().await?;
    let token = client.lock("k").on_disconnect(OnDisconnect::Lease).await?.detach().await?;
    server.stop().await;

    let server = Embedded::file(directory).await?;
    let client = server.client().connect().await?;
    assert_eq!(client.holders("k").await?[0].fencing_token, token);
    client.unlock_token("k", token, Outcome::success()).await?;
    assert!(client.lock("k").await?.fencing_token() > token);
    Ok(())
}
"""


def write_tests(project: Path) -> None:
    readme = (ROOT / "client-rs/README.md").read_text()
    shown = re.findall(r"```rust,test_harness\n(.*?)```", readme, re.DOTALL)
    if not shown:
        sys.exit("client-rs/README.md shows no test")
    (project / "tests").mkdir()
    (project / "tests/restart.rs").write_text(RESTART_TEST)
    for number, test in enumerate(shown):
        (project / f"tests/readme_{number}.rs").write_text(test)


def locked_versions(project: Path) -> set[tuple[str, str]]:
    packages = tomllib.loads((project / "Cargo.lock").read_text())["package"]
    return {(package["name"], package["version"]) for package in packages}


def check(name: str, application: Application, project: Path) -> None:
    command = ["env", f"CARGO_TARGET_DIR={TARGET}/sqlite-versions", "cargo"]

    def cargo(arguments: str, *paths: Path) -> None:
        output_of(*command, *arguments.split(), *paths, cwd=project)

    cargo("init --quiet --lib --vcs none --name application")
    cargo(f"add --quiet {application.dependency}")
    cargo("add --quiet tokio --features macros,rt-multi-thread,time,test-util")
    cargo("add --quiet --path", ROOT / "client-rs")
    cargo("generate-lockfile --quiet")
    before = locked_versions(project)

    cargo("add --quiet --dev ticketlock --path", ROOT)
    write_tests(project)
    cargo("test --quiet --tests --config profile.dev.debug=false")

    after = locked_versions(project)
    (version,) = (version for crate, version in after if crate == "rusqlite")
    if not version.startswith(application.rusqlite):
        sys.exit(f"{name}: expected rusqlite {application.rusqlite}x, got {version}")
    if replaced := sorted(before - after):
        sys.exit(f"{name}: adding ticketlock has replaced {replaced}")
    print(f"{name}: passed with rusqlite {version}")


def main() -> None:
    names = sys.argv[1:] or list(CASES)
    if unknown := [name for name in names if name not in CASES]:
        sys.exit(f"unknown case {unknown[0]}: expected one of {', '.join(CASES)}")
    for name in names:
        # Outside the repository, so that its workspace and Cargo configuration do not apply.
        with tempfile.TemporaryDirectory() as project:
            check(name, CASES[name], Path(project))


if __name__ == "__main__":
    main()
