//! Detects when the container image's `TICKETLOCK_STORE`, which points to its volume, would silently override the store
//! in the configuration file.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use ticketlock::internals::config::values::{StoreUrl, parse_store};
use ticketlock::internals::store::file;

pub const IMAGE_STORE: &str = "file:/data";

pub fn has_image_store() -> bool {
    std::env::var_os("TICKETLOCK_STORE").is_some_and(|store| store == IMAGE_STORE)
}

/// True for a store that several servers can share.
pub fn is_database(store: &StoreUrl) -> bool {
    matches!(store, StoreUrl::Postgres(_) | StoreUrl::Etcd(_))
}

/// True for a folder in which a server has stored locks.
pub fn is_used_folder(store: &StoreUrl) -> bool {
    matches!(store, StoreUrl::File(dir) if file::exists(dir))
}

pub fn is_image_store(store: &StoreUrl) -> bool {
    parse_store(IMAGE_STORE).as_ref() == Ok(store)
}

/// True if the image's own directory contains a store, whose locks a server may have granted.
pub fn has_used_volume() -> bool {
    parse_store(IMAGE_STORE).is_ok_and(|store| is_used_folder(&store))
}

/// Returns the store of the configuration file, if the image's variable would take precedence over it.
pub fn find_configured(command: &Command, given: &ArgMatches) -> Option<StoreUrl> {
    let option = command
        .get_arguments()
        .find(|option| option.get_long() == Some("store"))?;
    if !has_image_store() || given.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine) {
        return None;
    }
    parse_store(option.get_default_values().first()?.to_str()?).ok()
}

/// Returns the error for a configured database that the image's variable would override. Neither store is a safe
/// choice: other servers may use the database, and the volume may contain held locks.
pub fn describe_database_conflict(source: &str) -> String {
    format!(
        "{source} specifies a database, but the image's TICKETLOCK_STORE={IMAGE_STORE} would override it, so \
         two servers could grant the same lock. To use the database, set --store or TICKETLOCK_STORE to its URL; \
         docs/operate/backups.md shows how to move existing locks there. To keep a single server on its volume, \
         add --store {IMAGE_STORE}, or remove the database setting"
    )
}

pub fn describe_directory_conflict(source: &str) -> String {
    format!(
        "{source} specifies a directory, but the image's TICKETLOCK_STORE={IMAGE_STORE} would override it with a new \
         store, which is lost with the container unless a volume is mounted there. To use the directory, set --store or \
         TICKETLOCK_STORE to the same value. To use the image's volume, remove the setting"
    )
}

pub fn describe_unused(source: &str) -> String {
    format!(
        "{source} specifies a directory, but the image's TICKETLOCK_STORE={IMAGE_STORE} overrides it. To use that \
         directory, pass it to --store; docs/operate/backups.md shows how to move existing locks there"
    )
}
