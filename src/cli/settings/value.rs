//! Checks single values, so that all problems can be reported at once, with their sources and without secrets.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser as _, ValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};
use ticketlock_input::without_secrets;

/// The variable with the name of the file.
pub const FILE_VARIABLE: &str = "TICKETLOCK_CONFIG";

/// Returns true for options that the environment and the file can set.
pub fn is_setting(option: &Arg) -> bool {
    option.get_env().is_some_and(|name| name != FILE_VARIABLE)
}

/// Changes each option of the program and of its subcommands.
pub fn change_all(command: Command, change: fn(Arg) -> Arg) -> Command {
    command.mut_args(change).mut_subcommands(|it| it.mut_args(change))
}

/// Keeps the values of variables out of `--help`, and lets the names of files have spaces around them.
pub fn prepare(option: Arg) -> Arg {
    if option.get_env().is_none() {
        return option;
    }
    match option.hide_env_values(true) {
        file if has_type(&file, "FILE") => file.value_parser(PathBufValueParser::new().map(trim_path)),
        other => other,
    }
}

pub fn has_type(option: &Arg, name: &str) -> bool {
    option.get_value_names().unwrap_or_default().iter().any(|it| it == name)
}

pub fn trim_path(path: PathBuf) -> PathBuf {
    let text = path.to_str().filter(|_| !path.exists());
    text.map_or(&*path, |text| Path::new(text.trim())).to_owned()
}

/// Returns a valid value: the same one, or else the one without spaces and commas around it.
pub fn accept(option: &Arg, value: &OsStr) -> Result<OsString, String> {
    let Err(problem) = check_value(option, value) else {
        return Ok(value.to_owned());
    };
    let trimmed = value
        .to_str()
        .map(|text| OsString::from(text.trim().trim_end_matches(',')));
    trimmed.filter(|it| check_value(option, it).is_ok()).ok_or(problem)
}

/// Checks a value of an option without the others.
fn check_value(option: &Arg, value: &OsStr) -> Result<(), String> {
    let parser: ValueParser = option.get_value_parser().clone();
    let only = Arg::new("value").value_parser(parser).action(ArgAction::Append);
    let only = only
        .value_delimiter(option.get_value_delimiter())
        .allow_hyphen_values(true);
    let parsed = Command::new("check")
        .no_binary_name(true)
        .arg(only)
        .try_get_matches_from([value]);
    parsed
        .map(drop)
        .map_err(|error| problem_of(&error, option.get_id() == "store"))
}

/// Returns the problem without the name of the option.
fn problem_of(error: &clap::Error, is_secret: bool) -> String {
    let problem = match (std::error::Error::source(error), error.get(ContextKind::ValidValue)) {
        (Some(source), _) => source.to_string(),
        (None, Some(ContextValue::Strings(values))) if !values.is_empty() => {
            format!("expected {}", values.join(" or "))
        }
        _ if error.kind() == ErrorKind::InvalidUtf8 => "must be valid UTF-8".to_owned(),
        _ => "must not be empty".to_owned(),
    };
    match error.get(ContextKind::InvalidValue) {
        Some(ContextValue::String(value)) if !is_secret => format!("{:?}: {problem}", without_secrets(value)),
        _ => problem,
    }
}

/// Removes an option with an invalid value, so that the others can be checked. Returns the problem.
pub fn remove_invalid(arguments: &mut Vec<OsString>, error: &clap::Error) -> Option<String> {
    if !matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation) {
        return None;
    }
    let (Some(ContextValue::String(usage)), Some(ContextValue::String(value))) =
        (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return None;
    };
    if value.is_empty() {
        // The value is missing.
        return None;
    }
    let option = usage
        .split([' ', '=', '['])
        .next()
        .filter(|option| option.starts_with("--"))?;
    let position = arguments
        .iter()
        .take_while(|it| *it != "--")
        .position(|word| word == option || word.to_string_lossy().starts_with(&format!("{option}=")))?;
    if arguments.remove(position) == option && position < arguments.len() {
        arguments.remove(position);
    }
    Some(format!("{option}: {}", problem_of(error, option == "--store")))
}

/// Removes secrets from an error of the parser, which quotes the word that it does not understand.
pub fn hide_secrets(mut error: clap::Error) -> clap::Error {
    for kind in [
        ContextKind::InvalidValue,
        ContextKind::InvalidArg,
        ContextKind::InvalidSubcommand,
    ] {
        if let Some(ContextValue::String(word)) = error.get(kind)
            && let shown = without_secrets(word)
            && shown != *word
        {
            error.insert(kind, ContextValue::String(shown));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}
