//! Parses job IDs, so that `lock --once` and `forget --once` agree on them, and derives the ID for `lock --every`.

use std::sync::LazyLock;
use std::time::SystemTime;

use clap::ValueEnum;
use clap_complete::engine::CompletionCandidate;
use ticketlock::internals::config::values::{Period, Schedule};

use super::local_time::{in_local_zone, now};

/// The time from which `--every` derives its job ID. It is read once, because the arguments are parsed again after a
/// redirect to another partition, and the ID must not change.
static STARTED_AT: LazyLock<SystemTime> = LazyLock::new(now);

/// Parses the value of `--every`, and returns the job ID of the period in which the CLI started.
pub fn parse_every(text: &str) -> Result<String, String> {
    let schedule: Schedule = text.parse()?;
    let time = in_local_zone(*STARTED_AT)?;
    schedule
        .id_at(&time)
        .map_err(|error| format!("{error}; check this host's clock"))
}

pub fn complete_periods() -> Vec<CompletionCandidate> {
    let periods = Period::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    periods
        .map(|period| CompletionCandidate::new(period.get_name()))
        .collect()
}

/// Removes the white space around an id, and refuses an empty one.
pub fn parse_once(text: &str) -> Result<String, String> {
    // Trim, so that an ID read from a file with CRLF line endings is the same on all hosts.
    match text.trim() {
        "" => Err(
            "the job ID is empty; check the variable or command that produces it. In a crontab, escape % as \\%, \
             or use --every"
                .to_owned(),
        ),
        id => Ok(id.to_owned()),
    }
}
