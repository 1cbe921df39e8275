//! Checks the Markdown files: their links and anchors, and the references to them in the code.

use std::fs;
use std::path::Path;

use super::source_files::{SourceFile, read, root, source_files};
use super::{check, source_file};

/// The endings of the files whose comments and messages can name a page.
const SOURCE_ENDINGS: &str = ".rs .py .proto .sh .toml .yml .yaml .tpl .txt .json .go .java .ts .js .mjs .html .cc .rb .service postinst Makefile";

/// The folder in which the packages install `docs/`.
const INSTALLED_ROOT: &str = "/usr/share/doc/ticketlock/";

/// Returns the lines outside of code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the headings of a page in the form that links use.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    prose(text).filter(|line| line.starts_with('#')).map(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase();
        let kept = heading.chars().filter(|it| it.is_alphanumeric() || " -_".contains(*it));
        kept.collect::<String>().replace(' ', "-")
    })
}

/// Returns the targets of the links and images of a page, except those on other sites.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let outside_of_code = prose(text).flat_map(|line| line.split('`').step_by(2));
    outside_of_code
        .flat_map(|part| part.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://"))
}

fn has_anchor(text: &str, anchor: &str) -> bool {
    anchors(text).any(|it| it == anchor)
}

/// Splits a link into its file and its anchor, each of which can be empty.
fn split_link(link: &str) -> (&str, &str) {
    link.split_once('#').unwrap_or((link, ""))
}

fn target_exists(path: &Path, anchor: &str) -> bool {
    if anchor.is_empty() {
        path.exists()
    } else {
        fs::read_to_string(path).is_ok_and(|text| has_anchor(&text, anchor))
    }
}

fn is_valid(page: &SourceFile, link: &str) -> bool {
    let (file, anchor) = split_link(link);
    if file.is_empty() {
        return has_anchor(&page.text, anchor);
    }
    target_exists(&root().join(&page.path).with_file_name(file), anchor)
}

fn broken_links(page: &SourceFile) -> Vec<String> {
    let broken = links(&page.text).filter(|link| !is_valid(page, link));
    broken
        .map(|link| format!("{}: `{link}` does not exist", page.path))
        .collect()
}

fn is_missing_page(word: &str) -> bool {
    let (file, anchor) = split_link(word);
    let is_page = file.starts_with("docs/") && Path::new(file).extension().is_some_and(|it| it == "md");
    is_page && !target_exists(&root().join(file), anchor)
}

/// Finds the pages under `docs/` and their anchors that a comment or a message names, but that do not exist.
fn missing_pages(source: &SourceFile) -> Vec<String> {
    let lines = source.text.lines().filter(|line| line.contains("docs/"));
    lines
        .flat_map(|line| line.split(|it: char| !it.is_alphanumeric() && !"/-_.#".contains(it)))
        .map(|word| word.trim_start_matches(INSTALLED_ROOT).trim_start_matches("../"))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| is_missing_page(word))
        .map(|page| format!("{}: `{page}` does not exist", source.path))
        .collect()
}

/// A recent release has a subsection with its upgrade notes. An old release is itself such a subsection.
fn has_upgrade_notes(changelog: &str, version: &str) -> bool {
    changelog.split("\n## ").any(|section| {
        let is_recent = section.lines().next() == Some(version) && section.contains("\n### Upgrade notes\n");
        is_recent || section.contains(&format!("\n### {version}\n"))
    })
}

/// Finds citations of the form "the VERSION upgrade notes", even across lines, whose notes the changelog lacks.
fn missing_upgrade_notes(source: &SourceFile, changelog: &str) -> Vec<String> {
    let parts = source.text.split(|it: char| !it.is_alphanumeric() && it != '.');
    let words: Vec<&str> = parts.filter(|word| !word.is_empty()).collect();
    words
        .windows(3)
        .filter_map(|window| match window {
            [version, "upgrade", "notes" | "notes."] => Some(*version),
            _ => None,
        })
        .filter(|version| version.starts_with(|it: char| it.is_ascii_digit()))
        .filter(|version| !has_upgrade_notes(changelog, version))
        .map(|version| format!("{}: CHANGELOG.md has no upgrade notes for {version}", source.path))
        .collect()
}

/// Goal: each link leads to a file, and each anchor to a heading.
#[test]
fn links_and_anchors_exist() {
    check(source_files(".md").iter().flat_map(broken_links).collect());
}

/// Goal: comments and messages only name pages that exist.
#[test]
fn named_pages_exist() {
    let sources = SOURCE_ENDINGS.split(' ').flat_map(source_files);
    check(sources.flat_map(|source| missing_pages(&source)).collect());
}

/// Goal: comments and messages only cite upgrade notes that the changelog still has.
#[test]
fn cited_upgrade_notes_exist() {
    let changelog = read("CHANGELOG.md");
    let sources = SOURCE_ENDINGS.split(' ').flat_map(source_files);
    let missing = sources.flat_map(|source| missing_upgrade_notes(&source, &changelog));
    check(missing.collect());
}

/// Goal: the index leads to each page of the manual.
#[test]
fn the_index_lists_all_pages() {
    let index = read("docs/README.md");
    let listed: Vec<&str> = links(&index).map(split_link).map(|(file, _)| file).collect();

    let files = source_files(".md");
    let unlisted = files
        .iter()
        .filter_map(|file| file.path.strip_prefix("docs/"))
        .filter(|page| *page != "README.md" && !listed.contains(page));
    check(
        unlisted
            .map(|page| format!("docs/README.md: `{page}` is not listed"))
            .collect(),
    );
}

/// Goal: the checks detect missing files and headings, and ignore code and other sites.
#[test]
fn broken_references_are_detected() {
    for (text, expected) in [
        (
            "[a](reference/errors.md), [`b`](../README.md#ticketlock), [c](reference)",
            0,
        ),
        ("## The `first` step?\n[a](#the-first-step)", 0),
        ("[a](https://example.com/b) `[c](d)`\n```\n[e](f)\n```", 0),
        ("[a](nothing.md) ![b](nothing.png) [`c`](CHANGELOG.md)", 3),
        ("[a](reference/errors.md#nothing) [b](#nothing)", 2),
        ("```sh\n# comment\n```\n[a](#comment)", 1),
    ] {
        assert_eq!(broken_links(&source_file("docs/new", text)).len(), expected, "{text}");
    }

    for (page, expected) in [
        ("reference/errors.md", 0),
        ("reference/errors.md#invalid-requests", 0),
        ("reference/errors.md#nothing", 1),
        ("nothing.md", 1),
    ] {
        for folder in ["", "../../", INSTALLED_ROOT] {
            let comment = format!("// See {folder}docs/{page}.");
            assert_eq!(
                missing_pages(&source_file("src/a.rs", &comment)).len(),
                expected,
                "{comment}"
            );
        }
    }
}

/// Goal: the check detects a release that is missing or has no upgrade notes, even if the citation is wrapped.
#[test]
fn missing_upgrade_notes_are_detected() {
    let changelog = "\n## 0.4.0\n### Fixes\n\n## 0.3.0\n### Upgrade notes\n\n## 0.2.0 and earlier\n### 0.2.0\n";
    for (version, expected) in [("0.4.0", 1), ("0.3.0", 0), ("0.2.0", 0), ("0.1.0", 1), ("latest", 0)] {
        let source = source_file("src/a.rs", &format!("// See the {version} upgrade\n// notes."));
        assert_eq!(missing_upgrade_notes(&source, changelog).len(), expected, "{version}");
    }
}
