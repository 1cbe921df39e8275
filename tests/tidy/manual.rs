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
