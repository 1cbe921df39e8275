//! Checks that reference counts stay out of the lock server, and that their rules perform no I/O.

use super::source_files::{read, source_files};

/// Returns the lines of code in these files and folders that contain one of the words, without comments.
fn lines_with(paths: &[&str], words: &[&str]) -> Vec<String> {
    let mut sources = source_files(".rs");
    sources.extend(source_files(".proto"));
    let mut found = Vec::new();
    for path in paths {
        let mut within = sources.iter().filter(|source| source.path.starts_with(path)).peekable();
        assert!(within.peek().is_some(), "{path} does not exist");
        for source in within {
            let hits = source.code_lines();
            let hits = hits.filter(|(_, line)| words.iter().any(|word| line.to_lowercase().contains(word)));
            found.extend(hits.map(|(number, line)| format!("{}:{number}: {}", source.path, line.trim())));
        }
    }
    found
}

/// Goal: a grant only depends on the state of the lock. No message, record or code on the path of a lock request contains a
/// reference count.
#[test]
fn the_lock_path_has_no_reference_counts() {
    const COUNTS: &[&str] = &["refcount", "ref_count", "reference_count"];
    let api = ["lock", "service", "session"].map(|name| format!("proto/ticketlock/v1/{name}.proto"));
    let api = api.each_ref().map(String::as_str);
    let path = ["crates/core/src", "src/service", "src/store", "src/grpc/locks"];
    assert_eq!(lines_with(&api, COUNTS), Vec::<String>::new());
    assert_eq!(lines_with(&path, COUNTS), Vec::<String>::new());
    assert!(
        !lines_with(&["crates/refcount/src"], COUNTS).is_empty(),
        "the search finds reference counts in the package that has them"
    );
}

/// Goal: the package that decides about reference counts uses no file, socket, clock or task, and no library that does.
#[test]
fn reference_count_rules_need_no_io() {
    let forbidden = [
        "std::fs",
        "std::io",
        "std::net",
        "std::time",
        "std::thread",
        "async ",
        "tokio",
    ];
    // This file contains tests for implementations of the storage trait, which may start threads.
    let mut found = lines_with(&["crates/refcount/src"], &forbidden);
    found.retain(|line| !line.starts_with("crates/refcount/src/contract.rs:"));
    assert_eq!(found, Vec::<String>::new());
    let manifest = read("crates/refcount/Cargo.toml");
    let table = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let needed: Vec<&str> = table
        .take_while(|line| !line.starts_with('['))
        .filter(|line| !line.is_empty())
        .collect();
    assert_eq!(needed, ["thiserror.workspace = true"]);
}
