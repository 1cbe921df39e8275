//! Writes the samples of the libraries into the folder `SAMPLES`. `record.py` builds this with the crates of a release.

#![expect(clippy::expect_used, dead_code, reason = "tests, whose modules are shared")]

mod dumps;
mod files;
mod setup;

use std::path::PathBuf;
use std::process::Command;

use setup::{Result, RunningServer, run};

#[tokio::test(flavor = "multi_thread")]
async fn record() -> Result {
    let (samples, folder) = (PathBuf::from(std::env::var("SAMPLES")?), tempfile::tempdir()?);
    files::write(&RunningServer::in_memory().endpoint, folder.path()).await?;
    run(Command::new("tar")
        .arg("-czf")
        .arg(samples.join("files.tar.gz"))
        .arg(".")
        .current_dir(&folder));
    for (name, kind) in dumps::DATABASES {
        dumps::write(name, kind, &samples).await?;
    }
    Ok(())
}
