//! Reads and edits individual settings in a server's or client's TOML file, preserving the rest of it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::bail;
use ticketlock::internals::config::toml_text::{with_lines, without_spans};
use ticketlock_input::invitation::comparable_url;
use ticketlock_input::{find_paste_mistake, line_at, without_values};
use toml::de::DeTable;

use super::files::{self, Ownership};
use crate::cli::settings::{PathResolver, text_of};

pub struct SettingsFile {
    pub path: PathBuf,
    /// The content, with the changes to existing settings.
    kept: String,
    /// The lines of the new settings, which [`get`](Self::get) does not see.
    added: String,
    is_changed: bool,
}

impl SettingsFile {
    /// Reads the file. A missing file is treated as empty.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let kept = files::read(path)?.unwrap_or_default();
        if let Err(error) = DeTable::parse(&kept) {
            let span = error.span().unwrap_or_default();
            if let Some(mistake) = find_paste_mistake(&kept, span.clone()) {
                bail!("{}, line {}: {}", path.display(), mistake.line, mistake.problem);
            }
            let line = line_at(&kept, span.start);
            bail!(
                "{}, line {line}: {}; fix the file and retry",
                path.display(),
                without_values(error.message())
            );
        }
        Ok(Self {
            path: path.to_owned(),
            kept,
            added: String::new(),
            is_changed: false,
        })
    }

    pub fn get(&self, name: &str) -> Option<String> {
        let table = self.table();
        let (_, value) = table.iter().find(|(key, _)| is_named(key.get_ref(), name))?;
        Some(text_of(value.get_ref())?.trim().to_owned())
    }

    /// Returns a setting that names a file, resolved as the server or the CLI resolves it.
    pub fn get_path(&self, name: &str) -> anyhow::Result<Option<String>> {
        let mut paths = PathResolver::for_file(&self.path);
        let path = self.get(name).map(|value| paths.resolve_file(&value));
        if let Some(ambiguity) = paths.ambiguity {
            bail!("{}: {name}: {ambiguity}", self.path.display());
        }
        Ok(path)
    }

    /// Returns the URLs of the setting `endpoint`.
    pub fn endpoints(&self) -> Vec<String> {
        let list = self.get("endpoint").unwrap_or_default();
        list.split_terminator(',')
            .map(|url| comparable_url(url).to_owned())
            .collect()
    }

    /// True if the setting `endpoint` has one of these URLs.
    pub fn names_any(&self, urls: &[String]) -> bool {
        let endpoints = self.endpoints();
        urls.iter()
            .any(|url| endpoints.iter().any(|known| known == comparable_url(url)))
    }

    /// Sets a value. An existing setting is edited in place, so that it stays next to its comments.
    pub fn set(&mut self, name: &str, value: &str) {
        if self.get(name).as_deref() == Some(value) {
            return;
        }

        let quoted = toml::Value::from(value).to_string();
        match self.span_of_value(name) {
            Some(span) => self.kept.replace_range(span, &quoted),
            None => self.added += &format!("{name} = {quoted}\n"),
        }
        self.is_changed = true;
    }

    pub fn set_if_missing(&mut self, name: &str, value: &str) {
        if self.get(name).is_none() {
            self.set(name, value);
        }
    }

    /// Adds `name = true` below `comment`, unless the file already sets `name`.
    pub fn enable_if_missing(&mut self, name: &str, comment: &str) {
        if self.get(name).is_none() {
            self.added += &format!("# {comment}\n{name} = true\n");
            self.is_changed = true;
        }
    }

    pub fn remove(&mut self, name: &str) {
        let mut spans = Vec::new();
        for (key, value) in self.table() {
            if is_named(key.get_ref(), name) {
                spans.push(key.span().start..value.span().end);
            }
        }
        self.is_changed |= !spans.is_empty();
        self.kept = without_spans(&self.kept, spans);
    }

    /// Writes the changes. An existing file keeps its owner and its mode, because it can contain a password.
    pub fn save(self, if_new: Ownership) -> anyhow::Result<()> {
        if !self.is_changed {
            files::report("kept", &self.path);
            return Ok(());
        }
        let text = if self.added.is_empty() {
            self.kept
        } else {
            with_lines(&self.kept, &self.added)
        };
        files::update(&self.path, &text, if_new)
    }

    fn span_of_value(&self, name: &str) -> Option<Range<usize>> {
        let table = self.table();
        let (_, value) = table.iter().find(|(key, _)| is_named(key.get_ref(), name))?;
        Some(value.span())
    }

    fn table(&self) -> DeTable<'_> {
        let (table, _) = DeTable::parse_recoverable(&self.kept);
        table.into_inner()
    }
}

fn is_named(key: &str, name: &str) -> bool {
    key.replace('_', "-") == name
}
