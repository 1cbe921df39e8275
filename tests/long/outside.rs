//! Goal: an application outside of the workspace can use the client and the recipes, also with its own store, and the client
//! has few dependencies.

#![expect(clippy::expect_used, reason = "tests")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use test_support::built::in_target;
use test_support::cli_server::ServerProcess;
use test_support::programs::isolated;

/// Bound: the number of packages that the client crate adds to an application, including itself.
const PACKAGES_MAX: usize = 99;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Runs `cargo` in a folder, with a separate target folder. Tries it without network access first.
fn cargo(folder: &Path, args: &[&str]) -> Output {
    let run = |network: &[&str]| {
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        command.current_dir(folder).args(args).args(network);
        command
            .env("CARGO_TARGET_DIR", in_target("outside"))
            .output()
            .expect("cargo runs")
    };
    let offline = run(&["--offline"]);
    if offline.status.success() {
        return offline;
    }
    let online = run(&[]);
    assert!(
        online.status.success(),
        "cargo {args:?} failed offline:\n{}\nand online:\n{}",
        String::from_utf8_lossy(&offline.stderr),
        String::from_utf8_lossy(&online.stderr)
    );
    online
}

#[test]
fn an_application_outside_the_workspace_works() {
    let folder = root().join("tests/outside");
    // Without `--locked`, cargo removes the packages from the copy that this application does not need.
    std::fs::copy(root().join("Cargo.lock"), folder.join("Cargo.lock")).expect("a lock file");
    cargo(&folder, &["build", "--quiet"]);
    let server = ServerProcess::start();
    let program = in_target("outside").join("debug/ticketlock-outside");
    let output = isolated(program).arg(&server.endpoint).output().expect("it runs");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{printed}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let expected = ["guards", "locker", "lock objects", "its own store", "closed"];
    assert_eq!(printed.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn the_client_has_few_dependencies() {
    let args = [
        "tree",
        "--locked",
        "-p",
        "ticketlock-client",
        "-e",
        "normal",
        "--prefix",
        "none",
    ];
    let output = cargo(&root(), &args);
    let text = String::from_utf8(output.stdout).expect("utf-8");
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)"));
    let packages: BTreeSet<&str> = lines.filter(|line| !line.is_empty()).collect();
    assert!(packages.iter().any(|line| line.starts_with("tonic ")), "{packages:#?}");
    assert!(
        packages.len() <= PACKAGES_MAX,
        "{} packages: {packages:#?}",
        packages.len()
    );
}
