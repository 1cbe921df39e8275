//! The directory of a file store, which only one process can use at a time.
//!
//! Besides the database, it contains three files:
//!
//! - `lock` holds the PID of the process that uses the directory.
//! - `progress` holds the number of the last fsynced entry, and the servers' total active time.
//! - `reserve` sets aside space for use after the disk fills up.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FallocateFlags, FlockOperation, OFlags};

use super::error::{OpenError, io_error};

/// The size of the `reserve` file, enough for a few hundred entries.
const RESERVE_BYTES: u64 = 8 * 1024 * 1024;
/// The chunk size in which reserved space is transferred to another file.
const CHUNK_BYTES: u64 = 256 * 1024;
/// The size of one number in the `progress` file, including its checksum.
const NUMBER_BYTES: usize = 12;

/// A store directory, locked with `flock` until this value is dropped or the process exits.
pub(super) struct Directory {
    path: PathBuf,
    lock: File,
    progress: File,
}

impl Drop for Directory {
    /// Unlocks explicitly. Closing the file is not enough, because a child process that another thread is spawning
    /// briefly holds a copy of the file descriptor.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.lock, FlockOperation::Unlock);
    }
}

impl Directory {
    /// Creates the directory if necessary, and locks it for this process.
    pub(super) fn lock(path: &Path) -> Result<Self, OpenError> {
        let failed = |error: io::Error| io_error(path, error);
        create_directory(path).map_err(failed)?;
        check_owner(path).map_err(failed)?;

        let open = |file: &str| private_file().truncate(false).open(path.join(file)).map_err(failed);
        let lock = open("lock")?;
        take_lock(&lock, path)?;

        // Pad the PID to a fixed length, because the file may be unable to grow on a full disk.
        let pid = format!("{:<10}\n", std::process::id());
        lock.write_all_at(pid.as_bytes(), 0).map_err(failed)?;
        Ok(Self {
            path: path.to_owned(),
            lock,
            progress: open("progress")?,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of the last fsynced entry according to the `progress` file, or 0 if the file's contents are
    /// invalid.
    ///
    /// The file itself is never fsynced. After a power loss, the number may be too low, but never too high.
    pub(super) fn progress(&self) -> io::Result<u64> {
        self.read_number(0)
    }

    pub(super) fn set_progress(&self, number: u64) -> io::Result<()> {
        self.progress.write_all_at(&encode_number(number), 0)
    }

    /// Returns the total time during which servers were active, which is also stored in the `progress` file.
    pub(super) fn active_time(&self) -> io::Result<Duration> {
        self.read_number(NUMBER_BYTES).map(Duration::from_millis)
    }

    pub(super) fn set_active_time(&self, active_time: Duration) -> io::Result<()> {
        let milliseconds = u64::try_from(active_time.as_millis()).unwrap_or(u64::MAX);
        self.progress
            .write_all_at(&encode_number(milliseconds), NUMBER_BYTES as u64)
    }

    /// Reads the number at `offset` in the `progress` file. Returns 0 if it is missing or its checksum is wrong.
    fn read_number(&self, offset: usize) -> io::Result<u64> {
        let mut bytes = [0; NUMBER_BYTES];
        if let Err(error) = self.progress.read_exact_at(&mut bytes, offset as u64) {
            let is_empty = error.kind() == io::ErrorKind::UnexpectedEof;
            return if is_empty { Ok(0) } else { Err(error) };
        }
        let number = bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Ok(if bytes == encode_number(number) { number } else { 0 })
    }

    /// Fsyncs the directory, which makes the names of new files durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn reserve_path(&self) -> PathBuf {
        self.path.join("reserve")
    }

    /// Allocates the `reserve` file unless it is already allocated. Fails if that would leave less free space than the
    /// size of the reserve, because the store would otherwise flap between full and not full with each entry.
    pub(super) fn reserve(&self) -> io::Result<()> {
        let path = self.reserve_path();
        if std::fs::metadata(&path).is_ok_and(|file| file.blocks() * 512 >= RESERVE_BYTES) {
            return Ok(());
        }
        if self.free_bytes()? < 2 * RESERVE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let file = private_file().truncate(false).open(&path)?;
        let reserved = match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES) {
            Ok(()) => Ok(()),
            // Some file systems do not support `fallocate`.
            Err(rustix::io::Errno::OPNOTSUPP) => write_zeros(&file),
            Err(error) => Err(error.into()),
        };

        if reserved.is_err() {
            let _ = std::fs::remove_file(&path);
        }
        reserved
    }

    /// Transfers the reserved space to the existing file `name`, by preallocating it past the end of that file. Returns
    /// false if nothing was reserved.
    ///
    /// The space is moved in chunks that are each free only briefly, because other processes may be filling the disk at
    /// the same time.
    pub(super) fn give_reserve_to(&self, name: &str) -> io::Result<bool> {
        let path = self.reserve_path();
        let reserve = match OpenOptions::new().write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let receiver = OpenOptions::new().write(true).open(self.path.join(name))?;

        let mut left = reserve.metadata()?.len();
        let mut end = receiver.metadata()?.len();
        while left > 0 {
            left = left.saturating_sub(CHUNK_BYTES);
            reserve.set_len(left)?;
            // If another process took the space first, or preallocation is unsupported, the chunk is merely freed.
            if preallocate_chunk(&receiver, end) {
                end += CHUNK_BYTES;
            }
        }

        std::fs::remove_file(path)?;
        Ok(true)
    }

    /// Frees the reserved space. Returns false if nothing was reserved.
    pub(super) fn free_reserve(&self) -> io::Result<bool> {
        match std::fs::remove_file(self.reserve_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Returns true if this many additional bytes can be allocated now.
    pub(super) fn can_allocate(&self, bytes: u64) -> bool {
        let file = tempfile::tempfile_in(&self.path);
        file.is_ok_and(|file| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes).is_ok())
    }

    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.path)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// Takes an exclusive `flock` on the `lock` file of the directory `path`. If another process holds it, the error
/// contains that process's PID.
pub(super) fn take_lock(mut lock: &File, path: &Path) -> Result<(), OpenError> {
    if let Err(error) = rustix::fs::flock(lock, FlockOperation::NonBlockingLockExclusive) {
        if error != rustix::io::Errno::WOULDBLOCK {
            return Err(io_error(path, error.into()));
        }
        let mut pid = String::new();
        // The other process may not have written its PID yet.
        let _ = lock.read_to_string(&mut pid);
        return Err(OpenError::InUse {
            dir: path.display().to_string(),
            pid: pid.trim().trim_start_matches("process ").to_owned(),
        });
    }
    Ok(())
}

/// Preallocates one chunk at offset `end`, without changing the file's size.
#[cfg(target_os = "linux")]
fn preallocate_chunk(file: &File, end: u64) -> bool {
    rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, end, CHUNK_BYTES).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn preallocate_chunk(_file: &File, _end: u64) -> bool {
    false
}

fn encode_number(number: u64) -> [u8; NUMBER_BYTES] {
    let mut bytes = [0; NUMBER_BYTES];
    let (head, tail) = bytes.split_at_mut(8);
    head.copy_from_slice(&number.to_le_bytes());
    tail.copy_from_slice(&crc32fast::hash(&number.to_le_bytes()).to_le_bytes());
    bytes
}

/// Returns options that create a file which only its owner can read, because lock keys and owner names may be
/// confidential. Opening a symbolic link fails.
pub(super) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).read(true).write(true).mode(0o600);
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options
}

/// Rejects a directory that belongs to another user, who could replace its files. A directory owned by root is
/// accepted, since root can do that anywhere.
fn check_owner(path: &Path) -> io::Result<()> {
    let owner = std::fs::metadata(path)?.uid();
    let user = rustix::process::geteuid().as_raw();
    if owner == user || owner == 0 {
        return Ok(());
    }
    let problem = format!(
        "it is owned by UID {owner}, who could tamper with the locks, but this process runs as UID \
         {user}; run as the owner, or change the directory's owner"
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, problem))
}

/// Creates a directory and any missing parents, and makes their names durable with fsync.
fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.exists()).collect();
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for parent in missing.into_iter().filter_map(Path::parent) {
        let is_current = parent.as_os_str().is_empty();
        File::open(if is_current { Path::new(".") } else { parent })?.sync_all()?;
    }
    Ok(())
}

fn write_zeros(mut file: &File) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(RESERVE_BYTES), &mut file)?;
    file.sync_data()
}

pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
