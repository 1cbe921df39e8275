//! The changes of keys, as returned by a watch or by the history.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::types::control::Freeze;
use crate::types::job_record::{Correction, JobSummary};
use crate::types::refusal::{Obstacle, RefusedReason};
use crate::types::{LockInfo, LostReason, Mode, Outcome};

/// A message of a [`Watch`](crate::Watch).
#[derive(Clone, Debug, PartialEq)]
pub struct WatchEvent {
    /// The shard of the server that sent it. Messages are ordered within a shard.
    pub shard: u32,
    /// Increases each time a server takes the shard over.
    pub epoch: u64,
    /// Increases with each change within an epoch.
    pub revision: u64,
    /// The content of the message.
    pub change: WatchChange,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum WatchChange {
    /// The state of one key, as part of the snapshot.
    Snapshot(LockInfo),
    /// The snapshot of this shard is complete.
    SnapshotEnd,
    /// The state of a key has changed.
    Changed(LockEvent),
    /// Discard everything known about this shard. A new snapshot follows.
    Resync,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq)]
pub struct LockEvent {
    /// The kind of change.
    pub kind: LockEventKind,
    /// The key that changed.
    pub key: String,
    /// The owner of the ticket.
    pub owner: String,
    /// The ticket that the change is about.
    pub ticket: u64,
    /// The fencing token of the ticket, if it has one.
    pub fencing_token: Option<u64>,
    /// The number of tickets that wait for the key after this change.
    pub waiters: u64,
    /// The mode of the request.
    pub mode: Mode,
    /// The metadata that the client attached to its request.
    pub metadata: BTreeMap<String, String>,
    /// The address of the client, as seen by the server.
    pub address: String,
    /// The reason for the end of the hold or of the wait, if it has ended.
    pub end: Option<EventEnd>,
}

/// The facts about the end of a lock or a wait that [`LockEvent`] does not contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventDetails {
    /// The request or the run because of which this one was skipped.
    pub winner: Option<JobSummary>,
    /// Set if the key was frozen when the wait timed out.
    pub freeze: Option<Freeze>,
    /// True if the server granted nothing when the wait timed out, because it may have forgotten locks. Servers up to
    /// version 0.5.0 do not report this.
    pub is_paused: bool,
    /// True if the work was [stopped on purpose](crate::Guard::unlock_stopped).
    pub is_stopped: bool,
    /// Set if a run has stopped and unlocked because an operator has asked for its lock.
    pub revoked: Option<Revocation>,
}

/// The request of an operator because of which a run has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revocation {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub message: String,
}

/// A lock or a wait that has ended, from the history of a key.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PastEvent {
    /// The time of its end, according to the clock of the server.
    pub time: SystemTime,
    /// The time for which the lock was held, or for which the request waited if it was never granted.
    pub lasted: Duration,
    /// The change of the key.
    pub event: LockEvent,
    /// Set if this is the [recorded run](crate::LockBuilder::record_run) of a job.
    pub run: Option<RecordedRun>,
    /// Set if this is a job that was skipped. If that happened at once, its event has the ticket 0.
    pub skipped: Option<JobSummary>,
    /// Set if this is a job that has neither run nor been skipped, for example because its wait has timed out.
    pub missed: Option<JobSummary>,
    /// Further facts about the end.
    pub details: EventDetails,
}

/// The options of a request whose lock was recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedRun {
    /// See [`LockBuilder::once`](crate::LockBuilder::once).
    pub once: Option<String>,
    /// See [`LockBuilder::sequence`](crate::LockBuilder::sequence).
    pub sequence: Option<u64>,
    /// See [`Guard::members`](crate::Guard::members).
    pub members: Vec<String>,
    /// Set if an operator has corrected the run. `once` and `sequence` stay those of the request.
    pub correction: Option<Correction>,
}

/// The reason for the end of a hold or of a wait.
#[derive(Clone, Debug, PartialEq)]
pub enum EventEnd {
    /// The holder unlocked, and reported this outcome of its work.
    Released(Outcome),
    /// The hold ended without an unlock.
    Lost(LostReason),
    /// The wait ended without a grant. The obstacle is the lock or the person that caused this, if known.
    Refused(RefusedReason, Option<Obstacle>),
}

/// The kinds of changes of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockEventKind {
    /// A new ticket was added to the queue.
    Queued,
    /// A ticket acquired the lock.
    Granted,
    /// A holder unlocked the key.
    Released,
    /// The lease or the maximum duration of a hold ended.
    Expired,
    /// An operator revoked a hold.
    Revoked,
    /// A hold ended because its stream was lost.
    Disconnected,
    /// A ticket left the queue without a grant.
    Left,
    /// The server withdrew a grant that was not acknowledged in time.
    Withdrawn,
    /// A kind that this version of the client does not know.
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
