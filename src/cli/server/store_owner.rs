//! When root creates a file store, transfers its ownership to the service user, who could not open it otherwise.
//!
//! That user can replace components of the path at any time, so ownership is only read and changed through open
//! directory descriptors.

use std::ffi::CString;
use std::fs::{DirBuilder, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, open, openat};

/// The UIDs that Linux distributions assign to human users. A store below such a user's directory may be root's own, so
/// it does not inherit that owner.
const PEOPLE: RangeInclusive<u32> = 1_000..=60_000;
const WRITABLE_FOR_ALL: u32 = 0o002;
const AS_DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// The users who become the owner of a new store inside one of their directories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Heirs {
    SystemUsers,
    /// For `init`, which gives all its files to the owner of their directory.
    AllUsers,
}

#[derive(Clone, Copy)]
struct DirectoryOwner {
    user: u32,
    group: u32,
}

/// Calls `create`, which writes a store into `path`. If this process is root, returns the user who owns that store.
pub fn create_for_service(
    path: &Path,
    heirs: Heirs,
    create: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Option<u32>> {
    if !rustix::process::geteuid().is_root() {
        create()?;
        return Ok(None);
    }

    let name = || path.display().to_string();
    let directory = open_or_create(path, heirs).with_context(name)?;
    let Some(owner) = intended_owner(&directory, heirs).with_context(name)? else {
        create()?;
        return Ok(Some(0));
    };
    anyhow::ensure!(
        file_names(&directory).with_context(name)?.is_empty(),
        "{}: the directory already contains a store or other files; nothing was changed. Stop any server that uses the \
        directory, and move the files elsewhere",
        name()
    );

    // Take ownership while creating the store, because the file store rejects another user's directory.
    fchown(&directory, Some(0), None).with_context(name)?;
    let created = create();
    give_to(owner, &directory)
        .with_context(|| format!("cannot change the owner of {} to UID {}", name(), owner.user))?;
    created?;
    Ok(Some(owner.user))
}

/// Tells root who owns a new store.
pub fn describe_owner(user: u32) -> String {
    match user {
        0 => "the store is owned by root; if the server runs as another user, change the owner with `chown -R`"
            .to_owned(),
        _ => format!("the store is owned by UID {user}; run the server as that user"),
    }
}

/// Opens a directory. If it or its parents are missing, they are created for their intended owner.
fn open_or_create(path: &Path, heirs: Heirs) -> io::Result<File> {
    let path = std::path::absolute(path)?;
    let missing = Vec::from_iter(path.ancestors().take_while(|ancestor| !ancestor.exists()));
    for new in missing.into_iter().rev() {
        DirBuilder::new().recursive(true).mode(0o700).create(new)?;
        let directory = File::from(open(new, AS_DIRECTORY, Mode::empty())?);
        if let Some(owner) = intended_owner(&directory, heirs)? {
            fchown(&directory, Some(owner.user), Some(owner.group))?;
        }
        parent_of(&directory)?.sync_all()?;
    }
    Ok(open(&path, AS_DIRECTORY, Mode::empty())?.into())
}

/// Returns the directory's owner or, if that is root, the owner of its parent if that is among `heirs`. Returns `None`
/// if the store should stay with root.
fn intended_owner(directory: &File, heirs: Heirs) -> io::Result<Option<DirectoryOwner>> {
    let mut found = directory.metadata()?;
    if found.uid() == 0 {
        found = parent_of(directory)?.metadata()?;
        let is_shared = found.mode() & WRITABLE_FOR_ALL != 0;
        let is_heir = heirs == Heirs::AllUsers || !PEOPLE.contains(&found.uid());
        if found.uid() == 0 || !is_heir || is_shared {
            return Ok(None);
        }
    }
    Ok(Some(DirectoryOwner {
        user: found.uid(),
        group: found.gid(),
    }))
}

fn parent_of(directory: &File) -> io::Result<File> {
    Ok(openat(directory, "..", AS_DIRECTORY, Mode::empty())?.into())
}

fn give_to(owner: DirectoryOwner, directory: &File) -> io::Result<()> {
    let user = Some(Uid::from_raw(owner.user));
    let group = Some(Gid::from_raw(owner.group));
    for name in file_names(directory)? {
        chownat(directory, name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
    }

    // Order: transfer the directory last, because its new owner can then add files, which the loop above must not see.
    fchown(directory, Some(owner.user), Some(owner.group))?;
    directory.sync_all()
}

/// Lists a directory, except for the entries that even an empty volume has.
fn file_names(directory: &File) -> io::Result<Vec<CString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = entry?.file_name().to_owned();
        if ![c".", c"..", c"lost+found"].contains(&name.as_c_str()) {
            names.push(name);
        }
    }
    Ok(names)
}
