//! The file store: a journal in an SQLite database. Every confirmed change survives a crash of the process and a power loss.

mod conversion;
mod database;
mod directory;
mod location;

use std::io;
use std::path::Path;

use ticketlock_core::sharding::ShardCount;

use super::journal::{DriverError, JournalContent, JournalOptions, JournalStore, StoreIdentity, first_entry};
use crate::system::clock::{Clock, unix_seconds};
use crate::system::random::IdSource;
use conversion::check_version;
use database::{DATABASE, FileDriver};
use directory::Directory;

pub use conversion::Conversion;
pub use location::{exists, resolve};

/// The error if a directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error("{dir} is in use by process {pid}. Stop that process, or use another directory with --store file:DIR")]
    InUse { dir: String, pid: String },
    /// The store was created with another number of shards.
    #[error(
        "{dir} was created with {recorded} shards, not {requested}: the number cannot be changed, so start with --shards {recorded}"
    )]
    Shards { dir: String, recorded: u32, requested: u32 },
    /// Confirmed changes are missing or cannot be read.
    #[error(
        "the store in {dir} is damaged: {problem}. Restore a backup with `ticketlock restore BACKUP NEW-DIR`. Without a backup, move \
         {dir} away and start with an empty store: all locks are lost, but new fencing tokens are still higher than the old ones"
    )]
    Damaged { dir: String, problem: String },
    /// A newer version of ticketlock has written the store.
    #[error("{dir}: {problem}. Use the version of ticketlock that has written it")]
    Newer { dir: String, problem: String },
    /// The operating system has returned an error.
    #[error("the directory {dir} cannot be used: {error}")]
    Io { dir: String, error: io::Error },
}

/// Refuses a store of version 0.1, and warns about a path that looks mistyped. Writes nothing.
pub fn check(dir: &Path) -> Result<(), OpenError> {
    if let Some(mistake) = location::find_mistake(dir) {
        tracing::warn!(
            "the store in {dir:?} is used, but this looks like a mistake. Move it before you correct that: {mistake}"
        );
    }
    check_version(dir)
}

/// Opens the store in a directory, or creates it there.
pub async fn open(dir: &Path, shards: ShardCount, clock: Clock, ids: &IdSource) -> Result<JournalStore, OpenError> {
    check(dir)?;
    let driver = FileDriver::open(Directory::lock(dir)?, || {
        first_entry(StoreIdentity::new(shards, ids), &[])
    });
    let driver = driver.map_err(|error| open_error(dir, error))?;
    let options = JournalOptions {
        name: "file",
        durability: "synced to the disk before it is confirmed",
        address: String::new(),
        unix_seconds,
        has_thread: true,
    };
    let store = JournalStore::start(driver, options, clock, ids.clone()).await;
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

/// Creates a store with this first entry, in a directory without a store.
pub fn create(dir: &Path, first_entry: &[u8]) -> Result<(), OpenError> {
    check_version(dir)?;
    let directory = Directory::lock(dir)?;
    if dir.join(DATABASE).try_exists().map_err(|error| io_error(dir, error))? {
        let error = io::Error::new(
            io::ErrorKind::AlreadyExists,
            "it already contains a store; nothing was changed",
        );
        return Err(io_error(dir, error));
    }
    directory.set_progress(0).map_err(|error| io_error(dir, error))?;
    FileDriver::open(directory, || first_entry.to_vec()).map_err(|error| open_error(dir, error))?;
    Ok(())
}

/// Reads the store in a directory that no server uses.
pub async fn inspect(dir: &Path) -> Result<JournalContent, OpenError> {
    check_version(dir)?;
    if !dir.join(DATABASE).try_exists().map_err(|error| io_error(dir, error))? {
        let error = io::Error::new(io::ErrorKind::NotFound, "it does not contain a store");
        return Err(io_error(dir, error));
    }
    let driver = FileDriver::open(Directory::lock(dir)?, Vec::new).map_err(|error| open_error(dir, error))?;
    JournalContent::read(&driver)
        .await
        .map_err(|error| open_error(dir, error))
}

fn open_error(dir: &Path, error: DriverError) -> OpenError {
    match error {
        DriverError::Damaged(problem) => OpenError::Damaged {
            dir: dir.display().to_string(),
            problem,
        },
        DriverError::Newer(problem) => OpenError::Newer {
            dir: dir.display().to_string(),
            problem,
        },
        DriverError::Full => io_error(dir, io::ErrorKind::StorageFull.into()),
        error => io_error(dir, io::Error::other(error.to_string())),
    }
}

fn io_error(dir: &Path, error: io::Error) -> OpenError {
    OpenError::Io {
        dir: dir.display().to_string(),
        error,
    }
}
