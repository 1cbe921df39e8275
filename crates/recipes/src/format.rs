//! Reads configurations from JSON, YAML and TOML. Each format is a cargo feature with the same name.

#[cfg(any(feature = "json", feature = "yaml", feature = "toml"))]
mod parsers;

#[cfg(any(feature = "json", feature = "yaml", feature = "toml"))]
pub use parsers::*;

/// Reads and writes durations such as `10s`. A number is in nanoseconds, as in configurations of Go programs.
pub(crate) mod duration {
    use std::fmt;
    use std::time::Duration;

    use serde::{Deserializer, Serializer, de};
    use ticketlock_input::{MONTHS, has_months, without_secrets};

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*duration))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_any(Visitor)
    }

    struct Visitor;

    impl de::Visitor<'_> for Visitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration such as \"10s\"")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
            if !has_months(text) {
                let parsed = humantime::parse_duration(&text.to_lowercase());
                return parsed
                    .map_err(|_| E::custom(format!("{:?} is not a duration such as \"10s\"", without_secrets(text))));
            }
            let duration = humantime::parse_duration(text).map_err(|_| E::custom(MONTHS))?;
            tracing::warn!("the duration {text:?} in the configuration: {MONTHS}");
            Ok(duration)
        }

        fn visit_u64<E: de::Error>(self, nanoseconds: u64) -> Result<Duration, E> {
            // A small number is probably a mistake: the user forgot the unit.
            if nanoseconds < 1_000_000 {
                let problem = format!("{nanoseconds} has no unit: write a duration such as \"{nanoseconds}s\"");
                return Err(E::custom(problem));
            }
            Ok(Duration::from_nanos(nanoseconds))
        }

        fn visit_i64<E: de::Error>(self, nanoseconds: i64) -> Result<Duration, E> {
            let nanoseconds = u64::try_from(nanoseconds);
            nanoseconds
                .map_err(|_| E::custom("a duration cannot be negative"))
                .and_then(|it| self.visit_u64(it))
        }
    }
}

/// Reads and writes the name of a backend.
pub(crate) mod name {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use crate::stores::BackendType;

    pub(crate) fn serialize<S: Serializer>(name: &BackendType, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(name)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BackendType, D::Error> {
        Ok(BackendType::from(String::deserialize(deserializer)?.as_str()))
    }
}
