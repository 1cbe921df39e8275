//! The errors of opening a file store.

use std::io;
use std::path::Path;

use crate::store::journal::DriverError;

/// The error if a directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error("{dir} is in use by process {pid}; stop that process, or use a different store directory")]
    InUse { dir: String, pid: String },
    /// The store was created with another number of shards.
    #[error(
        "{dir} was created with {recorded} shards, not {requested}; the shard count cannot be changed, so start the \
         server with --shards {recorded}"
    )]
    Shards { dir: String, recorded: u32, requested: u32 },
    /// Confirmed changes are missing or cannot be read.
    #[error(
        "the store in {dir} is corrupt: {problem}. Restore a backup with `ticketlock restore BACKUP NEW-DIR`. \
         Without a backup, move {dir} aside and start with an empty store: all locks will be lost, but new fencing \
         tokens will still be higher than the old ones"
    )]
    Damaged { dir: String, problem: String },
    /// A newer version of ticketlock has written the store.
    #[error("{dir}: {problem}. Use the version of ticketlock that wrote this store")]
    Newer { dir: String, problem: String },
    /// The operating system has returned an error.
    #[error("cannot use store directory {dir}: {error}")]
    Io { dir: String, error: io::Error },
}

pub(super) fn open_error(dir: &Path, error: DriverError) -> OpenError {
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

pub(super) fn io_error(dir: &Path, error: io::Error) -> OpenError {
    OpenError::Io {
        dir: dir.display().to_string(),
        error,
    }
}
