//! Checks the Markdown files: their links and anchors, and the references to them in the code.

use std::fs;
use std::path::Path;

use super::source_files::{SourceFile, root, source_files};
use super::{check, source_file};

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

fn is_valid(page: &SourceFile, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let has_anchor = |text: &str| anchors(text).any(|it| it == anchor);
    if file.is_empty() {
        return has_anchor(&page.text);
    }
    let path = root().join(&page.path).with_file_name(file);
    if anchor.is_empty() {
        path.exists()
    } else {
        fs::read_to_string(path).is_ok_and(|text| has_anchor(&text))
    }
}

fn broken_links(page: &SourceFile) -> Vec<String> {
    let broken = links(&page.text).filter(|link| !is_valid(page, link));
    broken
        .map(|link| format!("{}: `{link}` does not exist", page.path))
        .collect()
}

/// Finds the pages under `docs/` that a comment or a message names, but that do not exist.
fn missing_pages(source: &SourceFile) -> Vec<String> {
    let words = source
        .text
        .split(|it: char| !it.is_alphanumeric() && !"/-_.".contains(it));
    words
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && Path::new(word).extension().is_some_and(|it| it == "md"))
        .filter(|page| !root().join(page).exists())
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
    let endings = [".rs", ".py", ".proto", ".sh", ".toml", ".yml", ".go", ".java", ".ts"];
    let sources = endings.into_iter().flat_map(source_files);
    check(sources.flat_map(|source| missing_pages(&source)).collect());
}

/// Goal: the checks detect missing files and headings, and ignore code and other sites.
#[test]
fn broken_references_are_detected() {
    for (text, expected) in [
        ("[a](errors.md), [`b`](../README.md#ticketlock), [c](decisions)", 0),
        ("## The `first` step?\n[a](#the-first-step)", 0),
        ("[a](https://example.com/b) `[c](d)`\n```\n[e](f)\n```", 0),
        ("[a](nothing.md) ![b](nothing.png) [`c`](README.md)", 3),
        ("[a](errors.md#nothing) [b](#nothing)", 2),
        ("```sh\n# comment\n```\n[a](#comment)", 1),
    ] {
        assert_eq!(broken_links(&source_file("docs/new", text)).len(), expected, "{text}");
    }
    let comment = concat!("// See docs/errors.md and docs", "/nothing.md.");
    assert_eq!(missing_pages(&source_file("src/a.rs", comment)).len(), 1);
}
