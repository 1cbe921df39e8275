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

/// Returns the store of the configuration file, if the image's variable would replace it with another one.
pub fn find_overridden(command: &Command, given: &ArgMatches) -> Option<StoreUrl> {
    let option = command
        .get_arguments()
        .find(|option| option.get_long() == Some("store"))?;
    if !has_image_store() || given.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine) {
        return None;
    }
    let configured = parse_store(option.get_default_values().first()?.to_str()?).ok()?;
    (parse_store(IMAGE_STORE).as_ref() != Ok(&configured)).then_some(configured)
}

/// Returns the error for a configured database that the image's variable would override. Neither store is a safe
/// choice: other servers may use the database, and the volume may contain held locks.
pub fn describe_conflict(source: &str) -> String {
    format!(
        "{source} specifies a database, but the image's TICKETLOCK_STORE={IMAGE_STORE} would override it, so \
         two servers could grant the same lock. To use the database, set --store or TICKETLOCK_STORE to its URL; \
         docs/operate/backups.md shows how to move existing locks there. To keep a single server on its volume, \
         add --store {IMAGE_STORE}, or remove the database setting"
    )
}

pub fn describe_unused(source: &str) -> String {
    format!(
        "{source} specifies a directory that contains a store, but the image's TICKETLOCK_STORE={IMAGE_STORE} \
         overrides it. To use that directory, pass it to --store"
    )
}
