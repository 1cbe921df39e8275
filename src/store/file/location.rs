//! Validates the store path. A mistyped path must not become a new, empty store, which would grant locks that are still
//! held.

use std::path::{Path, PathBuf};

use super::conversion::OLD_DATABASE;
use super::database::DATABASE;

/// True if a server of any version has created a store in this directory.
#[must_use]
pub fn exists(dir: &Path) -> bool {
    [DATABASE, OLD_DATABASE, "progress"]
        .iter()
        .any(|name| dir.join(name).metadata().is_ok_and(|file| file.len() > 0))
}

/// True if the directory certainly has no database. Unlike [`exists`], this ignores what a failed restore leaves behind.
/// A directory that cannot be read does not count, so that opening it reports the real error.
#[must_use]
pub fn is_missing(dir: &Path) -> bool {
    [DATABASE, OLD_DATABASE]
        .iter()
        .all(|name| dir.join(name).try_exists().is_ok_and(|exists| !exists))
}

/// Resolves a configured store path. Returns the path as given if it contains a store, and otherwise with surrounding
/// whitespace trimmed. Fails with an explanation if the path holds no store and is empty or looks like a mistake.
pub fn resolve(dir: &Path) -> Result<PathBuf, &'static str> {
    let trimmed = dir.to_str().map_or(dir, |text| Path::new(text.trim()));
    if trimmed.as_os_str().is_empty() && !exists(dir) {
        return Err("no directory specified; expected file:DIR");
    }
    if exists(dir) {
        return Ok(dir.to_owned());
    }
    if !exists(trimmed)
        && let Some(mistake) = find_mistake(trimmed)
    {
        return Err(mistake);
    }
    Ok(trimmed.to_owned())
}

/// Returns an explanation if the path looks like a shell or configuration file mistake, such as an unexpanded `~` or
/// literal quotes.
pub(super) fn find_mistake(dir: &Path) -> Option<&'static str> {
    let text = dir.to_str()?;
    let starts_name = |rest: &str| rest.starts_with(|first: char| first.is_alphabetic() || "_{(".contains(first));
    if text.trim() != text {
        Some("the path starts or ends with whitespace; remove it")
    } else if text.starts_with('~') {
        Some("the path starts with an unexpanded ~; specify the full path")
    } else if text.split('$').skip(1).any(starts_name) {
        Some("the path contains an unexpanded $ variable; specify the full path")
    } else if text.contains(" # ") || text.starts_with("file:") || crate::text::printable(text) != text {
        Some("the path contains a comment, a second file: prefix or an invisible character; remove it")
    } else if text.trim_matches(['"', '\'']) != text {
        Some("the path contains literal quotes; remove them")
    } else if text.starts_with("//") && !text.starts_with("///") {
        Some("file://data means /data; use file:data for a relative path, or file:/data for an absolute one")
    } else {
        None
    }
}
