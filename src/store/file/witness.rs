//! The witness of a store that syncs in the background: a file in memory that names the last entry which was written.
//!
//! It survives the process, but not the machine. If the database contains its entry after a crash, nothing is lost.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::directory::private_file;
use crate::store::journal::EntryId;

const FOLDER: &str = "/dev/shm";
/// The size of the writer and the number of an entry.
const ID_BYTES: usize = 24;

pub(super) struct Witness {
    path: PathBuf,
    file: File,
}

impl Witness {
    /// Opens the witness of a database, or creates one that names no entry. A copy of the database has another one.
    pub(super) fn open(database: &Path) -> io::Result<Self> {
        let identity = std::fs::metadata(database)?;
        let user = rustix::process::geteuid().as_raw();
        let name = format!("ticketlock-{user}-{}-{}", identity.dev(), identity.ino());
        let path = Path::new(FOLDER).join(name);
        let file = private_file().truncate(false).open(&path)?;

        // All users can create files in this folder.
        let found = file.metadata()?;
        if !found.is_file() || found.uid() != user || found.nlink() != 1 {
            return Err(io::Error::other(format!(
                "{} is not a file of this server",
                path.display()
            )));
        }

        if found.len() == 0 {
            // Later writes need no space then.
            file.write_all_at(&[0; ID_BYTES], 0)?;
        }
        Ok(Self { path, file })
    }

    /// Returns true if a database with this newest entry contains all that were confirmed. Its server may have written
    /// one more.
    pub(super) fn confirms(&self, newest: EntryId) -> bool {
        let mut bytes = [0; ID_BYTES];
        if self.file.read_exact_at(&mut bytes, 0).is_err() {
            return false;
        }
        let earlier = EntryId {
            number: newest.number.saturating_sub(1),
            ..newest
        };
        bytes == encode(newest) || bytes == encode(earlier)
    }

    /// Order: call this after the entry was written, and before it is confirmed.
    pub(super) fn record(&self, id: EntryId) -> io::Result<()> {
        self.file.write_all_at(&encode(id), 0)
    }

    pub(super) fn remove(self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = ?self.path, "the witness was not removed");
        }
    }
}

fn encode(id: EntryId) -> [u8; ID_BYTES] {
    let mut bytes = [0; ID_BYTES];
    let (writer, number) = bytes.split_at_mut(id.writer.len());
    writer.copy_from_slice(&id.writer);
    number.copy_from_slice(&id.number.to_le_bytes());
    bytes
}
