//! Argument and result types of the `Store` trait.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::control::Notice;
use ticketlock_core::record::{Change, Records};
use ticketlock_core::types::{LockSpec, TicketEnd, TicketId, Token};
use ticketlock_input::validity::Validity;

use super::maintenance::MaintenanceTask;
use crate::sync::oneshot;

/// A boxed future, which makes [`Store`](super::Store) usable as a trait object.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A snapshot of a store's health, from which the server derives its warnings and metrics.
#[derive(Clone, Debug, Default)]
pub struct StoreStatus {
    /// A short description for operators of which failures the records survive.
    pub durability: &'static str,
    /// True if there is no space for new locks.
    pub is_full: bool,
    /// The error that currently prevents this standby from using the store.
    pub problem: Option<String>,
    /// The total size of the entries needed to load the store.
    pub used_bytes: u64,
    /// The number of writes that were retried because their outcome was unknown.
    pub repeated_writes: u64,
    /// How many times this server has detected a rollback, in which its shared database lost committed changes.
    pub rollbacks: u64,
    /// How long the current write has been running, if it is hung.
    pub(crate) hanging_write: Option<Duration>,
    /// The duration of the latest slow write, if several recent writes were slow.
    pub(crate) slow_write: Option<Duration>,
    /// Why this standby would be unable to write to its database after a takeover.
    pub(crate) write_obstacle: Option<String>,
    /// True if this standby has read all but the latest entries of the journal.
    pub(crate) is_caught_up: bool,
    /// True once this server has caught up with a shared journal, or has been active on it.
    pub(crate) has_loaded: bool,
    /// True if this server took over a shared store from a server with a different address.
    pub(crate) is_take_over: bool,
    /// Set while no server can be active, because the shared database rejects every write for lack of space.
    pub(crate) full_reason: Option<&'static str>,
    /// The store's background tasks that keep failing, each with its latest error.
    pub(crate) failing_tasks: Vec<(MaintenanceTask, String)>,
    /// True if a pooler has moved one of this server's connections to another database session.
    pub(crate) has_transaction_pooler: bool,
    /// The validity period of the client certificate that this server presents to its database.
    pub(crate) client_certificate: Option<Validity>,
}

/// Whether a store can take new lock requests. Existing locks can always be renewed and unlocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreLoad {
    Normal,
    /// The backlog of changes is so large that adding to it would delay renewals and unlocks.
    Overloaded,
    /// There is no space for new locks.
    Full,
}

/// The grant pause after a restore or a rollback.
#[derive(Clone, Copy, Debug)]
pub struct StoredPause {
    /// Zero if the pause is over, but tickets may still be in doubt.
    pub left: Duration,
    /// True if a restore is the only reason for the pause, so that no ticket is in doubt.
    pub is_after_restore: bool,
}

/// The result of [`Store::history`](super::Store::history).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredHistory {
    /// Newest first.
    pub tickets: Vec<PastTicket>,
    /// The Unix time in seconds up to which tickets may be missing, or `None` if the history is complete.
    pub gap: Option<u64>,
}

/// A hold or a wait that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastTicket {
    /// When the hold or wait ended, as Unix time in seconds.
    pub unix_seconds: u64,
    pub ticket: TicketId,
    /// The fencing token, if the request was granted.
    pub token: Option<Token>,
    pub spec: Arc<LockSpec>,
    pub end: TicketEnd,
    pub cause: Option<Arc<Cause>>,
    /// True for a run that was stopped on purpose.
    pub is_stopped: bool,
    /// The operator's revoke request that stopped the run, if any.
    pub revoked: Option<Arc<Notice>>,
}

/// Selects the history of one key or of several.
#[derive(Clone, Debug)]
pub struct HistoryQuery {
    /// The shard of `key`, or `None` for all shards.
    pub shard: Option<u32>,
    /// Only this key, or `None` for all keys that begin with `prefix`.
    pub key: Option<Arc<str>>,
    pub prefix: Arc<str>,
    pub limit: usize,
}

impl HistoryQuery {
    pub(super) fn includes_shard(&self, shard: u32) -> bool {
        self.shard.is_none_or(|wanted| wanted == shard)
    }

    pub(super) fn matches(&self, key: &str) -> bool {
        match &self.key {
            Some(wanted) => **wanted == *key,
            None => key.starts_with(&*self.prefix),
        }
    }

    /// Merges the results from several shards, and applies the limit.
    pub(super) fn merge(&self, of_shards: impl Iterator<Item = StoredHistory>) -> StoredHistory {
        let mut all = StoredHistory::default();
        for history in of_shards {
            all.tickets.extend(history.tickets);
            all.gap = all.gap.max(history.gap);
        }
        all.tickets.sort_by_key(|ended| std::cmp::Reverse(ended.unix_seconds));
        all.tickets.truncate(self.limit);
        all
    }
}

