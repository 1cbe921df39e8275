//! Migrates a Ticketlock 0.1 store or backup to the current format.
//!
//! This crate is a command-line tool for operators, not a library for applications. It is a separate binary so that the
//! server does not depend on redb.

mod old_store;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Parser;
use ticketlock::internals::store::file::Conversion;

use old_store::OldStore;

/// Migrate a Ticketlock 0.1 store or backup. Stop the server first. If the migration is interrupted, run it again.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Store directory to convert in place, or backup file to convert.
    source: PathBuf,
    /// Output file when converting a backup, for use with `ticketlock restore`.
    new_backup: Option<PathBuf>,
}

fn main() -> anyhow::Result<()> {
    let Args { source, new_backup } = Args::parse();
    let source = match source.to_str().and_then(|text| text.strip_prefix("file:")) {
        Some(dir) if !source.exists() => Path::new(dir),
        _ => &source,
    };
    let name = source.display();
    let metadata = source.metadata().with_context(|| format!("cannot read {name}"))?;
    let (store, next) = match (metadata.is_dir(), new_backup) {
        (true, None) => (convert_directory(source)?, format!("serve --store file:{name}")),
        (false, Some(new)) => (
            convert_backup(source, &new)?,
            format!("restore {} NEW-DIR", new.display()),
        ),
        (true, Some(_)) => bail!("{name} is a directory and is converted in place; omit the second argument"),
        (false, None) => bail!("{name} is a file. To convert a backup, run: ticketlock-migrate {name} NEW-BACKUP"),
    };
    let tickets = store.tickets;
    let shards = store.shards;
    Ok(writeln!(
        std::io::stdout(),
        "converted {name}: {tickets} holders and waiters, {shards} shards. Next, run: ticketlock {next}"
    )?)
}

fn convert_directory(dir: &Path) -> anyhow::Result<OldStore> {
    let conversion = Conversion::begin(dir).context(
        "cannot convert the store; specify the store directory of a stopped server, \
             and run this command as the server's user (sudo -u)",
    )?;
    let store = OldStore::read(conversion.old_database())?;
    store.check_progress(&dir.join("progress"))?;
    conversion.finish(&store.entry)?;
    Ok(store)
}

/// Converts a backup to a new file, which only appears once it is complete. Also succeeds if an earlier run has already
/// written the same file.
fn convert_backup(old: &Path, new: &Path) -> anyhow::Result<OldStore> {
    let store = OldStore::read(old)?;
    if std::fs::read(new).is_ok_and(|content| content == store.entry) {
        return Ok(store);
    }
    let write = || -> std::io::Result<()> {
        let folder = new.parent().filter(|folder| !folder.as_os_str().is_empty());
        let mut file = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
        file.write_all(&store.entry)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(new)?;
        Ok(())
    };
    write().with_context(|| format!("cannot create {}; nothing was changed", new.display()))?;
    Ok(store)
}
