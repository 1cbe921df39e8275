//! Stores for the records of the shards: the [`Store`] trait and its implementations.
//!
//! A store receives changes, commits them, and reports the result. It does not depend on gRPC, streams or tasks. All
//! stores must pass the same tests, `tests/support/src/store_contract.rs`.

mod credentials;
pub mod etcd;
pub mod file;
pub mod journal;
pub(crate) mod maintenance;
pub mod memory;
pub mod postgres;
mod shard_records;
mod types;

use std::collections::BTreeMap;
use std::time::Duration;

use ticketlock_core::options::RequestOptions;
use ticketlock_core::record::{Change, Extra, ShardExtras};
use ticketlock_core::types::TicketId;

use crate::sync::watch;

#[doc(hidden)]
pub use credentials::SharedCredentials;
pub use journal::JournalStore;
pub use memory::MemoryStore;
pub(crate) use shard_records::shrink_if_sparse;
#[doc(hidden)]
pub use types::StoreCondition;
pub(crate) use types::WakeFn;
pub(crate) use types::extra_bytes;
pub use types::{
    AcquiredShard, BoxFuture, CommitCallback, CommitLimits, ExplainedTicket, HistoryQuery, PastTicket, Role,
    StoreError, StoreUsage, change_bytes,
};

/// Stores the records of all shards. Each shard has one writer at a time.
pub trait Store: Send + Sync + 'static {
    /// A random id that was assigned when the store was created. Clients use it to detect that locks were lost with a
    /// store.
    fn store_id(&self) -> [u8; 16];

    /// The name of the store in `--store`, in logs and in `GetServerInfo`.
    fn name(&self) -> &'static str;

    /// A short text for operators that describes which failures the records survive.
    fn durability(&self) -> &'static str;

    /// The maximum size of a commit.
    fn limits(&self) -> CommitLimits;

    /// True if the records survive the end of the process. Locks and waiting requests are then kept when the server is
    /// restarted.
    fn is_persistent(&self) -> bool;

    /// True if there is no space for new locks. The server refuses new requests then, but existing locks can be renewed
    /// and unlocked.
    fn is_full(&self) -> bool {
        false
    }

    /// True if so many changes wait that further ones would delay renewals and unlocks. The server refuses new requests
    /// then. `unsent` is the number of changes that the caller could not pass to the store yet.
    fn is_overloaded(&self, _unsent: usize) -> bool {
        false
    }

    /// Returns false if the records of this store would lose a lasting option. The server refuses such a request.
    fn can_keep(&self, options: &RequestOptions) -> bool {
        options.fit_into_records()
    }

    /// True if the store keeps all extras of [`commit_with_extras`](Self::commit_with_extras). Otherwise the server
    /// refuses freezes, pools and promotions.
    fn keeps_definitions(&self) -> bool {
        false
    }

    /// Returns what the metrics show about the store.
    fn usage(&self) -> StoreUsage {
        StoreUsage::default()
    }

    /// Returns the role of this server if other servers can use the same store, and `None` otherwise.
    ///
    /// With such a store, replies without changes must also be confirmed by a commit, because another server may
    /// already have taken over.
    fn role(&self) -> Option<watch::Receiver<Role>> {
        None
    }

    /// Returns the partition of this server if it only owns a part of the keys.
    fn partition(&self) -> Option<&journal::Partition> {
        None
    }

    /// Returns the present reason why a standby server cannot use the store, if there is one.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Returns what the warnings of the server are based on. It must not wait for the disk or the database.
    #[doc(hidden)]
    fn condition(&self) -> StoreCondition {
        StoreCondition::default()
    }

    /// Reloads the files with the database's password and certificates, and tests changed ones with a login. The error
    /// says why they cannot be used.
    #[doc(hidden)]
    fn reload_credentials(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Tells the store the digest of this server's access file, so that a standby can warn if that of the active server
    /// differs.
    #[doc(hidden)]
    fn set_access_digest(&self, _digest: u64) {}

    /// Tells the store the keys of the monitored jobs, and when this server has listed each, in seconds since 1970. The
    /// next heartbeat of the active server stores them. Keys that are already stored keep their times.
    #[doc(hidden)]
    fn set_monitored_jobs(&self, _listed_at: BTreeMap<String, u64>) {}

    /// Returns the stored time at which a monitored job was listed.
    #[doc(hidden)]
    fn monitored_since(&self, _key: &str) -> Option<u64> {
        None
    }

    /// Shows other servers that this one is working, and records the time in which it was active. Call this in regular
    /// intervals.
    fn heartbeat(&self) {}

    /// Makes the caller the only writer of a shard: increases its epoch, and then returns its records.
    ///
    /// From then on, commits with earlier epochs are refused, also those of this server. So an earlier commit with an
    /// unknown result can no longer take effect after the records were read.
    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>>;

    /// Returns for how long the tickets of a shard had held their locks or had waited when it was acquired, as far as
    /// that is known.
    fn take_ages(&self, _shard: u32) -> Vec<(TicketId, Duration)> {
        Vec::new()
    }

    /// Returns the extras that a shard had when it was acquired, or `None` if this store does not keep extras.
    fn take_extras(&self, _shard: u32) -> Option<ShardExtras> {
        None
    }

    /// Commits all changes in their order, or none of them. `epoch` is that of [`acquire_shard`](Self::acquire_shard).
    /// The caller must not start the next commit of a shard before `callback` was called, unless the store keeps their
    /// order.
    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback);

    /// As [`commit`](Self::commit), with the extras of some changes, by their index in `changes`. A store that leaves
    /// them out forgets the runs of jobs, and the deadline of `revoke --within`, at a restart.
    fn commit_with_extras(
        &self,
        shard: u32,
        epoch: u64,
        changes: Vec<Change>,
        _extras: Vec<(usize, Extra)>,
        callback: CommitCallback,
    ) {
        self.commit(shard, epoch, changes, callback);
    }

    /// Returns the longest lease that may be confirmed before its sync, or `None` if the store syncs each commit first.
    #[doc(hidden)]
    fn unsynced_lease_max(&self) -> Option<Duration> {
        None
    }

    /// As [`commit_with_extras`](Self::commit_with_extras), but a power loss may undo the commit, together with all
    /// later ones.
    #[doc(hidden)]
    fn commit_unsynced(
        &self,
        shard: u32,
        epoch: u64,
        changes: Vec<Change>,
        extras: Vec<(usize, Extra)>,
        callback: CommitCallback,
    ) {
        self.commit_with_extras(shard, epoch, changes, extras, callback);
    }

    /// If the store may have lost confirmed commits before it was opened, returns the longest lease in them.
    #[doc(hidden)]
    fn lost_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Returns how often this server has found that its shared database has lost confirmed commits.
    #[doc(hidden)]
    fn rollbacks(&self) -> u64 {
        0
    }

    /// If this server is active with records that are in doubt after such a loss, returns the time for which it must
    /// still grant nothing, which may be zero.
    #[doc(hidden)]
    fn pause_after_rollback(&self) -> Option<Duration> {
        None
    }

    /// Sets that time to zero, also for the next server. The records stay in doubt.
    #[doc(hidden)]
    fn end_pause_after_rollback(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Records that the lost commits have no effect any more. Until then, the store also reports them when it is opened
    /// again.
    #[doc(hidden)]
    fn end_doubt(&self) {}

    /// True if a shard may have several commits in progress. A commit must then only succeed if all earlier ones of its
    /// epoch have.
    fn keeps_commit_order(&self) -> bool {
        false
    }

    /// Lets shards commit to the memory store without a callback.
    #[doc(hidden)]
    fn as_memory(&self) -> Option<&MemoryStore> {
        None
    }

    /// Returns the latest holds and waits that have ended, the latest first. A store keeps a limited number of them.
    fn history(&self, _query: HistoryQuery) -> BoxFuture<'_, Result<Vec<PastTicket>, StoreError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// As [`history`](Self::history), with what the extras of the commits have said about these ends.
    fn explained_history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Vec<ExplainedTicket>, StoreError>> {
        let history = self.history(query);
        Box::pin(async move { Ok(history.await?.into_iter().map(ExplainedTicket::from).collect()) })
    }

    /// Returns the time up to which the history may lack ends that match the query, in seconds since 1970, or `None` if
    /// it is complete. By default, any end may be missing.
    fn history_gap(&self, _query: HistoryQuery) -> BoxFuture<'_, Result<Option<u64>, StoreError>> {
        Box::pin(std::future::ready(Ok(Some(u64::MAX))))
    }

    /// Returns a consistent copy of all records, for `ticketlock restore`.
    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let text = format!("the {} store does not support backups", self.name());
        Box::pin(std::future::ready(Err(StoreError::Unavailable(text))))
    }

    /// Completes all earlier commits, and releases the store, so that it can be opened again, and another server can
    /// take over at once.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
