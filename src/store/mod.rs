//! Storage for the shards' records: the [`Store`] trait and its implementations.
//!
//! A store receives changes, commits them and reports the result. It does not depend on gRPC or streams. Every store
//! must pass the contract tests in `tests/support/src/store_contract.rs`.

mod credentials;
pub mod etcd;
pub mod file;
pub mod journal;
pub(crate) mod login_backoff;
mod login_probe;
pub(crate) mod maintenance;
pub mod memory;
pub mod postgres;
mod shard_records;
mod stored_extra;
mod types;

use std::collections::BTreeMap;
use std::time::Duration;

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
    AcquiredShard, BoxFuture, CommitCallback, CommitLimits, HistoryQuery, PastTicket, Role, StoreError, StoreUsage,
    change_bytes,
};

/// Stores the records of all shards. Each shard has one writer at a time.
pub trait Store: Send + Sync + 'static {
    /// A random ID assigned when the store was created. Clients use it to detect that the store was replaced and their
    /// locks are gone.
    fn store_id(&self) -> [u8; 16];

    /// The name of the store in `--store`, in logs and in `GetServerInfo`.
    fn name(&self) -> &'static str;

    /// A short description for operators of which failures the records survive.
    fn durability(&self) -> &'static str;

    /// The maximum size of a commit.
    fn limits(&self) -> CommitLimits;

    /// True if the records outlive the process, so that locks and waiting requests survive a server restart.
    fn is_persistent(&self) -> bool;

    /// True if there is no space for new locks. The server then rejects new requests, but existing locks can still be
    /// renewed and unlocked.
    fn is_full(&self) -> bool {
        false
    }

    /// True if the backlog of changes is so large that adding to it would delay renewals and unlocks. The server then
    /// rejects new requests. `unsent` is the number of changes that the caller has not submitted to the store yet.
    fn is_overloaded(&self, _unsent: usize) -> bool {
        false
    }

    /// True if the store persists all extras passed to [`commit_with_extras`](Self::commit_with_extras). Otherwise, the
    /// server rejects freezes, pools and promotions.
    fn keeps_definitions(&self) -> bool {
        false
    }

    /// Returns the store's statistics for metrics.
    fn usage(&self) -> StoreUsage {
        StoreUsage::default()
    }

    /// Returns this server's role if the store is shared between servers, and `None` otherwise.
    ///
    /// With a shared store, even a reply that changes nothing must wait for a commit, because another server may
    /// already have taken over.
    fn role(&self) -> Option<watch::Receiver<Role>> {
        None
    }

    /// Returns this server's partition if it owns only part of the keyspace.
    fn partition(&self) -> Option<&journal::Partition> {
        None
    }

    /// Returns the error that currently prevents this standby from using the store, if any.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Returns the health data for the server's warnings. Must not block on the disk or the database.
    #[doc(hidden)]
    fn condition(&self) -> StoreCondition {
        StoreCondition::default()
    }

    /// Reloads the database's password and certificate files and, if they changed, tests them by logging in. The error
    /// explains why they are unusable. After a rejected login, it is repeated without a new login until a backoff expires.
    #[doc(hidden)]
    fn reload_credentials(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Tests a new database login if this server is active and the hourly test or its retry is due. Call this every few
    /// seconds. A rejection shows up in [`condition`](Self::condition).
    #[doc(hidden)]
    fn probe_login(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Lets [`reload_credentials`](Self::reload_credentials) and [`probe_login`](Self::probe_login) retry a rejected
    /// login even if their backoff has not expired.
    #[doc(hidden)]
    fn reset_login_backoff(&self) {}

    /// Sets the digest of this server's access file, so that a standby can warn if the active server's file differs.
    #[doc(hidden)]
    fn set_access_digest(&self, _digest: u64) {}

    /// Sets the monitored jobs, as a map from each job's key to the Unix time in seconds at which this server started
    /// monitoring it. The active server persists them with its next heartbeat. Keys that are already stored keep their
    /// timestamps.
    #[doc(hidden)]
    fn set_monitored_jobs(&self, _listed_at: BTreeMap<String, u64>) {}

    /// Returns the persisted Unix time in seconds at which monitoring of this job started.
    #[doc(hidden)]
    fn monitored_since(&self, _key: &str) -> Option<u64> {
        None
    }

    /// Shows standbys that this server is alive, and records how long it has been active. Call this periodically.
    fn heartbeat(&self) {}

    /// Makes the caller the shard's only writer: increases the shard's epoch, and then returns its records.
    ///
    /// From then on, commits with an older epoch are rejected, including this server's own. An earlier commit with an
    /// unknown outcome therefore cannot take effect after the records have been read.
    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>>;

    /// Returns how long each of a shard's tickets had been holding or waiting when the shard was acquired. Tickets of
    /// unknown age are omitted.
    fn take_ages(&self, _shard: u32) -> Vec<(TicketId, Duration)> {
        Vec::new()
    }

    /// Returns the extras that a shard had when it was acquired, or `None` if this store does not keep extras.
    fn take_extras(&self, _shard: u32) -> Option<ShardExtras> {
        None
    }

    /// Commits `changes` atomically and in order. `epoch` is the value returned by
    /// [`acquire_shard`](Self::acquire_shard). Unless `keeps_commit_order` is true, the caller must wait for `callback`
    /// before starting the shard's next commit.
    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback);

    /// Like [`commit`](Self::commit), but also persists extras, each paired with the index of its change in `changes`.
    /// A store that ignores them loses job runs and `revoke --within` deadlines on restart.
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

    /// Returns the longest lease that may be committed without waiting for an fsync, or `None` if every commit waits
    /// for one.
    #[doc(hidden)]
    fn unsynced_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Like [`commit_with_extras`](Self::commit_with_extras), but a power loss may undo this commit together with all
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

    /// If committed changes may have been lost before the store was opened, returns the longest lease that they could
    /// contain.
    #[doc(hidden)]
    fn lost_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Returns how many times this server has detected a rollback, in which its shared database lost committed changes.
    #[doc(hidden)]
    fn rollbacks(&self) -> u64 {
        0
    }

    /// Returns the remaining grant pause, which may be zero, if this server is active and its store was just
    /// restored, or its records are in doubt after a rollback.
    #[doc(hidden)]
    fn pause_after_rollback(&self) -> Option<Duration> {
        None
    }

    /// Returns true if a restore is the only reason for that pause, so that no record is in doubt.
    #[doc(hidden)]
    fn is_restore_pause(&self) -> bool {
        false
    }

    /// Ends the grant pause after a rollback, including for the next active server. The records stay in doubt.
    #[doc(hidden)]
    fn end_pause_after_rollback(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Records that lost commits no longer matter, because no ticket is in doubt. Until then, the store reports the
    /// loss again each time it is opened.
    #[doc(hidden)]
    fn end_doubt(&self) {}

    /// True if a shard may have several commits in flight. The store must then let a commit succeed only if all earlier
    /// commits of the same epoch succeeded.
    fn keeps_commit_order(&self) -> bool {
        false
    }

    /// Lets shards commit to the memory store without a callback.
    #[doc(hidden)]
    fn as_memory(&self) -> Option<&MemoryStore> {
        None
    }

    /// Returns recently ended holds and waits, newest first. A store retains only a limited number of them.
    fn history(&self, _query: HistoryQuery) -> BoxFuture<'_, Result<Vec<PastTicket>, StoreError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Returns the Unix time in seconds up to which the history for this query may be incomplete, or `None` if it is
    /// complete. The default implementation reports that anything may be missing.
    fn history_gap(&self, _query: HistoryQuery) -> BoxFuture<'_, Result<Option<u64>, StoreError>> {
        Box::pin(std::future::ready(Ok(Some(u64::MAX))))
    }

    /// Returns a consistent copy of all records, for `ticketlock restore`.
    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let text = format!("the {} store does not support backups", self.name());
        Box::pin(std::future::ready(Err(StoreError::Unavailable(text))))
    }

    /// Finishes all pending commits and closes the store, so that it can be reopened and another server can take over
    /// immediately.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
