//! Checks of the directory when a node is opened.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use ticketlock_content::Node;

use crate::environment::{TEST_TIMEOUT, TestEnvironment, content, pull};

/// Goal: if content could not be moved from `partial` to `blobs`, the node cannot be opened. Only Linux has a second file
/// system that everybody can write to.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn directories_on_different_file_systems_are_rejected() {
    let env = TestEnvironment::new().await;
    let other = tempfile::tempdir_in("/dev/shm").expect("a file system in memory");
    std::os::unix::fs::symlink(other.path(), env.directory.path().join("partial")).expect("linked");
    let error = env
        .builder("node-a")
        .open()
        .expect_err("different file systems")
        .to_string();
    assert!(error.contains("partial") && error.contains("blobs"), "{error}");
}

/// Goal: a relative path refers to the same directory after the program has changed its working directory.
#[tokio::test(flavor = "multi_thread")]
async fn relative_paths_become_absolute() {
    let env = TestEnvironment::new().await;
    let working_directory = std::env::current_dir().expect("a working directory");
    let up: PathBuf = working_directory.components().skip(1).map(|_| "..").collect();
    let below_root = env.directory.path().strip_prefix("/").expect("an absolute path");
    let node = Node::builder(env.config("node-a"), up.join(below_root)).open();
    assert!(node.expect("opened").path("r").is_absolute());
}

/// Goal: if the group can write to the directory, it can access all files and directories in it.
#[tokio::test(flavor = "multi_thread")]
async fn group_has_access_to_all_files() {
    fn check(path: &Path) {
        let metadata = fs::metadata(path).expect("there");
        let required = if metadata.is_dir() { 0o070 } else { 0o040 };
        let mode = metadata.mode();
        assert_eq!(mode & required, required, "{}: mode {mode:o}", path.display());
        assert_eq!(mode & 0o007, 0, "{}: mode {mode:o}", path.display());
        if metadata.is_dir() {
            for entry in fs::read_dir(path).expect("a directory") {
                check(&entry.expect("an entry").path());
            }
        }
    }
    let env = TestEnvironment::new().await;
    fs::set_permissions(env.directory.path(), Permissions::from_mode(0o2770)).expect("set");
    let node = env.node("node-a");
    pull(&node, "r", b"content").await;
    assert!(content(&node, "r").is_some());
    check(env.directory.path());
}

/// Goal: nodes with separate directories do not wait for each other, because they cannot use each other's content.
#[tokio::test(flavor = "multi_thread")]
async fn separate_directories_have_separate_locks() {
    let env = TestEnvironment::new().await;
    let open = |directory| {
        let node = Node::builder(env.config("node-a"), env.directory.path().join(directory));
        node.open().expect("opened")
    };
    let (first, other) = (open("first"), open("other"));
    let writers = async { (first.pull("r").open().await, other.pull("r").open().await) };
    let writers = tokio::time::timeout(TEST_TIMEOUT, writers)
        .await
        .expect("no node waits");
    assert!(writers.0.expect("opened").is_locked() && writers.1.expect("opened").is_locked());
    assert_eq!(
        first.lock_key("r").expect("a key"),
        open("first").lock_key("r").expect("a key")
    );
}