/// The role of a server that shares its store with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// This server serves requests.
    Active,
    /// This server takes over if the active one stops.
    Standby {
        /// The address at which clients reach the active server, or an empty string if it is unknown.
        active_address: Arc<str>,
    },
}

/// The result of [`Store::acquire`](super::Store::acquire).
#[derive(Clone, Debug)]
pub struct AcquiredShard {
    /// The epoch for commits. It is greater than all earlier epochs of the shard.
    pub epoch: u64,
    pub records: Records,
}

/// Changes of one shard that are stored atomically.
#[derive(Debug)]
pub struct Commit {
    pub shard: u32,
    /// The value that [`Store::acquire`](super::Store::acquire) returned.
    pub epoch: u64,
    pub changes: Vec<Change>,
    /// False if a power loss may undo this commit, together with all later ones.
    pub needs_sync: bool,
}

impl Commit {
    /// Creates a commit that waits for its fsync.
    #[must_use]
    pub fn new(shard: u32, epoch: u64, changes: Vec<Change>) -> Self {
        Self {
            shard,
            epoch,
            changes,
            needs_sync: true,
        }
    }
}

/// Reports the result of a commit. Dropping it without reporting counts as an unknown outcome.
///
/// A store may invoke it immediately or later, from any thread.
#[must_use = "call `report` on this callback; otherwise the server cannot tell whether the commit succeeded"]
pub struct CommitCallback(Option<ReportFn>);

type ReportFn = Box<dyn FnOnce(Result<(), StoreError>) -> Option<WakeFn> + Send>;
/// Wakes the receiver so that it processes the results reported so far.
pub(crate) type WakeFn = Box<dyn FnOnce(WakeOn) + Send>;

/// Where a receiver processes commit results.
#[derive(Clone, Copy)]
pub(crate) enum WakeOn {
    Task,
    /// The receiver locks shards, so the caller must not hold any mutex.
    ThisThread,
}

impl CommitCallback {
    /// Creates a callback that calls `report` once.
    pub fn new(report: impl FnOnce(Result<(), StoreError>) + Send + 'static) -> Self {
        Self::with_wake(|result| {
            report(result);
            None
        })
    }

    /// Like [`new`](Self::new), but `report` can return a wake function. The receiver does not process the result until
    /// that function is called.
    pub(crate) fn with_wake(report: impl FnOnce(Result<(), StoreError>) -> Option<WakeFn> + Send + 'static) -> Self {
        Self(Some(Box::new(report)))
    }

    /// Returns a callback, and a future that waits for its result.
    pub fn channel() -> (Self, impl Future<Output = Result<(), StoreError>> + Send + 'static) {
        let (sender, result) = oneshot::channel();
        let callback = Self::new(|result| drop(sender.send(result)));
        let reported = async move { result.await.unwrap_or_else(|_| Err(unreported())) };
        (callback, reported)
    }

    pub fn report(self, result: Result<(), StoreError>) {
        if let Some(wake) = self.report_without_wake(result) {
            wake(WakeOn::Task);
        }
    }

    /// Reports the result, but leaves waking the receiver to the caller. A store can then report several results first,
    /// so that the receiver sends their events in one batch.
    #[must_use = "call the returned function after reporting the last commit result, to wake the receiving task"]
    pub(crate) fn report_without_wake(mut self, result: Result<(), StoreError>) -> Option<WakeFn> {
        let report = self.0.take()?;
        report(result)
    }
}

impl Drop for CommitCallback {
    fn drop(&mut self) {
        let Some(report) = self.0.take() else { return };
        if let Some(wake) = report(Err(unreported())) {
            wake(WakeOn::Task);
        }
    }
}

fn unreported() -> StoreError {
    StoreError::Unknown("the store did not report the result of the commit".to_owned())
}

/// The maximum size of a commit. A command's changes are never split across commits, so both limits must be large
/// enough for any single command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitLimits {
    /// The maximum number of changes.
    pub changes_max: usize,
    /// The maximum size in bytes, according to [`change_bytes`](super::change_bytes).
    pub bytes_max: usize,
}

impl CommitLimits {
    /// For stores without limits.
    pub const UNLIMITED: Self = Self {
        changes_max: usize::MAX,
        bytes_max: usize::MAX,
    };
}

/// An error from a store operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The shard has since been acquired again, by this server or another. Nothing was written, and later commits with
    /// this epoch will also be rejected.
    #[error("write rejected: this server or another server has reloaded the shard from the store")]
    Fenced,
    /// This server is not the active one. Nothing was written.
    #[error("this server is not active")]
    NotActive,
    /// The store is unreachable or rejected the request. Nothing was written.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The changes may or may not have been written. Acquiring the shard again reveals the outcome.
    #[error("write outcome unknown: {0}")]
    Unknown(String),
    /// The records cannot be read.
    #[error("corrupt data: {0}")]
    Corrupt(String),
}
