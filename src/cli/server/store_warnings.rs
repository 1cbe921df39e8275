//! The log of the subcommands that use a store without a server.

use ticketlock::telemetry::logging::{self, Log, LogFormat};

/// Shows the warnings of a store on standard error, until the result is dropped.
pub(super) fn show_warnings() -> anyhow::Result<Log> {
    Ok(logging::init(
        "warn".parse().map_err(anyhow::Error::msg)?,
        LogFormat::Text,
    )?)
}
