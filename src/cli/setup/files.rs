//! Writes files atomically, and never with wider permissions than intended.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use rustix::process::geteuid;
use tempfile::NamedTempFile;

use crate::cli::output::print_line;

pub const PUBLIC: u32 = 0o644;
pub const PRIVATE: u32 = 0o600;

/// The owner and the mode of a file. Only root can choose the owner.
#[derive(Clone, Copy)]
pub struct Ownership {
    pub user: u32,
    pub group: u32,
    pub mode: u32,
}

impl Ownership {
    pub fn of(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        Ok(Self {
            user: metadata.uid(),
            group: metadata.gid(),
            mode: metadata.mode() & 0o777,
        })
    }

    pub fn with_mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// True if the group may read the file, but not everybody.
    fn is_shared_with_group(self) -> bool {
        self.mode & 0o044 == 0o040
    }

    fn apply(self, file: &File) -> io::Result<()> {
        if geteuid().is_root() {
            fchown(file, Some(self.user), Some(self.group))?;
        } else if self.is_shared_with_group() {
            fchown(file, None, Some(self.group))?;
        }
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

/// Creates a directory if it is missing, and locks it. Other commands that lock it wait until the returned file is
/// dropped.
pub fn lock_folder(path: &Path, mode: u32) -> anyhow::Result<File> {
    let failed = || format!("cannot use directory {}", path.display());
    let missing = Vec::from_iter(path.ancestors().take_while(|folder| !folder.is_dir()));
    for folder in missing.into_iter().rev() {
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(folder)
            .with_context(failed)?;
        // Set the mode again, because the umask may have removed permissions. Skip a path that ends in `..`, which
        // names an existing directory.
        if folder.file_name().is_some() {
            fs::set_permissions(folder, Permissions::from_mode(mode)).with_context(failed)?;
        }
    }
    let folder = File::open(path).with_context(failed)?;
    flock(&folder, FlockOperation::LockExclusive).with_context(failed)?;
    Ok(folder)
}

/// Returns `None` if the file does not exist.
pub fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match ticketlock::internals::config::toml_text::read(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Creates or replaces a file, and tells the user.
pub fn write(path: &Path, text: &str, ownership: Ownership) -> anyhow::Result<()> {
    replace(path, text, ownership).with_context(|| format!("cannot write {}", path.display()))?;
    report("wrote", path);
    Ok(())
}

/// As [`write`], but an existing file keeps its owner and mode, and a symlink is followed instead of replaced.
pub fn update(path: &Path, text: &str, if_new: Ownership) -> anyhow::Result<()> {
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    write(&target, text, Ownership::of(&target).unwrap_or(if_new))
}

fn replace(path: &Path, text: &str, ownership: Ownership) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    let mut file = NamedTempFile::new_in(folder)?;
    ownership.apply(file.as_file())?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;

    file.persist(path)?;
    File::open(folder)?.sync_all()
}

/// Keeps an existing file's content, but restores its owner and mode, which a copy from another host may have lost.
pub fn keep(path: &Path, ownership: Ownership) -> anyhow::Result<()> {
    set_ownership(path, ownership)?;
    report("kept", path);
    Ok(())
}

pub fn set_ownership(path: &Path, ownership: Ownership) -> anyhow::Result<()> {
    let failed = || format!("cannot set the owner and permissions of {}", path.display());
    match rustix::fs::open(path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty()) {
        // The path is a symlink. Leave its target alone, because someone else manages it.
        Err(Errno::LOOP) => {}
        opened => {
            let file = File::from(opened.with_context(failed)?);
            ownership.apply(&file).with_context(failed)?;
        }
    }
    Ok(())
}

/// Prints what was done with a file. Ignores a closed stdout, which must not abort the setup halfway.
pub fn report(verb: &str, path: &Path) {
    let _ = print_line(&format!("{verb} {}", path.display()));
}
