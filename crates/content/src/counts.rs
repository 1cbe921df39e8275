//! A storage for reference counts in files, which several processes can share.
//!
//! There is one file for each resource. Its first line is the SHA-256 of its second line, which is a JSON record. A
//! file is always replaced by a rename, so readers need no lock and never see a partial record. Readers verify the
//! digest, so damage causes an error and never a wrong count. Writers exclude each other with an advisory lock on the
//! file `lock`, across threads and processes. The kernel releases this lock when a process dies. Order: a change is
//! written, synced and renamed, and the directory is synced, before the call returns.
//!
//! The file `reserve` occupies space that is used if the disk is full, so that references can still be removed.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ticketlock_fencing::file_lock::FileLock;

use crate::partial::sync_parent_directory;
use crate::refcount::{RefCountStorage, ReferenceCount, StorageError};
use crate::{Digest, Error, names, permissions};

/// The version of the record format.
const FORMAT_VERSION: u32 = 1;
/// The size of the file `reserve`. If the disk is full, larger records cannot be changed.
const RESERVE_BYTES: usize = 256 * 1024;
/// The default time that a change waits for other changes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Stores reference counts in the files of one directory. A change that a call has confirmed survives `kill -9` and
/// power loss. Any number of processes on one machine can use the directory at the same time. On a network file system,
/// this requires working advisory locks.
#[derive(Clone, Debug)]
pub struct FileStorage {
    folder: PathBuf,
    /// The path of the file whose lock excludes writers in other threads and processes.
    lock_path: PathBuf,
    lock_timeout: Duration,
}

/// The JSON format of a record.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The format version, so that later releases can change the format.
    format: u32,
    /// The resource id. The file name may only contain its hash.
    resource_id: String,
    /// The ids of the nodes that hold a reference.
    nodes: Vec<String>,
}

impl FileStorage {
    /// Opens the storage in this directory, and creates the directory if it does not exist. Blocks while it accesses
    /// the disk.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be created, or if this user cannot change the counts in it.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self, Error> {
        let folder = folder.into();
        let folder = std::path::absolute(&folder).map_err(Error::io("finding", &folder))?;
        fs::create_dir_all(&folder).map_err(Error::io("creating", &folder))?;
        sync_parent_directory(&folder)?;
        let lock_path = folder.join("lock");
        permissions::open_shared_file(&lock_path).map_err(Error::io("opening", &lock_path))?;
        let storage = Self {
            folder,
            lock_path,
            lock_timeout: LOCK_TIMEOUT,
        };
        storage.reserve_space();
        Ok(storage)
    }

    /// Sets the time that a change waits for other changes. There is one lock for all resources, and each change syncs
    /// files to disk, so many changes can take long on a slow disk. Default: 10 s, but a [`Node`](crate::Node) without
    /// its own storage uses its `request_timeout`.
    #[must_use]
    pub fn lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = timeout;
        self
    }

    fn path(&self, resource_id: &str) -> PathBuf {
        self.folder.join(names::file_name(resource_id))
    }

    /// Acquires the lock that excludes other writers.
    fn lock_for_writing(&self) -> Result<FileLock, StorageError> {
        let locked = FileLock::acquire(&self.lock_path, self.lock_timeout, permissions::open_shared_file);
        locked.map_err(failed("locking", &self.lock_path))
    }

    /// Creates the file `reserve` if it does not exist, or if a process died while it created the file. An error is
    /// ignored: the next change tries it again.
    fn reserve_space(&self) {
        let path = self.folder.join("reserve");
        if fs::metadata(&path).is_ok_and(|found| found.len() == RESERVE_BYTES as u64) {
            return;
        }
        let _ = remove_if_exists(&path);
        if let Ok(mut file) = permissions::create_file(&path)
            && file.write_all(&[0; RESERVE_BYTES]).is_err()
        {
            let _ = self.free_reserved_space();
        }
    }

    fn free_reserved_space(&self) -> io::Result<()> {
        let path = self.folder.join("reserve");
        // Truncate the file first. Otherwise, its space stays occupied as long as any process has opened it.
        let _ = File::create(&path);
        remove_if_exists(&path)
    }

    /// Replaces the record at `path`. The caller holds the writers' lock.
    fn replace(&self, path: &Path, text: &str) -> io::Result<()> {
        let next = self.folder.join("next");
        // An existing file was left by a process that died. It may belong to another user.
        remove_if_exists(&next)?;
        let mut file = permissions::create_file(&next)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&next, path)
    }

    /// Calls `change` under the writers' lock if the record is equal to the expected one.
    fn compare_and_change(
        &self,
        resource_id: &str,
        expected: &ReferenceCount,
        change: impl FnOnce(&Path) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let _lock = self.lock_for_writing()?;
        if self.get_ref_count(resource_id)? != *expected {
            return Err(StorageError::Conflict);
        }
        let path = self.path(resource_id);
        change(&path)?;
        self.reserve_space();
        sync_parent_directory(&path).map_err(|error| StorageError::Failed {
            what: "syncing the reference count directory".to_owned(),
            source: Box::new(error),
        })
    }
}

