//! Checks the environment variables: their values, and names that look misspelt.

use std::collections::BTreeMap;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::value::{FILE_VARIABLE, accept};
use crate::cli::args::connection::TOKEN_VARIABLE;

/// The defaults of these settings mean other locks or less protection, so an empty variable must not select them.
const NEVER_EMPTY: [&str; 9] = [
    "store",
    "endpoint",
    "against",
    "access",
    "tls-cert",
    "tls-key",
    "tls-client-ca",
    "ca",
    "audit-log",
];
/// Names that people guess, and the variables that they mean.
const OTHER_NAMES: [(&str, &str); 3] = [
    ("CLIENT_CA TLS_CA", "TICKETLOCK_TLS_CLIENT_CA"),
    ("SERVER URL ADDR ADDRESS HOST", "TICKETLOCK_ENDPOINT"),
    ("CA_CERT CACERT", "TICKETLOCK_CA"),
];
pub const EMPTY: &str = "must not be empty: set it, or remove it to use the default";

/// Ignores variables that are empty, invalid or replaced by one of the `given` options. Returns the variable of each applied setting.
pub fn apply(command: &mut Command, given: &ArgMatches, problems: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    *command = std::mem::take(command).mut_args(|option| {
        let Some((variable, value)) = option
            .get_env()
            .and_then(|name| Some((name.display().to_string(), std::env::var_os(name)?)))
        else {
            return option;
        };
        let (name, ignored) = (option.get_long().unwrap_or_default(), option.clone().env(None::<&str>));
        let is_empty = value.to_string_lossy().trim().is_empty();
        let is_replaced = given.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine);
        // An empty filter for the log is valid.
        if is_replaced || (is_empty && name != "log" && !NEVER_EMPTY.contains(&name)) {
            return ignored;
        }
        match accept(&option, &value) {
            _ if is_empty && NEVER_EMPTY.contains(&name) => problems.push(format!("{variable}: {EMPTY}")),
            Err(problem) => problems.push(format!("{variable}: {problem}")),
            Ok(accepted) => {
                sources.insert(name.to_owned(), variable);
                return if accepted == value {
                    option
                } else {
                    ignored.default_value(accepted)
                };
            }
        }
        ignored
    });
    sources
}

/// Lets a token in the environment replace the token file of the host.
pub fn prefer_token(command: &mut Command) {
    if std::env::var_os(TOKEN_VARIABLE).is_some_and(|token| !token.is_empty()) {
        *command = std::mem::take(command).mut_arg("token_file", |it| it.default_value(None::<&str>));
    }
}

/// Returns a warning for each unknown variable whose name is close to that of a setting.
pub fn find_misspelt(settings: &[Arg]) -> Vec<String> {
    let known = settings.iter().filter_map(|it| it.get_env()?.to_str());
    let mut known: Vec<&str> = known.chain([FILE_VARIABLE, TOKEN_VARIABLE]).collect();
    known.sort_unstable();
    known.dedup();
    let warning = |name: String| {
        let upper = name.to_uppercase().replace('-', "_");
        let is_ours = strsim::osa_distance(upper.get(..10)?, "TICKETLOCK") <= 3;
        if !is_ours || known.contains(&name.as_str()) {
            return None;
        }
        let stem = ["_FILE", "_PATH", "_DIR", "_URL", "_LEVEL"]
            .iter()
            .find_map(|it| upper.strip_suffix(it));
        let stem = OTHER_NAMES
            .iter()
            .find(|(names, _)| names.split(' ').any(|it| upper.get(11..) == Some(it)))
            .map(|it| it.1)
            .or(stem);
        let distance = |it: &str| {
            if stem == Some(it) {
                1
            } else {
                strsim::osa_distance(&upper, it)
            }
        };
        let (distance, closest) = known.iter().map(|it| (distance(it), it)).min()?;
        // Short names are close to each other by chance, such as CERT and the PORT that Kubernetes sets.
        let distance_max = if closest.len() > "TICKETLOCK_STORE".len() { 2 } else { 1 };
        (distance <= distance_max && std::env::var_os(closest).is_none())
            .then(|| format!("the variable {name:?} is ignored. Did you mean {closest}?"))
    };
    std::env::vars_os()
        .filter_map(|(name, _)| warning(name.into_string().ok()?))
        .collect()
}
