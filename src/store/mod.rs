//! Stores for the records of the shards: the [`Store`] trait and its implementations.
//!
//! A store receives changes, commits them, and reports the result. It does not depend on gRPC, streams or tasks. All stores must
//! pass the same tests, `tests/support/src/store_contract.rs`.

pub mod etcd;
pub mod file;
pub mod journal;
pub mod memory;
pub mod postgres;
mod shard_records;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::options::RequestOptions;
use ticketlock_core::record::{Change, EndReason, Records, TicketEnd};
use ticketlock_core::types::{LockSpec, LostReason, TicketId, Token};

use crate::sync::{oneshot, watch};

pub use journal::JournalStore;
pub use memory::MemoryStore;
pub(crate) use shard_records::shrink_if_sparse;

/// A boxed future, which makes [`Store`] usable as a trait object.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The space of a store, and its failed attempts to write.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreUsage {
    /// The free space for records in bytes, or `None` if it is unknown.
    pub free_bytes: Option<u64>,
    /// The size of all entries that are needed to load the store.
    pub used_bytes: u64,
    /// The number of writes that were repeated because their result was unknown.
    pub repeated_writes: u64,
}

/// Stores the records of all shards. Each shard has one writer at a time.
pub trait Store: Send + Sync + 'static {
    /// A random id that was assigned when the store was created. Clients use it to detect that locks were lost with a store.
    fn store_id(&self) -> [u8; 16];

    /// The name of the store in `--store`, in logs and in `GetServerInfo`.
    fn name(&self) -> &'static str;

    /// A short text for operators that describes which failures the records survive.
    fn durability(&self) -> &'static str;

    /// The maximum size of a commit.
    fn limits(&self) -> CommitLimits;

    /// True if the records survive the end of the process. Locks and waiting requests are then kept when the server is restarted.
    fn is_persistent(&self) -> bool;

    /// True if there is no space for new locks. The server refuses new requests then, but existing locks can be renewed and
    /// unlocked.
    fn is_full(&self) -> bool {
        false
    }

    /// True if so many changes wait that further ones would delay renewals and unlocks. The server refuses new requests then.
    /// `unsent` is the number of changes that the caller could not pass to the store yet.
    fn is_overloaded(&self, _unsent: usize) -> bool {
        false
    }

    /// Returns false if the records of this store would lose a lasting option. The server refuses such a request.
    fn can_keep(&self, options: &RequestOptions) -> bool {
        options.fit_into_records()
    }

    /// Returns what the metrics show about the store.
    fn usage(&self) -> StoreUsage {
        StoreUsage::default()
    }

    /// Returns the role of this server if other servers can use the same store, and `None` otherwise.
    ///
    /// With such a store, replies without changes must also be confirmed by a commit, because another server may already have
    /// taken over.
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

    /// Shows other servers that this one is working, and records the time in which it was active. Call this in regular intervals.
    fn heartbeat(&self) {}

    /// Makes the caller the only writer of a shard: increases its epoch, and then returns its records.
    ///
    /// From then on, commits with earlier epochs are refused, also those of this server. So an earlier commit with an unknown
    /// result can no longer take effect after the records were read.
    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>>;

    /// Returns for how long the tickets of a shard had held their locks or had waited when it was acquired, as far as that is known.
    fn take_ages(&self, _shard: u32) -> Vec<(TicketId, Duration)> {
        Vec::new()
    }

    /// Commits all changes in their order, or none of them. `epoch` is that of [`acquire_shard`](Self::acquire_shard). The caller
    /// must not start the next commit of a shard before `callback` was called, unless the store keeps their order.
    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback);

    /// True if a shard may have several commits in progress. A commit must then only succeed if all earlier ones of its epoch have.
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

    /// Returns a consistent copy of all records, for `ticketlock restore`.
    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let text = format!("the {} store does not support backups", self.name());
        Box::pin(std::future::ready(Err(StoreError::Unavailable(text))))
    }

    /// Completes all earlier commits, and releases the store, so that it can be opened again, and another server can take over at
    /// once.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// A hold or a wait that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastTicket {
    /// The wall clock time of its end, in seconds since 1970.
    pub unix_seconds: u64,
    pub ticket: TicketId,
    /// The fencing token, if the request was granted.
    pub token: Option<Token>,
    pub spec: Arc<LockSpec>,
    pub end: TicketEnd,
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
    fn matches(&self, key: &str) -> bool {
        match &self.key {
            Some(wanted) => **wanted == *key,
            None => key.starts_with(&*self.prefix),
        }
    }

    /// Combines the results of several shards.
    fn merge(&self, mut found: Vec<PastTicket>) -> Vec<PastTicket> {
        found.sort_by_key(|past| std::cmp::Reverse(past.unix_seconds));
        found.truncate(self.limit);
        found
    }
}

