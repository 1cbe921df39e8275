//! A file system that a test can fill. Mounting it needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A file system of 1 MB in memory.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    pub fn mount(path: &Path) -> Self {
        Self::mount_with(path, "size=1m,mode=0700")
    }

    /// Mounts a file system that also has room for only 100 files.
    pub fn mount_for_few_files(path: &Path) -> Self {
        Self::mount_with(path, "size=1m,nr_inodes=100")
    }

    fn mount_with(path: &Path, options: &str) -> Self {
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "ticketlock-test"])
            .arg(path)
            .status();
        assert!(
            mounted.expect("it runs").success(),
            "this test must run as root, because it mounts a small file system"
        );
        Self(path.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A server may still use the file system. It is removed when the server has stopped.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