impl RefCountStorage for FileStorage {
    fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError> {
        let path = self.path(resource_id);
        match read_record(&path)? {
            Some(record) if record.resource_id != resource_id => Err(corrupt(
                &path,
                "the reference count record belongs to a different resource",
            )),
            Some(record) => Ok(record.nodes.into_iter().collect()),
            None => Ok(ReferenceCount::new()),
        }
    }

    fn resource_ids(&self) -> Result<Vec<String>, StorageError> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.folder).map_err(failed("reading", &self.folder))? {
            let entry = entry.map_err(failed("reading", &self.folder))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // Only read the record if its file name does not contain the id, so that a damaged record does not prevent the
            // listing of the others.
            if let Some(id) = names::resource_id(&name) {
                ids.push(id);
            } else if name.contains('-') {
                // All other files, such as `lock`, do not contain a dash.
                if let Some(record) = read_record(&entry.path())? {
                    ids.push(record.resource_id);
                }
            }
        }
        Ok(ids)
    }

    fn set_ref_count(
        &self,
        resource_id: &str,
        expected: &ReferenceCount,
        new: &ReferenceCount,
    ) -> Result<(), StorageError> {
        if new.is_empty() {
            return self.delete_ref_count(resource_id, expected);
        }
        let text = encode(resource_id, new).map_err(|error| failed("writing", &self.folder)(error.into()))?;
        self.compare_and_change(resource_id, expected, |path| {
            let replaced = match self.replace(path, &text) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    self.free_reserved_space().and_then(|()| self.replace(path, &text))
                }
                replaced => replaced,
            };
            replaced.map_err(failed("writing", path))
        })
    }

    fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
        self.compare_and_change(resource_id, expected, |path| {
            remove_if_exists(path).map_err(failed("removing", path))
        })
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns a function for `map_err` that adds the operation and the path to an I/O error.
fn failed(what: &str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    let what = format!("{what} {}", path.display());
    move |error| StorageError::Failed {
        what,
        source: Box::new(error),
    }
}

/// Returns the file content for a record.
fn encode(resource_id: &str, count: &ReferenceCount) -> serde_json::Result<String> {
    let record = Record {
        format: FORMAT_VERSION,
        resource_id: resource_id.to_owned(),
        nodes: count.nodes().map(str::to_owned).collect(),
    };
    let body = serde_json::to_string(&record)?;
    Ok(format!("{}\n{body}\n", Digest::of(body.as_bytes())))
}

/// Reads and verifies a record. Returns `None` if there is no file.
fn read_record(path: &Path) -> Result<Option<Record>, StorageError> {
    match fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8(bytes).map_err(|_| corrupt(path, "the file is not UTF-8 text"))?;
            parse(&text).map(Some).map_err(|problem| corrupt(path, problem))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("reading", path)(error)),
    }
}

fn corrupt(path: &Path, problem: &str) -> StorageError {
    StorageError::Corrupt {
        place: path.display().to_string(),
        problem: problem.to_owned(),
    }
}

/// Parses and verifies the file content. The error describes the damage.
fn parse(text: &str) -> Result<Record, &'static str> {
    let lines = text.strip_suffix('\n').and_then(|text| text.split_once('\n'));
    let (digest, body) = lines.ok_or("expected two lines: a checksum and a JSON record")?;
    if Digest::of(body.as_bytes()).to_string() != digest {
        return Err("checksum mismatch: the first line is not the digest of the second");
    }
    let record: Record = serde_json::from_str(body).map_err(|_| "the second line is not a valid JSON record")?;
    if record.format != FORMAT_VERSION {
        return Err("the record has an unsupported format version");
    }
    Ok(record)
}