/// The role of a server that shares its store with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// This server serves requests.
    Active,
    /// This server takes over if the active one stops.
    Standby {
        /// The address at which clients reach the active server, or an empty text if it is unknown.
        active_address: Arc<str>,
    },
}

/// The result of [`Store::acquire_shard`].
#[derive(Clone, Debug)]
pub struct AcquiredShard {
    /// The epoch for commits. It is greater than all earlier epochs of the shard.
    pub epoch: u64,
    pub records: Records,
}

/// Reports the result of a commit. If it is dropped, the result counts as unknown.
///
/// A store may call it at once or later, and from any thread.
#[must_use = "dropping it reports an unknown result"]
pub struct CommitCallback(Option<ReportFn>);

type ReportFn = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

impl CommitCallback {
    /// Creates a callback that calls `report` once.
    pub fn new(report: impl FnOnce(Result<(), StoreError>) + Send + 'static) -> Self {
        Self(Some(Box::new(report)))
    }

    /// Returns a callback, and a future that waits for its result.
    pub fn channel() -> (Self, impl Future<Output = Result<(), StoreError>> + Send + 'static) {
        let (sender, result) = oneshot::channel();
        let callback = Self::new(|result| drop(sender.send(result)));
        (
            callback,
            async move { result.await.unwrap_or_else(|_| Err(unreported())) },
        )
    }

    pub fn report(mut self, result: Result<(), StoreError>) {
        if let Some(report) = self.0.take() {
            report(result);
        }
    }
}

impl Drop for CommitCallback {
    fn drop(&mut self) {
        if let Some(report) = self.0.take() {
            report(Err(unreported()));
        }
    }
}

fn unreported() -> StoreError {
    StoreError::Unknown("the store did not report the result of the commit".to_owned())
}

/// The maximum size of a commit. The changes of one command are never split, so both limits must be sufficient for any command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitLimits {
    /// The maximum number of changes.
    pub changes_max: usize,
    /// The maximum size in bytes, according to [`change_bytes`].
    pub bytes_max: usize,
}

impl CommitLimits {
    /// For stores without limits.
    pub const UNLIMITED: Self = Self {
        changes_max: usize::MAX,
        bytes_max: usize::MAX,
    };
}

/// The error of a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The shard was acquired again, by another server or this one. Nothing was written, and further commits with this epoch will
    /// be refused.
    #[error("fenced: the shard was acquired by another server")]
    Fenced,
    /// This server is not the active one. Nothing was written.
    #[error("this server is not the active one")]
    NotActive,
    /// The store cannot be reached, or has refused the request. Nothing was written.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The changes may have been written. The result is known when the shard is acquired again.
    #[error("result unknown: {0}")]
    Unknown(String),
    /// The records cannot be read.
    #[error("corrupt: {0}")]
    Corrupt(String),
}

/// The estimated size of a change in a store. The actual size is never larger.
#[must_use]
pub fn change_bytes(change: &Change) -> usize {
    /// The size of all numbers and lengths of a record.
    const RECORD_OVERHEAD: usize = 128;
    /// The size of all numbers of a claim.
    const CLAIM_BYTES: usize = 32;
    let text = match change {
        Change::Mark(_) | Change::DeleteEnd(_) | Change::DeleteDelay(_) => 0,
        Change::DeleteTicket(_, end) => end.outcome.note.len() + end.reason.as_ref().map_or(0, reason_bytes),
        Change::PutTicket(ticket) => {
            // Each re-entry has its own request.
            let reentries = ticket.claims.iter().filter(|it| !Arc::ptr_eq(&it.spec, &ticket.spec));
            let requests = spec_bytes(&ticket.spec) + reentries.map(|it| spec_bytes(&it.spec)).sum::<usize>();
            let note = ticket.hold.as_ref().map_or(0, |hold| hold.previous_outcome.note.len());
            requests + note + ticket.claims.len() * CLAIM_BYTES
        }
        Change::PutEnd(end) => end.key.len() + end.owner.len() + reason_bytes(&end.end),
        Change::PutOutcome(outcome) => outcome.key.len() + outcome.outcome.note.len(),
        Change::DeleteOutcome(key) => key.len(),
        Change::PutDelay(delay) => delay.key.len() + delay.owner.len(),
    };
    RECORD_OVERHEAD + text
}

fn spec_bytes(spec: &LockSpec) -> usize {
    /// The size of the request id, and of all numbers and lengths.
    const SPEC_OVERHEAD: usize = 128;
    let metadata = spec.metadata.iter().map(|(name, value)| name.len() + value.len() + 16);
    let client = spec.client.as_deref().map_or(0, str::len);
    SPEC_OVERHEAD + spec.key.len() + spec.owner.len() + client + metadata.sum::<usize>()
}

fn reason_bytes(reason: &EndReason) -> usize {
    match reason {
        EndReason::Lost(LostReason::Revoked { by, message }) => by.len() + message.len(),
        _ => 0,
    }
}
