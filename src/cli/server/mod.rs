//! The subcommands that run and check a server and its store.

pub mod backups;
pub mod create_store;
pub mod partitions;
pub mod serve;
pub mod socket;
mod store_owner;
pub mod verify;

use ticketlock::internals::telemetry::logging::{self, Log, LogFormat};

/// Logs the store's warnings to stderr until the returned value is dropped. For subcommands that use a store without a
/// server.
fn show_store_warnings() -> anyhow::Result<Log> {
    let filter = "warn".parse().map_err(anyhow::Error::msg)?;
    Ok(logging::init(filter, LogFormat::Text)?)
}
