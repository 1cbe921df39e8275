//! Checks the length of functions.

use super::source_files::{SourceFile, source_files};
use super::{check, source_file};

/// The maximum number of lines of a function.
const FUNCTION_LINES_MAX: usize = 70;

/// Finds functions that are too long. A function ends at the closing brace with the indentation of its first line.
fn check_functions(source: &SourceFile) -> Vec<String> {
    let lines: Vec<&str> = source.text.lines().collect();
    let mut found = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        let indentation = line.len() - code.len();
        let is_function = code.starts_with("fn ")
            || code.starts_with("pub") && code.contains(" fn ")
            || code.starts_with("async fn ");
        if !is_function || code.starts_with("//") {
            continue;
        }
        let end = format!("{}}}", " ".repeat(indentation));
        let length = lines
            .iter()
            .skip(start)
            .position(|line| *line == end)
            .map_or(0, |last| last + 1);
        // A declaration without a body ends on its own line.
        let has_body = lines.iter().skip(start).find_map(|line| match line.trim_end() {
            line if line.ends_with('{') => Some(true),
            line if line.ends_with([';', '}']) => Some(false),
            _ => None,
        });
        if has_body == Some(true) && length > FUNCTION_LINES_MAX {
            found.push(format!(
                "{}:{}: {length} lines, more than {FUNCTION_LINES_MAX}",
                source.path,
                start + 1
            ));
        }
    }
    found
}

#[test]
fn functions_are_short() {
    check(source_files(".rs").iter().flat_map(check_functions).collect());
}

#[test]
fn a_long_function_is_detected() {
    let long = format!(
        "impl A {{\n    fn a(&self);\n    fn b(&self) {{\n{}    }}\n}}\n",
        "        b();\n".repeat(70)
    );
    assert_eq!(check_functions(&source_file("src/a.rs", &long)).len(), 1);
}
