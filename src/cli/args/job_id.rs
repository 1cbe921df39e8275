//! Reads the id of a job, so that `lock --once` and `forget --once` agree on it, or makes it for `lock --every`.

use std::sync::LazyLock;
use std::time::SystemTime;

use clap::builder::{EnumValueParser, TypedValueParser};
use ticketlock::config::values::Period;

use super::local_time::{in_local_zone, now};

/// The arguments are parsed again if the key belongs to another partition, and the id must stay the same then.
static STARTED_AT: LazyLock<SystemTime> = LazyLock::new(now);

/// Reads a period, and returns the id of the one in which this program has started.
pub fn period_parser() -> impl TypedValueParser<Value = String> {
    EnumValueParser::<Period>::new().try_map(|period| in_local_zone(*STARTED_AT).map(|time| period.id_at(&time)))
}

/// Removes the white space around an id, and refuses an empty one.
pub fn parse_once(text: &str) -> Result<String, String> {
    // A variable from a file with CRLF must give the same id on all hosts.
    match text.trim() {
        "" => Err(
            "the id is empty; if it comes from a variable or a command, check that. In a crontab, write % as \\%, \
             or use --every"
                .to_owned(),
        ),
        id => Ok(id.to_owned()),
    }
}
