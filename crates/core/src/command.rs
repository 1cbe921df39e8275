//! The commands that a shard accepts, and its replies.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::control::Notice;
use crate::deadlock::DeadlockStep;
use crate::options::LockOptions;
use crate::output::{Granted, Refused};
use crate::types::{
    DetachCause, EventOptions, LockSpec, LostReason, Outcome, RequestId, Stream, StreamId, TicketId, Token,
};

/// A request to a shard. The caller has already validated the lengths, ranges and encodings of all fields.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates a ticket, or re-attaches to an existing one (C1). Answered by [`Reply::Lock`]; everything else is sent
    /// to the stream as events.
    Lock(LockRequest),
    /// Grants the lock immediately or rejects the request (Q5). The request's `stream` is `None`. Answered by
    /// [`Reply::TryLock`].
    TryLock(LockRequest),
    /// Ends a hold, or cancels a waiting request. Answered by [`Reply::Unlock`].
    Unlock(Unlock),
    /// Extends a lease. A renewal carries the fencing token, so it also acknowledges the grant (G3). Answered by
    /// [`Reply::Renew`].
    Renew(Renew),
    /// Extends the leases covered by a session's heartbeat. The client sends no tokens with a heartbeat, so it does not
    /// acknowledge grants (G3). Answered by [`Reply::Heartbeat`].
    Heartbeat(Vec<Renew>),
    /// Reattaches an open stream to its ticket after a running server has recovered the shard (T4). The stream receives
    /// the ticket's current state. Answered by [`Reply::Reattach`].
    Reattach(Reattach),
    /// Reports that a stream has ended (T3). This has no effect if a newer stream has replaced it. Answered by
    /// [`Reply::Done`].
    Detach {
        key: Arc<str>,
        /// The ticket from [`Reply::Lock`].
        ticket: TicketId,
        stream: StreamId,
        cause: DetachCause,
    },
    /// Ends a hold, or the lock delay that it left behind, on behalf of an operator. Answered by
    /// [`Reply::ForceUnlock`].
    ForceUnlock {
        key: Arc<str>,
        /// The token of the hold to end. Holds with other tokens are not affected.
        token: Token,
        /// The operator's name, which is sent to the holder.
        by: Arc<str>,
        /// The operator's reason, which is sent to the holder.
        message: Arc<str>,
    },
    /// Removes a waiting ticket from the queue. Answered by [`Reply::CancelTicket`].
    CancelTicket {
        key: Arc<str>,
        ticket: TicketId,
        by: Removal,
    },
    /// Only fires the timers that are due and makes pending grants, which every other command does first. A step's size
    /// is limited, so repeat this until [`Shard::next_deadline`](crate::Shard::next_deadline) is in the future. Answered
    /// by [`Reply::Done`].
    FireTimers,
}

/// Who or what removes a ticket from its queue. This is sent to the waiter.
#[derive(Clone, Debug)]
pub enum Removal {
    Operator(Notice),
    /// The cycle of owners that would wait for each other (C3).
    Deadlock(Arc<[DeadlockStep]>),
}

/// The fields of [`Command::Reattach`].
#[derive(Clone, Debug)]
pub struct Reattach {
    pub ticket: TicketId,
    /// The request ID that the stream was opened with, if any.
    pub request_id: Option<RequestId>,
    pub stream: Stream,
    /// The optional events that the client has requested for this stream.
    pub events: EventOptions,
    pub options: LockOptions,
}

/// The fields of [`Command::Lock`] and [`Command::TryLock`].
#[derive(Clone, Debug)]
pub struct LockRequest {
    pub spec: Arc<LockSpec>,
    /// A number that the client increases with each retry of the request. The attempt with the highest number wins; on
    /// a tie, the one that arrives last.
    pub attach_number: u64,
    /// If true, the request only attaches to an existing ticket and never creates one.
    pub attach_only: bool,
    /// If true and the request has to wait, the caller checks whether the wait causes a deadlock (C3).
    pub detect_deadlock: bool,
    /// A reference counter. Each ticket holds a clone for its lifetime, so the caller can count a client's tickets.
    pub client_tickets: Option<Arc<()>>,
    /// The stream that receives the events, or `None` for [`Command::TryLock`].
    pub stream: Option<Stream>,
    /// The length of the lease.
    pub ttl: Duration,
    pub events: EventOptions,
    pub options: LockOptions,
}

impl LockRequest {
    /// Creates the first attempt of a request, with no options and no stream.
    #[must_use]
    pub fn new(spec: LockSpec, ttl: Duration) -> Self {
        Self {
            spec: Arc::new(spec),
            attach_number: 0,
            attach_only: false,
            detect_deadlock: false,
            client_tickets: None,
            stream: None,
            ttl,
            events: EventOptions::default(),
            options: LockOptions::default(),
        }
    }
}

/// The fields of [`Command::Unlock`]. At least one of `token` and `request_id` is set.
#[derive(Clone, Debug, Default)]
pub struct Unlock {
    pub key: Arc<str>,
    /// If non-empty, must match the hold's owner. If empty, the token alone is sufficient.
    pub owner: Arc<str>,
    pub token: Option<Token>,
    pub request_id: Option<RequestId>,
    /// For an unlock without a request ID: the ID that identifies retries of this unlock (C4).
    pub unlock_id: Option<RequestId>,
    /// The holder's result, which is passed to the next holder (G5).
    pub outcome: Outcome,
    /// The application chose no outcome, so a success is not recorded, and a job with conditions fails (G7).
    pub is_outcome_default: bool,
    /// A chosen outcome is replaced with a failure if the holder has not detached the lock (G7).
    pub outcome_if_detached: bool,
    /// The client stopped because it reached `max_hold`. The lock counts as lost, but gets no lock delay (G4).
    pub is_max_hold_reached: bool,
    /// The client died or lost the lock, so the request ends as if it had disconnected (T7).
    pub is_abandoned: bool,
    /// The job was stopped deliberately. Unless it has conditions, its run is neither a success nor a failure (R1).
    pub is_stopped: bool,
    /// Whether the job stopped because an operator asked it to release the lock (T9). `None` if the client does not
    /// say.
    pub is_stopped_by_revoke: Option<bool>,
}

