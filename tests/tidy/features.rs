//! Goal: `cargo test --workspace` compiles nothing again that `cargo run` has compiled, and releases do not get the
//! features of the tests.

use std::collections::BTreeSet;
use std::process::Command;

use crate::source_files::root;

/// Returns a line with the name, the version and the features of each package in a build.
fn packages(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--color=never",
            "--prefix=none",
            "--format={p} [{f}]",
        ])
        .args(selection)
        .current_dir(root())
        .output()
        .unwrap_or_else(|error| panic!("cannot run cargo: {error}"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8_lossy(&output.stdout);
    text.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn the_tests_reuse_the_build_of_the_server() {
    let for_run = packages(&[
        "--edges=no-dev",
        "--package=ticketlock",
        "--package=ticketlock-features",
    ]);
    let for_tests = packages(&["--workspace"]);
    let different: Vec<_> = for_run.difference(&for_tests).collect();
    assert!(
        different.is_empty(),
        "add the features that `cargo tree --workspace --format '{{p}} {{f}}'` shows for these packages to \
         tools/features/Cargo.toml: {different:#?}"
    );
}

#[test]
fn the_examples_reuse_the_build_of_the_tests() {
    let mut for_examples = packages(&[]);
    // This crate is small, and its other features would add large dependencies to the first run of an example.
    for_examples.retain(|package| !package.starts_with("ticketlock-fencing "));
    let for_tests = packages(&["--workspace"]);
    let different: Vec<_> = for_examples.difference(&for_tests).collect();
    assert!(
        different.is_empty(),
        "these packages have further features in the tests: {different:#?}"
    );
}

#[test]
fn releases_do_not_have_the_clock_of_the_tests() {
    for package in packages(&["--edges=no-dev", "--package=ticketlock"]) {
        assert!(!package.contains("test-util"), "{package}");
    }
}
