//! The public types for key changes, as returned by watches and history queries.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::types::freeze::Freeze;
use crate::types::job_record::{Correction, JobSummary};
use crate::types::key_state::{LockInfo, MANUAL_ADDRESS};
use crate::types::refusal::{Obstacle, RefusedReason};
use crate::types::{LostReason, Mode, Outcome};

/// An event from a [`Watch`](crate::Watch).
#[derive(Clone, Debug, PartialEq)]
pub struct WatchEvent {
    /// The server shard that sent the event. Events are ordered within a shard. A shard is a subset of the server's
    /// keys.
    pub shard: u32,
    /// A counter that increases each time a server loads this event's shard (a subset of the keys), as after a restart
    /// or failover. Compare `(epoch, revision)` to order the changes of one shard.
    pub epoch: u64,
    /// A counter that increases with each change to this event's shard (a subset of the keys). It is comparable only
    /// between events with the same `shard` and `epoch`.
    pub revision: u64,
    /// The event's payload.
    pub change: WatchChange,
}

/// The payload of a [`WatchEvent`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchChange {
    /// The state of one key, as part of the snapshot.
    Snapshot(LockInfo),
    /// The snapshot of this shard (a subset of the server's keys) is complete.
    SnapshotEnd,
    /// The state of a key has changed.
    Changed(LockEvent),
    /// Your view of this event's shard (a subset of the keys) may be out of date. Discard what earlier events with the
    /// same `shard` told you, and rebuild it from the snapshot that follows.
    Resync,
}

/// A change to a key's holders or queue.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct LockEvent {
    /// The kind of change.
    pub kind: LockEventKind,
    /// The key that changed.
    pub key: String,
    /// The owner of the affected request.
    pub owner: String,
    /// The ticket number of the affected request.
    pub ticket: u64,
    /// The request's fencing token, if it has one.
    pub fencing_token: Option<u64>,
    /// The number of requests queued for the key after this change.
    pub waiters: u64,
    /// The mode of the request.
    pub mode: Mode,
    /// The metadata that the client attached to its request.
    pub metadata: BTreeMap<String, String>,
    /// The address of the client, as seen by the server.
    pub address: String,
    /// How the lock or queued request ended, if it did.
    pub end: Option<EventEnd>,
    /// If this job was skipped, the other job that had already succeeded or that superseded it.
    pub winner: Option<Box<JobSummary>>,
    /// Set if an operator had blocked new grants for the key when the wait timed out.
    pub freeze: Option<Box<Freeze>>,
    /// True if the request timed out while grants were paused after possible data loss.
    pub is_paused: bool,
    /// True if the holder was [stopped deliberately](crate::Guard::unlock_stopped), for example by SIGTERM.
    pub is_stopped: bool,
    /// Set if the job stopped and unlocked because an operator requested the lock's release.
    pub revoked: Option<Box<Revocation>>,
}

impl LockEvent {
    /// Returns true if the affected request is an operator's [manual hold](crate::ManualHold).
    #[must_use]
    pub fn is_manual(&self) -> bool {
        self.address == MANUAL_ADDRESS
    }
}

/// An operator's release request that caused a job to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revocation {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub message: String,
}

/// A history entry for a lock or queued request that has ended.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PastEvent {
    /// When the lock or request ended, on the server's clock.
    pub time: SystemTime,
    /// The time for which the lock was held, or for which the request waited if it was never granted.
    pub lasted: Duration,
    /// The event that ended the lock or request.
    pub event: LockEvent,
    /// Set if this is the [recorded run](crate::LockBuilder::record_run) of a job.
    pub run: Option<RecordedRun>,
    /// Set if this is a job that was skipped as duplicate or superseded. If it was skipped without queuing, the event's
    /// ticket number is 0.
    pub skipped: Option<JobSummary>,
    /// Set if this job should have run but never got its lock, for example because it timed out in the queue. Duplicate
    /// and superseded jobs set `skipped` instead.
    pub missed: Option<JobSummary>,
}

/// The details of a job run in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedRun {
    /// The job ID from [`LockBuilder::once`](crate::LockBuilder::once).
    pub once: Option<String>,
    /// The sequence number from [`LockBuilder::sequence`](crate::LockBuilder::sequence).
    pub sequence: Option<u64>,
    /// The pool members that the job held. See [`Guard::members`](crate::Guard::members). A pool is a semaphore with
    /// named permits, called members.
    pub members: Vec<String>,
    /// Set if an operator used [`forget`](crate::Client::forget) so that jobs can run again despite this run's success.
    /// The `once` and `sequence` fields still show what the job originally requested.
    pub correction: Option<Correction>,
}

/// How a lock or queued request ended.
#[derive(Clone, Debug, PartialEq)]
pub enum EventEnd {
    /// The holder released the lock and reported this outcome.
    Released(Outcome),
    /// The lock was lost rather than unlocked.
    Lost(LostReason),
    /// The request was not granted. Includes what blocked it, if known.
    Refused(RefusedReason, Option<Obstacle>),
}

/// The kind of a [`LockEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockEventKind {
    /// A request joined the queue.
    Queued,
    /// A request was granted the lock.
    Granted,
    /// A holder unlocked the key.
    Released,
    /// A lock's lease or `max_hold` limit expired.
    Expired,
    /// An operator revoked a lock.
    Revoked,
    /// A lock was lost because its holder disconnected.
    Disconnected,
    /// A request left the queue without being granted.
    Left,
    /// The server withdrew a grant that was not acknowledged in time.
    Withdrawn,
    /// A kind that this client version does not recognize.
    Unknown,
}

impl LockEventKind {
    /// Returns the kind as one lower-case word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Granted => "granted",
            Self::Released => "released",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Disconnected => "disconnected",
            Self::Left => "left",
            Self::Withdrawn => "withdrawn",
            Self::Unknown => "unknown",
        }
    }
}
