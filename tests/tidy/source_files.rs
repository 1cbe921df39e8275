//! Reads the source files of the project.

use std::fs;
use std::path::{Path, PathBuf};

/// A source file, with its path relative to the root of the project.
pub struct SourceFile {
    pub path: String,
    pub text: String,
}

impl SourceFile {
    /// Returns the lines that are not comments, with their numbers.
    pub fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let is_code = |line: &&str| !line.trim_start().starts_with("//") && !line.trim_start().starts_with('#');
        let all_rust = |line: &&str| !line.trim_start().starts_with("//");
        let python = self.path.ends_with(".py");
        self.text
            .lines()
            .enumerate()
            .map(|(index, line)| (index + 1, line))
            .filter(move |(_, line)| if python { is_code(line) } else { all_rust(line) })
    }

    /// Returns the test code: the whole text of a test file, otherwise the part after `#[cfg(test)]`.
    pub fn test_code(&self) -> Option<Self> {
        let text = if self.path.starts_with("tests/") || self.path.contains("/tests/") || self.path.contains("/test/") {
            self.text.clone()
        } else {
            let (_, after) = self.text.split_once("#[cfg(test)]")?;
            after.to_owned()
        };
        Some(Self {
            path: self.path.clone(),
            text,
        })
    }
}

pub fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns all files with this ending in a fixed order, except generated and hidden ones.
pub fn source_files(ending: &str) -> Vec<SourceFile> {
    fn walk(folder: &Path, ending: &str, found: &mut Vec<SourceFile>) {
        let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        for entry in entries {
            let path = entry.expect("a readable entry").path();
            let name = path
                .file_name()
                .map(|name| name.to_string_lossy().into_owned())
                .unwrap_or_default();
            if name.starts_with('.') || name.starts_with("target") || name == "node_modules" || name == "generated" {
                continue;
            }
            if path.is_dir() {
                walk(&path, ending, found);
            } else if name.ends_with(ending) {
                let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                let path = path
                    .strip_prefix(root())
                    .expect("under the root")
                    .to_string_lossy()
                    .into_owned();
                found.push(SourceFile { path, text });
            }
        }
    }
    let mut found = Vec::new();
    walk(&root(), ending, &mut found);
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(!found.is_empty(), "no file ends with {ending}");
    found
}
