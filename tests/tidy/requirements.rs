//! Checks `docs/requirements.md`: it must contain all requirements, and the tests, commands and files that it names must exist.
//!
//! Some requirements say what certain parts of the code must not contain. This file also has the tests for those.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use super::source_files::{read, root, source_files};

const PAGE: &str = "docs/requirements.md";

/// The requirements that the page must contain, by group.
const REQUIRED_IDS: &[(&str, &[RangeInclusive<u32>])] = &[
    ("S0", &[1..=47]),
    ("S2", &[1..=33, 35..=36, 38..=41, 44..=45]),
    ("S3", &[2..=5, 7..=33, 37..=37, 43..=44, 49..=59]),
    ("S4", &[1..=30]),
    ("N", &[5..=5, 7..=7, 13..=13, 17..=17]),
];

/// One row of the tables in the page.
#[derive(Debug)]
struct Requirement {
    id: String,
    /// The files and folders that implement it. `docs/page.md#heading` stands for a section of a page.
    locations: Vec<String>,
    /// Tests as `path::name`, scripts of the rules, and commands.
    evidence: Vec<String>,
    /// A description of the part that is missing.
    missing: String,
}

/// Returns true for ids such as `S0-1` and `N5`.
fn is_id(text: &str) -> bool {
    let digits = |part: &str| !part.is_empty() && part.chars().all(|it| it.is_ascii_digit());
    text.strip_prefix(['S', 'N'])
        .is_some_and(|rest| rest.split('-').all(digits))
}

/// Returns the texts between backquotes.
fn quoted(cell: &str) -> Vec<String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn parse_requirements(page: &str) -> Vec<Requirement> {
    let parse_row = |line: &str| {
        let cells: Vec<&str> = line.strip_prefix('|')?.split('|').map(str::trim).collect();
        let (id, locations, evidence, missing) = match cells.as_slice() {
            [id, _, locations, evidence, missing, _] => (id, locations, evidence, missing),
            _ => return None,
        };
        is_id(id).then(|| Requirement {
            id: (*id).to_owned(),
            locations: quoted(locations),
            evidence: quoted(evidence),
            missing: (*missing).to_owned(),
        })
    };
    page.lines().filter_map(parse_row).collect()
}

fn required_ids() -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for (group, ranges) in REQUIRED_IDS {
        let dash = if group.len() > 1 { "-" } else { "" };
        let numbers = ranges.iter().flat_map(Clone::clone);
        ids.extend(numbers.map(|number| format!("{group}{dash}{number}")));
    }
    ids
}

/// Converts a heading to the form that links use.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|it| it.is_alphanumeric() || " -_".contains(*it));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn location_exists(location: &str) -> bool {
    let Some((page, heading)) = location.split_once('#') else {
        return root().join(location).exists();
    };
    let headings = |text: String| {
        let mut lines = text.lines();
        lines.any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#').trim()) == heading)
    };
    fs::read_to_string(root().join(page)).is_ok_and(headings)
}

/// Returns true if the file contains a test with this name: a Python function, a Rust function with a test attribute, or a
/// test case of `libtest_mimic`.
fn has_test(path: &str, name: &str) -> bool {
    let Ok(text) = fs::read_to_string(root().join(path)) else {
        return false;
    };
    if path.ends_with(".py") {
        return text.contains(&format!("def {name}("));
    }
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let function = format!("fn {name}(");
    let is_marked = |at: usize| {
        let above = lines.iter().take(at).rev();
        let mut above = above.take_while(|line| line.starts_with("#[") || line.starts_with("//"));
        above.any(|line| line.contains("test]") || line.contains("::test("))
    };
    let mut found = lines.iter().enumerate().filter(|(_, line)| line.contains(&function));
    // Some test files have their own `main` with a list of test cases.
    let in_list = |end| text.contains(&format!("::{name}{end}"));
    let is_case = text.contains("libtest_mimic") && (in_list(',') || in_list(']'));
    found.any(|(at, _)| is_marked(at)) || is_case || text.contains(&format!("Trial::test(\"{name}\""))
}

/// Returns true if any package has an example with this name.
fn has_example(name: &str) -> bool {
    let folders = [root(), root().join("crates")];
    let packages = folders.iter().flat_map(fs::read_dir).flatten().flatten();
    let has = |folder: &Path| {
        let examples = folder.join("examples");
        examples.join(format!("{name}.rs")).exists() || examples.join(name).join("main.rs").exists()
    };
    packages.map(|entry| entry.path()).any(|folder| has(&folder))
}

/// Returns true if `ticketlock` has this subcommand.
fn has_command(name: &str) -> bool {
    let capitalize = |part: &str| -> String {
        let mut letters = part.chars();
        letters
            .next()
            .map(|first| first.to_ascii_uppercase())
            .into_iter()
            .chain(letters)
            .collect()
    };
    let variant: String = name.split('-').map(capitalize).collect();
    let is_variant = |line: &str| {
        let rest = line.trim().strip_prefix(variant.as_str());
        rest.is_some_and(|rest| rest.starts_with('(') || rest.starts_with(" {"))
    };
    read("src/cli/args/mod.rs").lines().any(is_variant)
}

