//! Edits the access file under an exclusive file lock, so that concurrent commands do not lose each other's changes.
//!
//! The file is modified in place rather than replaced. A container that bind-mounts it would not see a replacement, and
//! would keep accepting a removed token.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{FlockOperation, flock};
use ticketlock::internals::access::edit::AccessText;
use ticketlock::internals::config::toml_text;
use ticketlock_client::Error;
use ticketlock_client::platform::{OsRandom, Random as _};
use ticketlock_input::{NOT_UTF8, shown_path};

use super::files::PRIVATE;

pub fn random_token() -> String {
    let mut random = [0; 32];
    OsRandom.fill(&mut random);
    let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("tl1_{digits}")
}

pub fn read(path: &Path) -> anyhow::Result<AccessText> {
    let name = shown_path(path);
    let bytes = toml_text::read_bytes(path).map_err(|error| explain(path, &error))?;
    let text = String::from_utf8(bytes)
        .ok()
        .with_context(|| format!("{name}: {NOT_UTF8}"))?;
    Ok(AccessText::parse(text).map_err(|problem| Error::Argument(format!("{name}: {problem}")))?)
}

/// Saves what `edit` changes, unless it returns a problem. Creates the file if it is missing.
pub fn change<T>(path: &Path, edit: impl FnOnce(&mut AccessText) -> Result<T, String>) -> anyhow::Result<T> {
    let file = open_locked(path).map_err(|error| explain(path, &error))?;
    let mut access = read(path)?;
    let earlier = access.as_str().to_owned();

    let result = edit(&mut access).map_err(Error::Argument)?;
    anyhow::ensure!(
        access.as_str().len() <= toml_text::BYTES_MAX,
        "{} would exceed the size limit of {} MiB, so nothing was changed; remove unused entries",
        shown_path(path),
        toml_text::BYTES_MAX >> 20
    );
    if let Err(error) = overwrite(&file, access.as_str()) {
        // Restore the previous content, so that a full disk does not leave a partial entry.
        let _ = overwrite(&file, &earlier);
        return Err(explain(path, &error));
    }
    Ok(result)
}

fn open_locked(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE)
        .open(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

/// Order: first overwrite all of the old content in one write, padded with newlines, and only then truncate. The file
/// is then valid even if the process dies in between.
fn overwrite(file: &File, text: &str) -> io::Result<()> {
    let length = text.len().max(file.metadata()?.len() as usize);
    let mut padded = text.as_bytes().to_vec();
    padded.resize(length, b'\n');

    file.write_all_at(&padded, 0)?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

fn explain(path: &Path, error: &io::Error) -> anyhow::Error {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => "; run this command with sudo",
        _ => "",
    };
    anyhow::anyhow!("cannot access {}: {error}{advice}", shown_path(path))
}
