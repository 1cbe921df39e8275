//! The file store: a journal in an SQLite database. Every committed change survives a process crash and, by default, a
//! power loss. The `background` module supports `--sync background`, which acknowledges some changes before their
//! fsync.

mod background;
mod conversion;
mod database;
mod directory;
mod error;
mod location;
mod log_sync;
mod private_copy;
mod witness;

use std::io;
use std::path::Path;
use std::time::Duration;

use ticketlock_core::sharding::ShardCount;

use super::journal::{JournalContent, JournalOptions, JournalStore, StoreIdentity, first_entry};
use crate::system::clock::{Clock, unix_seconds};
use crate::system::random::IdSource;
use conversion::check_version;
use database::{DATABASE, FileDriver};
use directory::Directory;
use error::{io_error, open_error};

pub use conversion::Conversion;
pub use error::OpenError;
pub use location::{exists, is_missing, resolve};

/// Rejects a version 0.1 store, and warns about a path that looks mistyped. Writes nothing.
pub fn check(dir: &Path) -> Result<(), OpenError> {
    if let Some(mistake) = location::find_mistake(dir) {
        tracing::warn!(
            "using the store in {dir:?}, but its path looks like a mistake: {mistake}. To fix it, stop the server, move the \
             store to the intended directory and correct the path"
        );
    }
    check_version(dir)
}

/// Opens the store in `dir`, creating it if necessary.
///
/// If `unsynced_lease_max` is set, leases of up to that length are granted without waiting for fsync.
pub async fn open(
    dir: &Path,
    shards: ShardCount,
    unsynced_lease_max: Option<Duration>,
    clock: Clock,
    ids: &IdSource,
) -> Result<JournalStore, OpenError> {
    check(dir)?;
    let driver = FileDriver::open(Directory::lock(dir)?, || {
        first_entry(StoreIdentity::new(shards, ids), &[])
    });
    let driver = driver.and_then(|driver| driver.for_server(unsynced_lease_max));
    let driver = driver.map_err(|error| open_error(dir, error))?;

    let durability = match unsynced_lease_max {
        None => "synced to the disk before it is confirmed",
        Some(_) => "written before it is confirmed; short leases are synced in the background",
    };
    let options = JournalOptions {
        name: "file",
        durability,
        address: String::new(),
        unix_seconds,
        has_thread: true,
    };
    let store = JournalStore::start(None, driver, options, clock, ids.clone()).await;
    let store = store.map_err(|error| open_error(dir, error))?;

    let recorded = store.identity().shards;
    if recorded != shards {
        return Err(OpenError::Shards {
            dir: dir.display().to_string(),
            recorded: recorded.get(),
            requested: shards.get(),
        });
    }
    Ok(store)
}

/// Creates a store that starts with `first_entry`. Fails if the directory already contains a store.
pub fn create(dir: &Path, first_entry: &[u8]) -> Result<(), OpenError> {
    check_version(dir)?;
    let directory = Directory::lock(dir)?;
    if dir.join(DATABASE).try_exists().map_err(|error| io_error(dir, error))? {
        let error = io::Error::new(
            io::ErrorKind::AlreadyExists,
            "it already contains a store; nothing was changed. Move that store aside, or specify a different \
             directory",
        );
        return Err(io_error(dir, error));
    }
    directory.set_progress(0).map_err(|error| io_error(dir, error))?;
    FileDriver::open(directory, || first_entry.to_vec()).map_err(|error| open_error(dir, error))?;
    Ok(())
}

/// Reads the contents of the store in `dir`. Fails if a server is using the directory.
pub async fn inspect(dir: &Path) -> Result<JournalContent, OpenError> {
    check_version(dir)?;
    if !dir.join(DATABASE).try_exists().map_err(|error| io_error(dir, error))? {
        let error = io::Error::new(io::ErrorKind::NotFound, "it does not contain a store");
        return Err(io_error(dir, error));
    }

    let copy = private_copy::copy_for_root(dir)?;
    let directory = Directory::lock(copy.as_ref().map_or(dir, |copy| copy.path()))?;
    let driver = FileDriver::open(directory, Vec::new).map_err(|error| open_error(dir, error))?;
    JournalContent::read(&driver)
        .await
        .map_err(|error| open_error(dir, error))
}
