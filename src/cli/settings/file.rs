//! Reads the configuration file. Its values become defaults of the command line parser, so that they are checked and
//! used in the same way.

use std::collections::BTreeMap;
use std::path::Path;

use clap::{Arg, Command};
use ticketlock::internals::config::toml_text;
use ticketlock_input::{find_paste_mistake, is_name, line_at, shown_path, without_values};
use toml::de::{DeTable, DeValue};

use super::relative_paths::PathResolver;
use super::value::{accept, has_type, is_setting};

/// Bound: the problems that are reported for one file.
const PROBLEMS_MAX: usize = 20;

/// Applies the file to a subcommand. `known` are the settings of all subcommands. Returns the file and line of each
/// applied setting. Adds the problem of each ambiguous relative path to `ambiguities`, under its file and line.
pub fn apply(
    command: &mut Command,
    known: &[Arg],
    path: &Path,
    problems: &mut Vec<String>,
    ambiguities: &mut BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let name = shown_path(path);
    let mut sources = BTreeMap::new();
    let text = toml_text::read(path).unwrap_or_else(|error| {
        problems.push(format!("{name}: {error}"));
        String::new()
    });

    let place = |start: usize| format!("{name}, line {}", line_at(&text, start));
    let table = match DeTable::parse(&text) {
        Ok(table) => table,
        Err(error) => {
            let span = error.span().unwrap_or_default();
            problems.push(match find_paste_mistake(&text, span.clone()) {
                Some(mistake) => format!("{name}, line {}: {}", mistake.line, mistake.problem),
                None => {
                    let problem = without_values(error.message());
                    format!("{}: {problem}{}", place(span.start), quoting_hint(&text, span.end))
                }
            });
            // Report nothing about the content, because a file that is not TOML may be a private key or a password.
            return sources;
        }
    };

    let mut entries: Vec<_> = table.into_inner().into_iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    for (key, value) in entries {
        let option = key.get_ref().replace('_', "-");
        let setting = known.iter().find(|setting| setting.get_long() == Some(&option));
        if problems.len() >= PROBLEMS_MAX {
            break;
        }

        let shown_option = if is_name(&option) { &option } else { "***" };
        let source = format!("{}: {shown_option}", place(key.span().start));
        let mut paths = PathResolver::for_file(path);
        let result = match text_of(value.get_ref()) {
            _ if setting.is_none() => Err(
                "unknown setting; the file accepts only options for which --help lists an environment variable, and \
                settings must not be inside a [section]"
                    .to_owned(),
            ),
            _ if setting.is_some_and(|setting| lists_no_keys(setting, value.get_ref())) => continue,
            Some(value) => set_default(command, &option, &value, &mut paths),
            None => Err("must be a string, number, boolean, or an array of these".to_owned()),
        };
        match result {
            Ok(()) => {
                if let Some(ambiguity) = paths.ambiguity {
                    ambiguities.insert(source.clone(), ambiguity);
                }
                sources.insert(option, source);
            }
            Err(problem) => problems.push(format!("{source}: {problem}")),
        }
    }
    sources
}

/// Returns advice if a syntax error ends at `offset` in an unquoted value. The parser takes `log = info` for a number.
fn quoting_hint(text: &str, offset: usize) -> &'static str {
    match text.get(..offset).and_then(|before| before.rsplit_once('=')) {
        Some((_, value)) if !value.contains(['"', '\'', '\r', '\n']) => "; enclose strings in quotes",
        _ => "",
    }
}

/// Returns true for a regular file with nothing but whitespace, as a failed template or a full disk leaves it.
/// `/dev/null` does not count, and a pipe is not read, because it can be read only once.
pub fn is_empty(path: &Path) -> bool {
    path.is_file() && toml_text::read(path).is_ok_and(|text| text.trim().is_empty())
}

/// Returns true for an empty list of keys or prefixes, which counts as not set. A list of addresses must not be empty.
fn lists_no_keys(setting: &Arg, value: &DeValue<'_>) -> bool {
    let takes_keys = ["KEY", "KEY=DURATION", "PREFIX"]
        .iter()
        .any(|name| has_type(setting, name));
    takes_keys && matches!(value, DeValue::Array(items) if items.is_empty())
}

/// Returns a value as it would be written on the command line.
pub fn text_of(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Float(number) => Some(number.to_string()),
        DeValue::Boolean(value) => Some(value.to_string()),
        DeValue::Array(values) => {
            let values: Option<Vec<_>> = values.iter().map(|value| text_of(value.get_ref())).collect();
            Some(values?.join(","))
        }
        DeValue::Datetime(_) | DeValue::Table(_) => None,
    }
}

/// Makes a value the default of a setting, or returns why it is invalid. Settings that this subcommand does not have
/// are ignored.
fn set_default(command: &mut Command, name: &str, value: &str, paths: &mut PathResolver) -> Result<(), String> {
    let option = command
        .get_arguments()
        .find(|option| option.get_long() == Some(name) && is_setting(option));
    if let Some(option) = option.cloned() {
        // Order: validate the value as it was written, because a directory in front would hide a mistake such as `~/`.
        let value = accept(&option, value.as_ref())?;
        let value = accept(
            &option,
            paths.resolve_setting(&option, &value.to_string_lossy()).as_ref(),
        )?;
        *command =
            std::mem::take(command).mut_arg(option.get_id(), |option| option.required(false).default_value(value));
    }
    Ok(())
}
