//! Tests a guarded file with several users. Changing the user needs root.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use ticketlock_fencing::Fence;
use ticketlock_fencing::file::FencedFile;

/// A user and a group without special permissions.
const NOBODY: u32 = 65_534;
const GROUP: u32 = 12_345;

pub fn write(path: &Path, token: u64, content: &[u8]) {
    let (file, fence) = (FencedFile::open(path).expect("opened"), Fence::exclusive(token));
    file.write(fence.expect("valid"), content).expect("written");
}

/// Goal: several users can write to a file, and the new content is never readable for another group than the old one.
pub fn users_can_share_a_file() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("state");
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o777)).expect("set");
    write(&path, 1, b"first");
    chown(&path, None, Some(GROUP)).expect("this test must run as root, because it changes users");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("set");
    let check = |group: u32, mode: u32| {
        let found = fs::metadata(&path).expect("there");
        assert_eq!((found.gid(), found.mode() & 0o777), (group, mode));
    };
    write(&path, 1, b"second");
    check(GROUP, 0o640);
    let mut other_user = Command::new(std::env::current_exe().expect("the path of this program"));
    other_user.arg("other-user").arg(&path);
    let status = other_user.uid(NOBODY).gid(NOBODY).status().expect("started");
    assert!(status.success());
    assert_eq!(fs::read(&path).expect("read"), b"of another user");
    check(NOBODY, 0o600);
}
