//! Opens the store that a URL names.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::sharding::ShardCount;

use super::error::LaunchError;
use crate::config::ServerConfig;
use crate::config::values::StoreUrl;
use crate::store::{BoxFuture, JournalStore, Logins, MemoryStore, SharedCredentials, Store, etcd, file, postgres};
use crate::system::clock::{Clock, unix_seconds};
use crate::system::random::IdSource;

/// The delay between attempts to open the store.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub struct StoreOptions {
    pub url: StoreUrl,
    pub shards: ShardCount,
    /// The longest lease that a file store grants without waiting for fsync, if any.
    pub unsynced_lease_max: Option<Duration>,
    /// The URL at which clients reach this server. A shared store publishes it to the other servers.
    pub address: String,
    /// How long to wait for an unresponsive database.
    pub wait: Duration,
}

impl StoreOptions {
    pub(crate) fn new(url: StoreUrl) -> Self {
        Self {
            url,
            shards: ServerConfig::default().shards,
            unsynced_lease_max: None,
            address: String::new(),
            wait: Duration::ZERO,
        }
    }
}

/// A store that no server uses yet.
pub struct OpenStore {
    pub(super) store: Arc<dyn Store>,
    /// Completes with an error message when the store has failed permanently.
    pub(super) failure: BoxFuture<'static, String>,
    /// Only set for a database.
    pub(super) logins: Option<Logins>,
    /// Only set for a file store.
    pub(super) directory: Option<StoreDirectory>,
}

pub(super) struct StoreDirectory {
    pub(super) path: PathBuf,
    pub(super) is_new: bool,
}

impl OpenStore {
    /// Opens the store, and retries for up to `options.wait` while its database is unresponsive.
    pub fn open(options: StoreOptions) -> BoxFuture<'static, Result<Self, LaunchError>> {
        // Boxed for the same reason as in `Server::run_boxed`.
        Box::pin(Self::open_with_retries(options))
    }

    async fn open_with_retries(options: StoreOptions) -> Result<Self, LaunchError> {
        let credentials = SharedCredentials::default();
        let clock = Clock::new();
        // The problem that was logged last, so that it is not repeated for each attempt.
        let mut logged = String::new();
        let end = clock.now().after(options.wait);
        loop {
            let problem = match Self::try_open(&options, credentials.clone()).await {
                Err(error) if error.is_transient() && clock.now() < end => error.to_string(),
                result => return result,
            };
            if problem != logged {
                tracing::warn!(problem, "waiting for the database");
                logged = problem;
            }
            clock.sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_open(options: &StoreOptions, credentials: SharedCredentials) -> Result<Self, LaunchError> {
        let ids = IdSource::system();
        let address = options.address.clone();
        let shards = options.shards;
        match &options.url {
            StoreUrl::Memory => Ok(Self {
                store: Arc::new(MemoryStore::new(ids.draw_id(), shards, unix_seconds())),
                failure: Box::pin(std::future::pending()),
                logins: None,
                directory: None,
            }),
            StoreUrl::File(dir) => {
                let is_new = !file::exists(dir);
                let store = file::open(dir, shards, options.unsynced_lease_max, Clock::new(), &ids).await?;
                let path = dir.canonicalize().unwrap_or_else(|_| dir.clone());
                Ok(Self {
                    directory: Some(StoreDirectory { path, is_new }),
                    ..Self::of_journal(store, None)
                })
            }
            StoreUrl::Postgres(url) => {
                let (store, logins) = postgres::open(url, credentials, address, shards, Clock::new(), &ids).await?;
                Ok(Self::of_journal(store, Some(logins)))
            }
            StoreUrl::Etcd(url) => {
                let (store, logins) = etcd::open(url, credentials, address, shards, Clock::new(), &ids).await?;
                Ok(Self::of_journal(store, Some(logins)))
            }
        }
    }

    fn of_journal(store: JournalStore, logins: Option<Logins>) -> Self {
        Self {
            failure: Box::pin(store.failed()),
            store: Arc::new(store),
            logins,
            directory: None,
        }
    }
}
