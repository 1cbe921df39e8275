//! The `ticketlock create-store` subcommand, and what `serve` and `init` say about a store that does not exist.
//!
//! A server does not create the store that its configuration file names. An empty store in place of a lost one would
//! grant locks that are held, rerun completed jobs and ignore freezes.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use ticketlock::internals::config::values::StoreUrl;
use ticketlock::internals::launch::is_store_missing;
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::journal::{StoreIdentity, first_entry};
use ticketlock::internals::store::{etcd, file, postgres};
use ticketlock_client::Error;
use ticketlock_core::sharding::ShardCount;
use ticketlock_input::without_secrets;

use super::show_store_warnings;
use super::store_owner::{Heirs, create_for_service, describe_owner};
use crate::cli::args::CreateStoreArgs;
use crate::cli::output::{print_line, shell_word};
use crate::cli::settings::Settings;

pub async fn run(args: &CreateStoreArgs) -> anyhow::Result<ExitCode> {
    let Some(store) = &args.store else {
        let problem = "no store is configured; pass the server's configuration file with --config, or pass --store";
        return Err(Error::Argument(problem.to_owned()).into());
    };
    let _log = show_store_warnings()?;
    ensure!(
        *store == StoreUrl::Memory || is_store_missing(store).await?,
        "the store {} already exists; nothing was changed",
        shown(store)
    );

    if let Some(owner) = create(store, args.shards, Heirs::SystemUsers).await? {
        print_line(&describe_owner(owner))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the store that the configuration file of a new installation names, unless it exists. If root has created a
/// file store, returns its owner.
pub async fn create_if_new(config: &Path) -> anyhow::Result<Option<u32>> {
    let _log = show_store_warnings()?;
    let (server, settings) = Settings::of_server(Some(config))?;
    if let StoreUrl::File(dir) = &server.store
        && (server.require_database || file::exists(dir))
    {
        return Ok(None);
    }
    if settings.store_file().is_none() || !is_store_missing(&server.store).await? {
        return Ok(None);
    }
    create(&server.store, server.shards, Heirs::AllUsers).await
}

/// Creates an empty store, and says so. If root has created a file store, returns its owner.
async fn create(store: &StoreUrl, shards: u32, heirs: Heirs) -> anyhow::Result<Option<u32>> {
    let shards = ShardCount::new(shards).context("--shards must be a power of two")?;
    let ids = IdSource::system();
    let first = first_entry(StoreIdentity::new(shards, &ids), &[]);
    let mut owner = None;
    match store {
        StoreUrl::File(dir) => owner = create_for_service(dir, heirs, || Ok(file::create(dir, &first)?))?,
        StoreUrl::Postgres(url) => postgres::database(url)?.create_empty(&first, &ids).await?,
        StoreUrl::Etcd(url) => etcd::database(url)?.create_empty(&first, &ids).await?,
        StoreUrl::Memory => {
            let problem = "the memory store cannot be created in advance; just start the server";
            return Err(Error::Argument(problem.to_owned()).into());
        }
    }
    print_line(&format!("created the empty store {}", shown(store)))?;
    Ok(owner)
}

/// Explains why the store of the file `config` may be missing. The causes come first, because creating a store is the
/// wrong remedy for each of them.
pub fn describe_missing(store: &StoreUrl, config: &Path) -> String {
    let causes = match store {
        StoreUrl::File(_) => {
            "Check that its volume is mounted, that the path is correct, and that any restore has succeeded"
        }
        _ => {
            "Check that the URL has the right host, database, prefix= and partition=, and that any restore or copy of \
             the database is complete"
        }
    };
    format!(
        "the configured store {} does not exist. {causes}. An empty store would grant locks that are still held and \
         rerun completed jobs, so create one only for a new installation or partition: {}",
        shown(store),
        creation_command(config)
    )
}

pub fn creation_command(config: &Path) -> String {
    format!(
        "ticketlock create-store --config {}",
        shell_word(&config.to_string_lossy())
    )
}

fn shown(store: &StoreUrl) -> String {
    match store {
        StoreUrl::Memory => "memory:".to_owned(),
        StoreUrl::File(dir) => format!("file:{}", dir.display()),
        StoreUrl::Postgres(url) | StoreUrl::Etcd(url) => without_secrets(url),
    }
}
