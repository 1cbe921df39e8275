//! Reads `allowances.txt`, which lists all that the judge excuses.

use std::fs;
use std::path::Path;

/// Returns the name and the text of each entry.
pub fn entries() -> impl Iterator<Item = (&'static str, &'static str)> {
    let paragraphs = include_str!("allowances.txt").split("\n\n");
    let entries = paragraphs.filter(|paragraph| !paragraph.starts_with('#'));
    entries.map(|entry| entry.split_once('\n').expect("a name and a text"))
}

#[test]
fn each_allowance_has_a_reason_and_a_use() {
    let mut judge = String::new();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/journeys/judge");
    for file in fs::read_dir(folder).expect("a folder") {
        judge += &fs::read_to_string(file.expect("a file").path()).expect("text");
    }

    for (name, text) in entries() {
        let has_reason = text.contains("\n  No service can ") || text.contains("\n  By design, ");
        assert!(has_reason, "{name} has no reason");
        assert!(judge.contains(&format!("{name:?}")), "the judge does not use {name}");
    }
}
