//! Goal: there are no cyclic dependencies between the folders of the server, and only small ones between the files of any crate.
//!
//! `cargo test --test tidy folders -- --nocapture` prints the dependencies of all folders.

#![expect(clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use super::source_files::{SourceFile, source_files};

/// Bound: files in a dependency cycle.
const CYCLE_FILES_MAX: usize = 3;

/// For each module path, for example `service::shard::commit`, the folder of the module and the modules that it uses.
type Modules = BTreeMap<String, (String, BTreeSet<String>)>;

/// Returns all paths in a file that begin with `crate` or `super`. A group in braces results in one path per item.
fn used_paths(source: &SourceFile) -> Vec<Vec<String>> {
    let code: Vec<&str> = source.code_lines().map(|(_, line)| line).collect();
    // A `pub(in crate::…)` is not a dependency.
    let code = code.join(" ").replace("pub(in crate::", "pub(in ");
    let mut found = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            let before = code.get(..at).and_then(|it| it.chars().last());
            if !before.is_some_and(|it| it.is_alphanumeric() || it == '_' || it == ':') {
                parse_path(&code[at..], &[], &mut found);
            }
        }
    }
    found
}

/// Parses the path at the start of `text` and adds it to `found`, with `prefix` before it. Returns the number of bytes that were
/// parsed.
fn parse_path(text: &str, prefix: &[String], found: &mut Vec<Vec<String>>) -> usize {
    let (mut path, mut at) = (prefix.to_vec(), 0);
    loop {
        let rest = &text[at..];
        let name: String = rest
            .chars()
            .take_while(|it| it.is_alphanumeric() || *it == '_')
            .collect();
        at += name.len();
        if !name.is_empty() {
            path.push(name);
        }
        let rest = &text[at..];
        if let Some(group) = rest.strip_prefix('{') {
            let mut inside = group;
            while !inside.starts_with('}') && !inside.is_empty() {
                let item = inside.trim_start_matches([' ', ',']);
                let parsed = parse_path(item, &path, found).max(1);
                inside = item.get(parsed..).unwrap_or_default().trim_start_matches([' ', ',']);
            }
            return text.len() - inside.len() + 1;
        }
        if !rest.starts_with("::") {
            found.push(path);
            return at;
        }
        at += 2;
    }
}

fn read_modules(root: &str) -> Modules {
    let mut sources = source_files(".rs");
    sources.retain(|source| source.path.starts_with(root));
    let name = |source: &SourceFile| {
        let path = source.path.trim_start_matches(root).trim_end_matches(".rs");
        path.trim_end_matches("/mod").replace('/', "::")
    };
    let names: BTreeSet<String> = sources.iter().map(name).collect();
    let mut modules = Modules::new();
    for source in &sources {
        let own = name(source);
        let parts: Vec<&str> = own.split("::").collect();
        let mut used = BTreeSet::new();
        for found in used_paths(source) {
            // Each `super` refers to the parent module.
            let ups = found.iter().take_while(|it| *it == "super").count();
            let base = if ups == 0 {
                &[][..]
            } else {
                parts.get(..parts.len().saturating_sub(ups)).unwrap_or_default()
            };
            let rest = found.iter().skip(ups.max(1)).map(String::as_str);
            let full: Vec<&str> = base.iter().copied().chain(rest).collect();
            let module = (1..=full.len())
                .rev()
                .map(|end| full[..end].join("::"))
                .find(|it| names.contains(it));
            used.extend(module.filter(|it| *it != own && *it != "lib" && *it != "main"));
        }
        // Each file in `src` counts as a folder, and all folders of the command line count as one.
        let folder = match source.path.trim_start_matches(root).rsplit_once('/') {
            None => own.clone(),
            Some((folder, _)) if folder.starts_with("cli") => "cli".to_owned(),
            Some((folder, _)) => folder.to_owned(),
        };
        modules.insert(own, (folder, used));
    }
    modules
}

/// Returns all names that can be reached from `start`.
fn reachable(graph: &BTreeMap<String, BTreeSet<String>>, start: &str) -> BTreeSet<String> {
    let (mut found, mut next) = (BTreeSet::new(), vec![start.to_owned()]);
    while let Some(at) = next.pop() {
        for to in graph.get(&at).into_iter().flatten() {
            if found.insert(to.clone()) {
                next.push(to.clone());
            }
        }
    }
    found
}

/// Returns all sets of names that depend on each other.
fn cycles(graph: &BTreeMap<String, BTreeSet<String>>) -> BTreeSet<BTreeSet<String>> {
    let all: BTreeMap<&String, BTreeSet<String>> = graph.keys().map(|it| (it, reachable(graph, it))).collect();
    let of = |start: &String| {
        let back = |it: &&String| all.get(it).is_some_and(|reached| reached.contains(start));
        all.get(start).into_iter().flatten().filter(back).cloned().collect()
    };
    graph
        .keys()
        .map(of)
        .filter(|cycle: &BTreeSet<String>| cycle.len() > 1)
        .collect()
}

#[test]
fn folders_depend_in_one_direction() {
    let modules = read_modules("src/");
    let mut folders: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (folder, used) in modules.values() {
        let used = used
            .iter()
            .filter_map(|it| modules.get(it))
            .map(|(folder, _)| folder.clone());
        folders
            .entry(folder.clone())
            .or_default()
            .extend(used.filter(|it| it != folder));
    }
    for (folder, used) in &folders {
        println!(
            "{folder:<20} -> {}",
            used.iter().cloned().collect::<Vec<_>>().join(", ")
        );
    }
    assert_eq!(cycles(&folders), BTreeSet::new(), "folders depend on each other");
}

#[test]
fn cycles_of_files_are_small() {
    let sources = source_files(".rs");
    let roots = sources.iter().filter_map(|source| source.path.strip_suffix("lib.rs"));
    let mut large = Vec::new();
    for root in roots {
        let files = read_modules(root).into_iter().map(|(name, (_, used))| (name, used));
        let cycles = cycles(&files.collect()).into_iter();
        large.extend(cycles.filter(|it| it.len() > CYCLE_FILES_MAX).map(|it| (root, it)));
    }
    assert!(
        large.is_empty(),
        "more than {CYCLE_FILES_MAX} files depend on each other: {large:?}"
    );
}
