//! What the journal writer's two roles have in common: its options, and the state that outlasts a change of role.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use super::capacity::Capacity;
use super::driver::JournalDriver;
use super::inbox::Inbox;
use super::partition::Partition;
use super::status::WriterStatus;
use crate::store::failover::Failover;
use crate::store::settings::StoredSettings;
use crate::system::clock::Clock;
use crate::system::random::IdSource;

/// The active server steps down if it cannot commit an entry for this long. A standby takes over once the journal has
/// been idle for this long.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the writer appends an empty entry while its server loads a shared journal or opens its shards.
pub(super) const LOADING_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);

/// Properties of a journal store that depend on the driver or on the server.
#[derive(Clone)]
pub struct JournalOptions {
    /// The name of the store in `--store`.
    pub name: &'static str,
    /// A description for operators of which failures the records survive.
    pub durability: &'static str,
    /// The address at which clients reach this server.
    pub address: String,
    /// Returns the Unix time in seconds, from which the ticket and token counters are seeded.
    pub unix_seconds: fn() -> u64,
    /// True to run the writer on its own thread. Otherwise, it runs as an async task, and the driver must not block.
    /// A writer without its own thread starts no other threads either.
    pub has_thread: bool,
}

/// Why the writer stopped writing.
pub(super) enum Stop {
    Closed,
    /// The store has failed permanently, and the process must exit.
    Failed(String),
    /// This server must step down, because another server may be active now.
    Inactive {
        reason: String,
        /// True if the database was unresponsive, was full or returned an error, so it is possible that no other server
        /// has taken over.
        had_database_failure: bool,
    },
}

/// What the writer keeps in both roles.
pub(super) struct Writer<D> {
    pub(super) driver: Arc<D>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) status: Arc<WriterStatus>,
    pub(super) settings: Arc<StoredSettings>,
    pub(super) failover: Arc<Failover>,
    pub(super) options: JournalOptions,
    pub(super) partition: Option<Arc<Partition>>,
    pub(super) clock: Clock,
    pub(super) ids: IdSource,
    /// The current epoch of each shard. Commits with any other epoch are rejected. Epochs never decrease.
    pub(super) epochs: Vec<u64>,
    /// The measured throughput of the database.
    pub(super) capacity: Capacity,
    /// When the store became full, or `None` if it has space.
    pub(super) full_since: Option<Time>,
}

impl<D: JournalDriver> Writer<D> {
    /// Returns the partition name for an entry's header, or an empty string if the store is not partitioned.
    pub(super) fn partition_name(&self) -> &str {
        self.partition.as_ref().map_or("", |partition| partition.name())
    }

    /// Returns the duration of a write that has just succeeded or failed, and records it for the slow-commit warning.
    pub(super) fn record_write_time(&self, started: Time) -> Duration {
        let now = self.clock.now();
        let took = now.since(started);
        self.status.write_times.lock().record(took, now);
        took
    }

    /// Starts or stops rejecting new locks for lack of space, and logs the change.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.status.set_full(is_full);
        let now = self.clock.now();
        if is_full && self.full_since.is_none() {
            self.full_since = Some(now);
            tracing::error!(
                cause = self.driver.full_reason(),
                "the store is full; new lock requests are rejected until you free up space"
            );
        } else if !is_full && let Some(since) = self.full_since.take() {
            tracing::info!(duration = ?now.since(since), "the store has free space again; accepting new lock requests");
        }
    }

    /// Stops reporting a full store once another server is writing to it, because only that server can tell. Logs
    /// nothing, because the store may still be too full for new locks.
    pub(super) fn forget_full(&mut self) {
        self.status.set_full(false);
        self.full_since = None;
    }

    /// Tells operators and clients that this server cannot be active because the database is out of space.
    pub(super) fn report_full_database(&self) {
        let reason = self.driver.full_reason();
        if self.status.set_full_reason(Some(reason)) {
            tracing::error!(
                "{reason}; no server can grant or renew locks until you free up space (for etcd: compact, defragment and disarm the alarm)"
            );
        }
    }
}
