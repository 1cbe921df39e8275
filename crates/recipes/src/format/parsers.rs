//! Runs the parsers of the formats. Their errors get the name of the field, and lose all values, which can be passwords.

use serde::de::DeserializeOwned;
use serde_path_to_error::{Deserializer, Segment, Track};
use ticketlock_input::{BYTES_MAX, is_name, without_values};

use crate::config_error::ConfigError;

/// Reads a configuration from JSON.
///
/// # Errors
/// If the text is invalid, with the line, the field and the problem.
#[cfg(feature = "json")]
pub fn from_json<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    parse("JSON", text, |text, track| {
        let mut json = serde_json::Deserializer::from_str(text);
        let parsed = T::deserialize(Deserializer::new(&mut json, track)).and_then(|value| json.end().map(|()| value));
        parsed.map_err(|error| (error.line() as u64, error.to_string()))
    })
}

/// Reads a configuration from YAML.
///
/// # Errors
/// If the text is invalid, with the line, the field and the problem.
#[cfg(feature = "yaml")]
pub fn from_yaml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    parse("YAML", text, |text, track| {
        let parsed =
            serde_saphyr::with_deserializer_from_str(text, |yaml| T::deserialize(Deserializer::new(yaml, track)));
        parsed.map_err(|error| {
            (
                error.location().map_or(1, |it| it.line()),
                error.without_snippet().to_string(),
            )
        })
    })
}

/// Reads a configuration from TOML.
///
/// # Errors
/// If the text is invalid, with the line, the field and the problem.
#[cfg(feature = "toml")]
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    parse("TOML", text, |text, track| {
        let parsed = toml::Deserializer::parse(text).and_then(|toml| T::deserialize(Deserializer::new(toml, track)));
        parsed.map_err(|error| {
            let line = ticketlock_input::line_at(text, error.span().unwrap_or_default().start);
            (line as u64, error.message().to_owned())
        })
    })
}

/// An error of `parser` consists of a line and a message.
fn parse<T>(
    format: &'static str,
    text: &str,
    parser: impl FnOnce(&str, &mut Track) -> Result<T, (u64, String)>,
) -> Result<T, ConfigError> {
    let failed = |problem| ConfigError::Format { format, problem };
    if text.len() > BYTES_MAX {
        return Err(failed(format!("larger than the limit of {} MiB", BYTES_MAX >> 20)));
    }
    let mut track = Track::new();
    let parsed = parser(text.trim_start_matches('\u{feff}'), &mut track);
    parsed.map_err(|(line, message)| {
        let mut problem = without_values(message.rsplit_once(" at line ").map_or(&message, |it| it.0));
        let mut field = String::new();
        for segment in &track.path() {
            let Segment::Map { key } = segment else { continue };
            // In YAML, a password without quotes ends at a comma, and the rest of it becomes a field.
            if !is_name(key) || text.contains(&format!(",{key}")) {
                problem = "unknown field: check the spelling, and put texts in quotes".to_owned();
                break;
            }
            field += &format!("{}{key}", if field.is_empty() { ": " } else { "." });
            if key.eq_ignore_ascii_case("password") && !problem.starts_with("unknown field") {
                problem = "must be a text in quotes, {file: PATH} or {env: NAME}".to_owned();
                break;
            }
        }
        failed(format!("line {line}{field}: {problem}"))
    })
}
