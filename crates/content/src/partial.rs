//! A partial file: content that is being written and is not visible yet. This module uses neither locks nor counts.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::{Error, permissions};

/// A file with content that is not visible yet. All calls block while they access the disk.
#[derive(Debug)]
pub(crate) struct PartialFile {
    file: File,
    path: PathBuf,
    /// The path at which the content is published.
    target: PathBuf,
}

impl PartialFile {
    /// Creates a new file at `path` for content that will be published at `target`.
    pub(crate) fn create(path: PathBuf, target: PathBuf) -> Result<Self, Error> {
        let file = permissions::create_file(&path).map_err(Error::io("creating", &path))?;
        Ok(Self { file, path, target })
    }

    /// Writes a chunk at the given offset, so that a write that is repeated after a partial failure does not duplicate
    /// data.
    pub(crate) fn write_at(&self, chunk: &[u8], offset: u64) -> Result<(), Error> {
        let written = self.file.write_all_at(chunk, offset);
        written.map_err(Error::io("writing", &self.path))
    }

    /// Truncates the file to `length` bytes, which removes data of failed writes, and syncs it to disk.
    pub(crate) fn sync(&self, length: u64) -> Result<(), Error> {
        let synced = self.file.set_len(length).and_then(|()| self.file.sync_all());
        synced.map_err(Error::io("syncing", &self.path))
    }

    /// Atomically makes the content visible. Safe to repeat. Returns false and changes nothing if the partial file was
    /// removed, which the next holder of the lock does.
    pub(crate) fn publish(&self) -> Result<bool, Error> {
        match std::fs::rename(&self.path, &self.target) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !self.is_published() {
                    return Ok(false);
                }
            }
            Err(error) => return Err(Error::io("publishing", &self.path)(error)),
        }
        sync_parent_directory(&self.target)?;
        Ok(true)
    }

    /// Returns true if this file is the published content.
    pub(crate) fn is_published(&self) -> bool {
        let Ok(own) = self.file.metadata() else { return false };
        let Ok(published) = self.target.metadata() else {
            return false;
        };
        own.dev() == published.dev() && own.ino() == published.ino()
    }

    /// Removes the partial file if it still exists. If that fails, the next holder of the lock removes it.
    pub(crate) fn discard(&self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Drop for PartialFile {
    /// Removes the partial file. This cannot affect published content or other holders: publishing renames the file,
    /// and its name contains the token of this holder.
    fn drop(&mut self) {
        self.discard();
    }
}

/// Syncs the parent directory of `path`, so that created, renamed and removed entries are durable.
pub(crate) fn sync_parent_directory(path: &Path) -> Result<(), Error> {
    let folder = path.parent().unwrap_or(path);
    let synced = File::open(folder).and_then(|folder| folder.sync_all());
    synced.map_err(Error::io("syncing", folder))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns a partial file in a temporary directory.
    fn partial() -> (tempfile::TempDir, PartialFile) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name| folder.path().join(name);
        let partial = PartialFile::create(path("partial"), path("target")).expect("created");
        (folder, partial)
    }

    /// Goal: publishing can be repeated if its result was lost, and has no effect after the file was removed.
    #[test]
    fn publishing_is_repeatable_until_the_file_is_removed() {
        let (_folder, partial) = partial();
        fs::write(&partial.target, "before").expect("written");
        partial.write_at(b"content", 0).expect("written");
        assert!(partial.publish().expect("published"));
        assert!(partial.publish().expect("published before"));
        assert_eq!(fs::read_to_string(&partial.target).expect("read"), "content");
        fs::remove_file(&partial.target).expect("removed");
        fs::write(&partial.target, "another writer's").expect("written");
        assert!(
            !partial.publish().expect("no I/O error"),
            "the visible content is another file"
        );
        assert_eq!(fs::read_to_string(&partial.target).expect("read"), "another writer's");
    }

    /// Goal: repeating a write that failed half-way duplicates no data and leaves no data after the end.
    #[test]
    fn repeated_write_does_not_duplicate_data() {
        let (_folder, partial) = partial();
        partial
            .write_at(b"content, and the rest of a failed write", 0)
            .expect("written");
        partial.write_at(b"content", 0).expect("written");
        partial.sync(7).expect("synced");
        assert!(partial.publish().expect("published"));
        assert_eq!(fs::read_to_string(&partial.target).expect("read"), "content");
    }
}