/// Returns true if a test, script or command exists.
fn evidence_exists(evidence: &str) -> bool {
    if let Some((path, name)) = evidence.split_once("::") {
        return has_test(path, name);
    }
    match evidence.split_whitespace().collect::<Vec<_>>().as_slice() {
        ["make", goal, ..] => {
            let start = format!("{goal}:");
            read("Makefile").lines().any(|line| line.starts_with(&start))
        }
        ["ticketlock", command, ..] => has_command(command),
        ["cargo", "run", .., "--example", name] => has_example(name),
        ["cargo", "bench", "-p", "ticketlock-recipes"] => root().join("crates/recipes/benches").is_dir(),
        [script] => script.starts_with("crates/core/tests/rules/scripts/") && root().join(script).is_file(),
        _ => false,
    }
}

/// Returns a message for each problem of the page.
fn find_problems(page: &str) -> Vec<String> {
    let requirements = parse_requirements(page);
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    for requirement in &requirements {
        let id = &requirement.id;
        if !seen.insert(id.clone()) {
            found.push(format!("{id}: the page has two rows for it"));
        }
        let nonexistent = requirement.locations.iter().filter(|it| !location_exists(it));
        found.extend(nonexistent.map(|it| format!("{id}: `{it}` does not exist")));
        let nonexistent = requirement.evidence.iter().filter(|it| !evidence_exists(it));
        found.extend(nonexistent.map(|it| format!("{id}: there is no test or command `{it}`")));
        if requirement.evidence.is_empty() && requirement.missing.is_empty() {
            found.push(format!(
                "{id}: the row has neither a test nor a description of what is missing"
            ));
        }
    }
    let required = required_ids();
    found.extend(
        required
            .difference(&seen)
            .map(|id| format!("{id}: the page has no row for it")),
    );
    for requirement in requirements.iter().filter(|it| required.contains(&it.id)) {
        if requirement.evidence.is_empty() {
            found.push(format!("{}: the row has no test and no command", requirement.id));
        }
    }
    found
}

/// Goal: the page has a test or a command for each requirement, and everything that it names exists.
#[test]
fn every_requirement_has_evidence() {
    let found = find_problems(&read(PAGE));
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

/// Goal: the check detects missing rows, and tests and commands that do not exist.
#[test]
fn problems_of_the_page_are_detected() {
    let page = read(PAGE);
    // Ignores the problems of the current page, which the test above reports.
    let existing = find_problems(&page);
    let found = |page: &str| -> Vec<String> {
        let found = find_problems(page).into_iter();
        found.filter(|problem| !existing.contains(problem)).collect()
    };
    let without = |id: &str| -> String {
        let start = format!("| {id} |");
        let lines = page.lines().filter(|line| !line.starts_with(&start));
        lines.map(|line| format!("{line}\n")).collect()
    };
    let with_evidence = |id: &str, evidence: &str| format!("{}| {id} | planted | | {evidence} | |\n", without(id));
    assert!(
        found(&with_evidence(
            "S0-2",
            "`tools/sim/tests/seeds.rs::guarantees_are_kept_under_faults`"
        ))
        .is_empty()
    );
    assert_eq!(found(&without("S0-2")), ["S0-2: the page has no row for it"]);
    assert_eq!(found(&without("N17")), ["N17: the page has no row for it"]);
    assert_eq!(
        found(&with_evidence("S3-20", "")),
        [
            "S3-20: the row has neither a test nor a description of what is missing",
            "S3-20: the row has no test and no command"
        ]
    );
    for evidence in [
        "tests/api/lock.rs::a_test_that_does_not_exist",
        "tests/nowhere.rs::an_unlock_hands_the_lock_to_the_next_waiter",
        // This function exists, but is not a test.
        "tests/api/lock.rs::until_waiters",
        "tests/python/test_client.py::test_that_does_not_exist",
        "crates/core/tests/rules/scripts/q9_nothing.txt",
        "make nothing",
        "ticketlock nothing",
        "cargo run -p ticketlock-client --example nothing",
        "in words",
    ] {
        assert_eq!(
            found(&with_evidence("S0-2", &format!("`{evidence}`"))),
            [format!("S0-2: there is no test or command `{evidence}`")]
        );
    }
    let twice = format!("{page}| S0-2 | planted | `docs/locks.md#nowhere` | `make test` | |\n");
    assert_eq!(
        found(&twice),
        [
            "S0-2: the page has two rows for it",
            "S0-2: `docs/locks.md#nowhere` does not exist"
        ]
    );
}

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
/// reference count, and the API has no result that tells a client to skip its work.
#[test]
fn the_lock_path_has_no_reference_counts() {
    const COUNTS: &[&str] = &["refcount", "ref_count", "reference_count"];
    let api = ["lock", "service", "session"].map(|name| format!("proto/ticketlock/v1/{name}.proto"));
    let api = api.each_ref().map(String::as_str);
    let path = [
        "crates/core/src",
        "src/service",
        "src/store",
        "src/grpc/lock.rs",
        "src/grpc/session.rs",
    ];
    assert_eq!(lines_with(&api, COUNTS), Vec::<String>::new());
    assert_eq!(lines_with(&api, &["skip"]), Vec::<String>::new());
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
