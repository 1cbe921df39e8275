//! The witness for background fsync: a file on a RAM-backed file system that names the last entry written.
//!
//! It survives a process crash, but not a power loss or reboot. If the database contains the witnessed entry after a
//! crash, nothing was lost.
//!
//! Invariant: a witness is trusted only if it is on a RAM-backed file system and was written during the current boot.
//! Any other witness may have reverted to an earlier state together with the database.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::directory::private_file;
use crate::store::journal::EntryId;

const FOLDER: &str = "/dev/shm";
/// Contains a random UUID that the kernel generates at each boot.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
/// The types that `statfs` reports for tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [i128; 2] = [0x0102_1994, 0x8584_58f6];
/// The size of an encoded `EntryId`: the writer ID and the entry number.
const ID_BYTES: usize = 24;
const BOOT_ID_BYTES: usize = 36;
/// The size of a witness file. A shorter one lacks the boot ID, so it is never trusted.
const WITNESS_BYTES: usize = ID_BYTES + BOOT_ID_BYTES;

pub(super) struct Witness {
    path: PathBuf,
    file: File,
    boot_id: [u8; BOOT_ID_BYTES],
}

impl Witness {
    /// Opens the witness of a database, or creates one that names no entry. The file name contains the database's
    /// device and inode, so a copy of the database gets its own witness.
    pub(super) fn open(database: &Path) -> io::Result<Self> {
        let file_system = i128::from(rustix::fs::statfs(FOLDER)?.f_type);
        if !MEMORY_FILE_SYSTEMS.contains(&file_system) {
            return Err(io::Error::other(format!(
                "{FOLDER} is not an in-memory file system; mount a tmpfs there"
            )));
        }
        let boot_id =
            read_boot_id().map_err(|error| io::Error::other(format!("failed to read {BOOT_ID_FILE}: {error}")))?;

        let identity = std::fs::metadata(database)?;
        let user = rustix::process::geteuid().as_raw();
        let name = format!("ticketlock-{user}-{}-{}", identity.dev(), identity.ino());
        let path = Path::new(FOLDER).join(name);
        let file = private_file().truncate(false).open(&path)?;

        // Any user can create files in `/dev/shm`, so check that this file is ours.
        let found = file.metadata()?;
        if !found.is_file() || found.uid() != user || found.nlink() != 1 {
            return Err(io::Error::other(format!(
                "{} must be a regular file that is owned by the server's user and has no other hard links",
                path.display()
            )));
        }

        if found.len() == 0 {
            // Allocate the space now, so that later writes do not need any.
            file.write_all_at(&[0; WITNESS_BYTES], 0)?;
        }
        Ok(Self { path, file, boot_id })
    }

    /// Returns true if the witness proves that a database ending at `newest` contains every acknowledged entry. The
    /// witness may be one entry behind, because the server writes to the database first.
    pub(super) fn proves_complete(&self, newest: EntryId) -> bool {
        let mut bytes = [0; WITNESS_BYTES];
        if self.file.read_exact_at(&mut bytes, 0).is_err() {
            return false;
        }
        let earlier = EntryId {
            number: newest.number.saturating_sub(1),
            ..newest
        };
        bytes == self.encode(newest) || bytes == self.encode(earlier)
    }

    /// Order: call this after writing the entry and before acknowledging it.
    pub(super) fn record(&self, id: EntryId) -> io::Result<()> {
        self.file.write_all_at(&self.encode(id), 0)
    }

    pub(super) fn remove(self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = ?self.path, "failed to remove the crash detection file");
        }
    }

    fn encode(&self, id: EntryId) -> [u8; WITNESS_BYTES] {
        let mut bytes = [0; WITNESS_BYTES];
        let (entry, boot_id) = bytes.split_at_mut(ID_BYTES);
        let (writer, number) = entry.split_at_mut(id.writer.len());
        writer.copy_from_slice(&id.writer);
        number.copy_from_slice(&id.number.to_le_bytes());
        boot_id.copy_from_slice(&self.boot_id);
        bytes
    }
}

fn read_boot_id() -> io::Result<[u8; BOOT_ID_BYTES]> {
    let mut boot_id = [0; BOOT_ID_BYTES];
    File::open(BOOT_ID_FILE)?.read_exact(&mut boot_id)?;
    Ok(boot_id)
}
