//! Finds and opens the store that a URL names.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::sharding::ShardCount;

use super::error::LaunchError;
use crate::config::ServerConfig;
use crate::config::values::StoreUrl;
use crate::store::file::OpenError;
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
    /// Whether a missing store is created. Otherwise, it is an error.
    pub may_create: bool,
    /// How long to wait for an unresponsive database, or for a missing store to appear.
    pub wait: Duration,
}

impl StoreOptions {
    pub(crate) fn new(url: StoreUrl) -> Self {
        Self {
            url,
            shards: ServerConfig::default().shards,
            unsynced_lease_max: None,
            address: String::new(),
            may_create: true,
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
    /// Opens the store, and retries for up to `options.wait` while it is missing or its database is unresponsive.
    pub fn open(options: StoreOptions) -> BoxFuture<'static, Result<Self, LaunchError>> {
        // Boxed for the same reason as in `Server::run_boxed`.
        Box::pin(Self::open_with_retries(options))
    }

    async fn open_with_retries(options: StoreOptions) -> Result<Self, LaunchError> {
        let credentials = SharedCredentials::default();
        let clock = Clock::new();
        // The problem that was logged last, so that it is not repeated for each attempt.
        let mut logged = String::new();
        let mut was_missing = false;
        let end = clock.now().after(options.wait);
        loop {
            let error = match Self::try_open(&options, credentials.clone()).await {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            };
            let is_missing = matches!(error, LaunchError::StoreMissing);
            was_missing |= is_missing;
            // A new directory is briefly locked, and may have another owner, until its creator has finished.
            let is_appearing = was_missing
                && matches!(
                    error,
                    LaunchError::Directory(OpenError::InUse { .. } | OpenError::Io { .. })
                );
            if !(is_missing || is_appearing || error.is_transient()) || clock.now() >= end {
                return Err(error);
            }

            let problem = error.to_string();
            if problem != logged && error.is_transient() {
                tracing::warn!(problem, "waiting for the database");
            } else if problem != logged {
                tracing::warn!(problem, "waiting for the store to be mounted, restored or created");
            }
            logged = problem;
            clock.sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_open(options: &StoreOptions, credentials: SharedCredentials) -> Result<Self, LaunchError> {
        if !options.may_create && is_missing(&options.url, &credentials).await? {
            return Err(LaunchError::StoreMissing);
        }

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

/// Returns true if opening the store would create it. A memory store is never missing.
pub async fn is_store_missing(url: &StoreUrl) -> Result<bool, LaunchError> {
    is_missing(url, &SharedCredentials::default()).await
}

async fn is_missing(url: &StoreUrl, credentials: &SharedCredentials) -> Result<bool, LaunchError> {
    Ok(match url {
        StoreUrl::Memory => false,
        StoreUrl::File(dir) => file::is_missing(dir),
        StoreUrl::Postgres(url) => !postgres::exists(url, credentials).await?,
        StoreUrl::Etcd(url) => !etcd::exists(url, credentials).await?,
    })
}