/// The fields of [`Command::Renew`], and of each item of [`Command::Heartbeat`].
#[derive(Clone, Debug, Default)]
pub struct Renew {
    pub key: Arc<str>,
    /// If non-empty, must match the hold's owner. If empty, the token alone is sufficient.
    pub owner: Arc<str>,
    pub token: Token,
    /// The new length of the lease. `None` keeps the current length.
    pub ttl: Option<Duration>,
    /// The holder detaches the lock, leaving it to whoever has the token (C4). Ignored in a heartbeat.
    pub detaches: bool,
}

/// The reply to a command. It may only be sent after the changes of the same step are committed (G1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reply {
    /// The ticket whose events the stream receives from now on, or `None` if the stream has already received its last
    /// event.
    Lock(Result<Option<TicketId>, CommandError>),
    TryLock(Result<TryReply, CommandError>),
    Unlock(Result<UnlockReply, CommandError>),
    /// The remaining lease, or `None` if the lock is not held with this token and owner.
    Renew(Option<Duration>),
    /// One result for each item of the heartbeat, as in [`Reply::Renew`].
    Heartbeat(Vec<Option<Duration>>),
    /// False if the ticket no longer exists.
    Reattach(bool),
    ForceUnlock(ForceReply),
    /// The owner of the removed ticket, or `None` if no such ticket is waiting.
    CancelTicket(Option<Arc<str>>),
    /// The command has no result.
    #[default]
    Done,
}

/// The result of [`Command::TryLock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TryReply {
    Granted(Granted),
    /// The lock was not granted, and no lock has changed. The reason is `WouldWait`, `NotHeld` if the request has
    /// already ended, or `Skipped` (R2, R3).
    Refused(Refused),
}

/// The result of [`Command::Unlock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnlockReply {
    /// The unlock removed a claim from the hold. If no claims remain, the lock was released.
    Released(Released),
    /// The request was still waiting and was removed from the queue.
    Cancelled,
    /// The token's hold has already ended.
    AlreadyReleased {
        /// Why the lock was lost, if the hold ended without an unlock and the shard still remembers the reason.
        ended_by: Option<LostReason>,
        /// Whether someone else is known to have released the lock (C4). Only set if `ended_by` is not, and the unlock
        /// has a request ID or an `unlock_id`.
        is_released_by_other: Option<bool>,
    },
    /// The token was never issued, or the request is unknown.
    NotFound,
    /// The token is valid, but another owner holds the lock.
    LockByOther,
}

impl UnlockReply {
    /// Returns the reply for a hold that has ended, if nothing is known about an earlier unlock.
    #[must_use]
    pub const fn already_released(ended_by: Option<LostReason>) -> Self {
        Self::AlreadyReleased {
            ended_by,
            is_released_by_other: None,
        }
    }
}

/// The result of an unlock that removed a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Released {
    /// The number of remaining claims. Nonzero only after a re-entry (C2).
    pub claims: u32,
    /// The outcome was recorded as a failure because the job needed one that the application had chosen (G7).
    pub was_outcome_required: bool,
    /// The unlock is a retry. An earlier attempt released the lock, and this is the reply that it got (C4).
    pub is_repetition: bool,
}

/// The result of [`Command::ForceUnlock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForceReply {
    /// The hold or its lock delay was ended.
    Revoked {
        /// The owner of that hold.
        owner: Arc<str>,
    },
    /// The holder was asked to release the lock.
    Requested {
        /// The owner of the hold.
        owner: Arc<str>,
    },
    /// The token's hold has already ended. Nothing changed.
    AlreadyReleased,
    /// The token was never issued. Nothing changed.
    NotFound,
}

/// Why a command was rejected. A rejected command changes no lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The owner already holds the key, and the request uses [`SameOwner::Refuse`](crate::types::SameOwner::Refuse).
    LockBySelf {
        /// The token of the existing hold.
        token: Token,
    },
    /// The request's capacity differs from that of the key's other semaphore tickets, or the request does not fit into
    /// the key's pool.
    CapacityMismatch {
        /// The capacity of the other tickets or of the pool. Zero if the request asks for the pool's capacity but the
        /// key has no pool.
        capacity: u32,
    },
    /// A re-entry must use the mode of the existing hold.
    ModeMismatch,
    /// The request ID was already used with a different mode or `same_owner` policy (C1).
    RequestIdReused,
    /// The hold has several claims, so the unlock must include a request ID (C2).
    RequestIdRequired,
    /// The key's queue is full.
    QueueFull {
        /// The maximum number of waiters per key.
        limit: u32,
    },
    /// The hold has the maximum number of claims.
    TooManyClaims {
        /// The maximum number of claims per hold.
        limit: u32,
    },
    /// The job would add an ID, and the protected IDs leave no room for it (R8).
    TooManyJobIds {
        /// The protected IDs of the job's key.
        of_key: usize,
        of_server: usize,
        limit: usize,
    },
    /// The job would add an ID, and its key has reached `repeated_ids_per_key_max` (R8).
    TooManyIdsOfKey { limit: usize },
    /// A retry with a higher attach number has superseded this attempt (C1).
    Superseded,
}
