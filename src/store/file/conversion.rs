//! Detects a store directory from version 0.1, and replaces its database with a journal. Reading the old database is
//! left to `ticketlock-migrate`.
//!
//! Invariant: no matter where a conversion is interrupted, the server either rejects the directory or finds all of its
//! locks.

use std::io;
use std::path::{Path, PathBuf};

use super::database::{DATABASE, FileDriver};
use super::directory::{Directory, private_file};
use super::error::{OpenError, io_error, open_error};
use crate::store::journal::{DriverError, EntryHeader};

/// The file name of the version 0.1 database. A conversion leaves an empty file with this name, so that version 0.1
/// fails to start instead of creating a new store.
pub(super) const OLD_DATABASE: &str = "locks.redb";
/// The name to which a conversion renames the old database.
const CONVERTED_DATABASE: &str = "locks.redb.converted";

/// Rejects a directory that contains a version 0.1 store but no journal. Writes nothing.
pub(super) fn check_version(dir: &Path) -> Result<(), OpenError> {
    let old = dir.join(OLD_DATABASE);
    if !has_content(&old) {
        if old.exists() && !dir.join(DATABASE).exists() {
            let problem = format!("{OLD_DATABASE} is empty, and {DATABASE} is missing");
            return Err(open_error(dir, DriverError::Damaged(problem)));
        }
        return Ok(());
    }

    if dir.join(DATABASE).exists() {
        tracing::warn!(
            "ignoring the version 0.1 store {} because the directory also contains a newer store; unless the old store \
             was converted, its locks are no longer held. Move the file elsewhere to silence this warning",
            old.display()
        );
        return Ok(());
    }

    let problem = format!(
        "it contains a version 0.1 store; convert it with `ticketlock-migrate {}` (see docs/operate/older-data.md)",
        dir.display()
    );
    Err(io_error(dir, io::Error::other(problem)))
}

fn has_content(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() > 0)
}

/// A conversion of a version 0.1 directory. It holds the directory's lock, so no server can use the directory until
/// this value is dropped.
pub struct Conversion {
    directory: Directory,
    old_database: PathBuf,
}

impl Conversion {
    /// Locks the directory, which may already be partly or fully converted.
    pub fn begin(dir: &Path) -> Result<Self, OpenError> {
        let original = dir.join(OLD_DATABASE);
        let converted = dir.join(CONVERTED_DATABASE);
        let has_journal = dir.join(DATABASE).exists();
        let old_database = if has_content(&original) {
            original
        } else if has_journal && has_content(&converted) {
            converted
        } else {
            return Err(io_error(
                dir,
                io::Error::other("it does not contain a version 0.1 store"),
            ));
        };
        Ok(Self {
            old_database,
            directory: Directory::lock(dir)?,
        })
    }

    #[must_use]
    pub fn old_database(&self) -> &Path {
        &self.old_database
    }

    /// Creates the journal with `first_entry` unless an earlier attempt has done so, and renames the old database.
    pub fn finish(self, first_entry: &[u8]) -> Result<(), OpenError> {
        let dir = self.directory.path().to_owned();
        let failed = |error| open_error(&dir, error);
        let (header, _) = EntryHeader::decode(first_entry).map_err(|error| failed(error.into()))?;
        let driver = FileDriver::open(self.directory, || first_entry.to_vec()).map_err(failed)?;
        if driver.newest_entry().map_err(failed)?.store != header.store {
            let problem = format!(
                "it already contains a different store from a later version, and the server uses that store. To export \
                 the old locks as a backup, run `ticketlock-migrate {} NEW-BACKUP`",
                self.old_database.display()
            );
            return Err(io_error(&dir, io::Error::other(problem)));
        }

        // Remove the file in which version 0.1 reserved disk space.
        let _ = std::fs::remove_file(dir.join("ballast"));
        let io_failed = |error| io_error(&dir, error);
        std::fs::rename(&self.old_database, dir.join(CONVERTED_DATABASE)).map_err(io_failed)?;
        // Leave an empty file in place of the old database, so that version 0.1 fails to start.
        private_file().open(dir.join(OLD_DATABASE)).map_err(io_failed)?;
        let directory = std::fs::File::open(&dir).map_err(io_failed)?;
        directory.sync_all().map_err(io_failed)
    }
}
