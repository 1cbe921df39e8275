//! Goal: packages contain copies of shared files, because Git for Windows and Flux do not follow symbolic links.
//! These copies and the generated code are up to date.

use std::fs;

use ring::digest::{SHA256, digest};

use crate::source_files::root;

/// The originals and their copies.
const COPIES: [(&str, &str); 3] = [
    (
        "proto/generated/descriptors.bin",
        "clients/python/src/ticketlock/descriptors.bin",
    ),
    ("grafana/alerts.yml", "packaging/helm/ticketlock/files/alerts.yml"),
    (
        "grafana/dashboards/ticketlock.json",
        "packaging/helm/ticketlock/files/dashboard.json",
    ),
];

#[test]
fn copies_are_files_and_up_to_date() {
    let content = |path| fs::read(root().join(path)).expect(path);
    for (original, copy) in COPIES {
        assert!(!root().join(copy).is_symlink(), "{copy} is a symbolic link");
        assert!(
            content(original) == content(copy),
            "{copy} is out of date: run `make generate`"
        );
    }
}

/// Goal: neither a .proto file nor its code has changed since `make generate`.
#[test]
fn generated_code_is_up_to_date() {
    let sums = fs::read_to_string(root().join("tools/proto-check/SHA256SUMS")).expect("the checksums");
    assert!(!sums.is_empty(), "run `make generate`");
    for line in sums.lines() {
        let (expected, path) = line.split_once("  ").expect("a checksum and a path");
        let sum = digest(&SHA256, &fs::read(root().join(path)).expect(path));
        let found: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(found, expected, "{path} has changed: run `make generate`");
    }
}
