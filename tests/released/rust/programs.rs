//! Goal: Rust programs that were written for version 0.2 still compile and work, also with what they have stored.

#![expect(clippy::expect_used, dead_code, reason = "tests, whose modules are shared")]

#[path = "../0.2/client.rs"]
mod client;
mod dumps;
mod files;
#[path = "../0.2/recipes.rs"]
mod recipes;
mod setup;

use std::path::Path;
use std::process::Command;

use setup::{Result, RunningServer, run};

#[tokio::test(flavor = "multi_thread")]
async fn the_client_works() -> Result {
    client::run(&RunningServer::in_memory().endpoint).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipes_work() -> Result {
    recipes::run(&RunningServer::in_memory().endpoint).await
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_content_and_fenced_files_open() -> Result {
    let folder = tempfile::tempdir()?;
    run(Command::new("tar")
        .args(["-xf", "0.2/files.tar.gz", "-C"])
        .arg(folder.path()));
    files::read(&RunningServer::in_memory().endpoint, folder.path()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_journals_in_databases_open() -> Result {
    for (name, kind) in dumps::DATABASES {
        dumps::read(name, kind, Path::new("0.2")).await?;
    }
    Ok(())
}
