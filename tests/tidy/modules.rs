//! Goal: there are no cyclic dependencies between the folders of the server, and only small ones between the files of any crate.
//! A parent module depends on the children whose items it uses or exports, so it is in a cycle with those that also use its items.
//!
//! `cargo test --test tidy folders -- --nocapture` prints the dependencies of all folders.

#![expect(clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use super::source_files::{SourceFile, source_files};
use super::{check, source_file};

/// Bound: files in a dependency cycle.
const CYCLE_FILES_MAX: usize = 3;

/// For each module path, for example `service::shard::commit`, the folder of the module and the modules that it uses.
type Modules = BTreeMap<String, (String, BTreeSet<String>)>;

/// Returns all paths in a file that begin with `crate`, `super`, `self` or the name of a child module. A group in braces results in
/// one path per item.
fn used_paths(source: &SourceFile, children: &[&str]) -> Vec<Vec<String>> {
    // In the unit tests at the end of a file, `super` is the file itself.
    let lines = source.code_lines().map(|(_, line)| line);
    let code: Vec<&str> = lines.take_while(|line| *line != "mod tests {").collect();
    // A `pub(in crate::…)` is not a dependency.
    let code = code.join(" ").replace("pub(in crate::", "pub(in ");
    let mut found = Vec::new();
    for start in ["crate", "super", "self"].iter().chain(children) {
        for (at, _) in code.match_indices(&format!("{start}::")) {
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

fn read_modules(sources: &[SourceFile], root: &str) -> Modules {
    let sources = sources.iter().filter(|source| source.path.starts_with(root));
    let name = |source: &SourceFile| {
        let path = source.path.trim_start_matches(root).trim_end_matches(".rs");
        path.trim_end_matches("/mod").replace('/', "::")
    };
    let names: BTreeSet<String> = sources.clone().map(name).collect();
    let mut modules = Modules::new();
    for source in sources {
        let own = name(source);
        let parts: Vec<&str> = own.split("::").collect();
        let mut used = BTreeSet::new();
        let prefix = format!("{own}::");
        let children: Vec<&str> = names.iter().filter_map(|it| it.strip_prefix(&prefix)).collect();
        for found in used_paths(source, &children) {
            let mut full = parts.clone();
            for part in &found {
                match part.as_str() {
                    "crate" => full.clear(),
                    "super" => drop(full.pop()),
                    "self" => {}
                    name => full.push(name),
                }
            }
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
    let modules = read_modules(&source_files(".rs"), "src/");
    let mut folders: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, (folder, used)) in &modules {
        // A module may use its children, also those in a folder of their own.
        let used = used
            .iter()
            .filter(|it| !it.starts_with(&format!("{name}::")))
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

/// Describes the cycles with too many files in the crate whose source is in `root`.
fn large_cycles(sources: &[SourceFile], root: &str) -> Vec<String> {
    let files = read_modules(sources, root)
        .into_iter()
        .map(|(name, (_, used))| (name, used));
    let large = cycles(&files.collect())
        .into_iter()
        .filter(|it| it.len() > CYCLE_FILES_MAX);
    large
        .map(|it| format!("{root}: {} files depend on each other: {it:?}", it.len()))
        .collect()
}

#[test]
fn cycles_of_files_are_small() {
    let sources = source_files(".rs");
    let roots = sources.iter().filter_map(|source| source.path.strip_suffix("lib.rs"));
    check(roots.flat_map(|root| large_cycles(&sources, root)).collect());
}

/// Goal: a cycle through a parent module is detected. Declaring a child is not a dependency, nor is the import of unit tests.
#[test]
fn a_cycle_through_a_parent_is_detected() {
    let calls = "use self::a::run; pub use b::{Item}; fn f() { c::run(); }";
    for (parent, child, expected) in [
        (calls, "use super::Shared;", 1),
        (calls, "use crate::parent::Shared;", 1),
        (calls, "mod tests {\n    use super::*;\n}", 0),
        ("mod a; mod b; mod c;", "use super::Shared;", 0),
    ] {
        let files = [("mod", parent), ("a", child), ("b", child), ("c", child)];
        let sources = files.map(|(name, text)| source_file(&format!("src/parent/{name}.rs"), text));
        assert_eq!(large_cycles(&sources, "src/").len(), expected, "{parent}, {child}");
    }
}
