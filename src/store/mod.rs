//! Storage for the shards' records: the [`Store`] trait and its implementations.
//!
//! A store receives changes, commits them and reports the result. It does not depend on gRPC or streams. Every store
//! must pass the contract tests in `tests/support/src/store_contract.rs`.

mod credentials;
pub mod etcd;
mod failover;
pub mod file;
pub mod journal;
pub(crate) mod login_backoff;
mod login_probe;
mod logins;
pub(crate) mod maintenance;
pub mod memory;
pub mod postgres;
pub(crate) mod roster;
mod settings;
mod shard_records;
mod sizes;
mod types;

use std::sync::Arc;
use std::time::Duration;

use crate::sync::watch;
use journal::Partition;
use roster::Roster;
use settings::StoredSettings;

pub use credentials::SharedCredentials;
pub use failover::Failover;
pub(crate) use failover::{OpenStream, Successor};
pub use journal::JournalStore;
pub use logins::Logins;
pub use memory::MemoryStore;
pub(crate) use settings::IssuerKeys;
pub use settings::StoredAccess;
pub(crate) use shard_records::shrink_if_sparse;
pub use sizes::change_bytes;
pub use types::{
    AcquiredShard, BoxFuture, Commit, CommitCallback, CommitLimits, HistoryQuery, PastTicket, Role, StoreError,
    StoreLoad, StoreStatus, StoredHistory, StoredPause,
};
pub(crate) use types::{WakeFn, WakeOn};

/// Stores the records of all shards. Each shard has one writer at a time.
///
/// The server has two stores: [`MemoryStore`], and [`JournalStore`] for files and databases. Tests wrap them to inject
/// faults.
pub trait Store: Send + Sync + 'static {
    /// Returns the properties that do not change while the store is open.
    fn info(&self) -> &StoreInfo;

    /// Returns the store's current health and statistics. Never blocks on the disk or the database.
    fn status(&self) -> StoreStatus;

    /// Returns the free space for records in bytes, or `None` if it is unknown. May block on the disk.
    fn free_bytes(&self) -> Option<u64>;

    /// Returns whether the store can take a new lock request. `unsent` is the number of changes that the caller has not
    /// submitted yet.
    fn load(&self, unsent: usize) -> StoreLoad;

    /// Makes the caller the shard's only writer: increases the shard's epoch, and then returns its records.
    ///
    /// From then on, commits with an older epoch are rejected, including this server's own. An earlier commit with an
    /// unknown outcome therefore cannot take effect after the records have been read.
    fn acquire(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>>;

    /// Commits a shard's changes atomically. Unless [`StoreInfo::keeps_commit_order`] is true, the caller must wait for
    /// `callback` before starting the shard's next commit.
    fn commit(&self, commit: Commit, callback: CommitCallback);

    /// Lets shards commit to the memory store without a callback.
    fn as_memory(&self) -> Option<&MemoryStore>;

    /// Shows standbys that this server is alive, records how long it has been active, and persists
    /// [`StoreInfo::settings`]. Call this periodically.
    fn heartbeat(&self);

    /// Returns recently ended holds and waits. A store retains only a limited number of them.
    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<StoredHistory, StoreError>>;

    /// Returns a consistent copy of all records, for `ticketlock restore`.
    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>>;

    /// Replaces the invitations and removals, provided that `access` has the version after the stored one. Otherwise,
    /// fails with [`StoreError::Fenced`].
    fn set_access(&self, access: StoredAccess) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Returns the grant pause if this server is active and its store was just restored, or its records are in doubt
    /// after a rollback.
    fn pause(&self) -> Option<StoredPause>;

    /// Ends that pause, including for the next active server. The records stay in doubt.
    fn end_pause(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Records that lost commits no longer matter, because no ticket is in doubt. Until then, the store reports the
    /// loss again each time it is opened.
    fn end_doubt(&self);

    /// Finishes all pending commits and closes the store, so that it can be reopened and another server can take over
    /// immediately.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// The properties of a store that do not change while it is open.
#[derive(Clone)]
pub struct StoreInfo {
    /// A random ID assigned when the store was created. Clients use it to detect that the store was replaced and their
    /// locks are gone.
    pub id: [u8; 16],
    /// The name of the store in `--store`, in logs and in `GetServerInfo`.
    pub name: &'static str,
    /// True if the records outlive the process, so that locks and waiting requests survive a server restart.
    pub is_persistent: bool,
    pub limits: CommitLimits,
    /// True if a shard may have several commits in flight. The store must then let a commit succeed only if all earlier
    /// commits of the same epoch succeeded.
    pub keeps_commit_order: bool,
    /// The longest lease that may be committed without waiting for an fsync, or `None` if every commit waits for one.
    pub unsynced_lease_max: Option<Duration>,
    /// If committed changes may have been lost before the store was opened, the longest lease that they could contain.
    pub lost_lease_max: Option<Duration>,
    /// Set if the store is shared between servers. Even a reply that changes nothing must then wait for a commit,
    /// because another server may already have taken over.
    pub role: Option<watch::Receiver<Role>>,
    /// Set if the store is shared between servers.
    pub failover: Option<Arc<Failover>>,
    /// Set if the store is in a database, which also has the status of its servers.
    pub roster: Option<Arc<Roster>>,
    /// Set if this server owns only part of the keyspace.
    pub partition: Option<Arc<Partition>>,
    pub settings: Arc<StoredSettings>,
}

impl StoreInfo {
    /// Subscribes to this server's role, if the store is shared. The current role does not count as a change.
    #[must_use]
    pub fn role(&self) -> Option<watch::Receiver<Role>> {
        let mut role = self.role.clone()?;
        role.borrow_and_update();
        Some(role)
    }

    /// Returns true if all servers that clients can use read this store, so that invitations belong in it.
    pub(crate) fn shares_access(&self) -> bool {
        self.role.is_some() && self.partition.is_none()
    }

    #[must_use]
    pub fn partition(&self) -> Option<&Partition> {
        self.partition.as_deref()
    }
}
