//! Goal: the files, database locks and journals that the crates of version 0.2 have stored still open.
//!
//! Unlike the other files of this folder, the Rust files have no checksums and may change.

// It uses the internals of this tree, so it is not in the library, which also has to build with the baseline release.
mod dumps;

use std::path::Path;
use std::process::Command;

use ticketlock_released::files;
use ticketlock_released::setup::{Result, run, start_in_memory};

#[tokio::test(flavor = "multi_thread")]
async fn shared_content_and_fenced_files_open() -> Result {
    let folder = tempfile::tempdir()?;
    run(Command::new("tar")
        .args(["-xf", "0.2/files.tar.gz", "-C"])
        .arg(folder.path()));
    files::read(&start_in_memory().endpoint, folder.path()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_journals_in_databases_open() -> Result {
    for (name, kind) in dumps::DATABASES {
        dumps::read(name, kind, Path::new("0.2")).await?;
    }
    Ok(())
}
