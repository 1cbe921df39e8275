//! Writes the samples of the libraries into the folder `SAMPLES`. `record.py` builds this with the crates of a release.

use std::path::PathBuf;
use std::process::Command;

use ticketlock_released::setup::{Result, run, start_in_memory};
use ticketlock_released::{dumps, files};

#[tokio::test(flavor = "multi_thread")]
async fn record() -> Result {
    let (samples, folder) = (PathBuf::from(std::env::var("SAMPLES")?), tempfile::tempdir()?);
    files::write(&start_in_memory().endpoint, folder.path()).await?;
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
