//! The input of a shard: commands, and the replies to them.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::output::{Granted, Obstacle};
use crate::types::{
    DetachCause, EventOptions, LockSpec, LostReason, Outcome, RefusedReason, RequestId, Stream, StreamId, TicketId,
    Token,
};

/// A request to a shard. The caller has already validated the lengths, ranges and encodings of all fields.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates a ticket, or re-attaches to an existing one (C1). Answered by [`Reply::Lock`]; everything else is sent
    /// to the stream as events.
    Lock(Box<LockRequest>),
    /// Grants the lock immediately or refuses it (Q5). The `stream` of the request is `None`. Answered by
    /// [`Reply::TryLock`].
    TryLock(Box<LockRequest>),
    /// Ends a hold, or cancels a waiting request. Answered by [`Reply::Unlock`].
    Unlock(Unlock),
    /// Extends a lease. The client names the token, which also acknowledges the grant (G3). Answered by
    /// [`Reply::Renew`].
    Renew(Renew),
    /// Extends the leases that a session's heartbeat renews. The client does not name their tokens, so a heartbeat does
    /// not acknowledge grants (G3). Answered by [`Reply::Heartbeat`].
    Heartbeat(Vec<Renew>),
    /// Connects an open stream to its ticket again, after the shard was recovered in a running server (T4). The stream
    /// receives the current state of the ticket. Answered by [`Reply::Reattach`].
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
        /// The token of the hold. If another token is valid, nothing changes.
        token: Token,
        /// The name of the operator, which the holder receives.
        by: Arc<str>,
        /// The operator's reason, which the holder receives.
        message: Arc<str>,
        /// If this is not zero, the hold does not end. Its holder is asked to release the lock within this time, and
        /// the caller repeats the command afterwards.
        within: Duration,
    },
    /// Removes a waiting ticket from the queue, on behalf of an operator or because of a deadlock (C3). Answered by
    /// [`Reply::CancelTicket`].
    CancelTicket {
        key: Arc<str>,
        ticket: TicketId,
        reason: RefusedReason,
        /// The party that removes the ticket, which the waiter receives.
        by: Obstacle,
    },
}

/// The fields of [`Command::Reattach`].
#[derive(Clone, Debug)]
pub struct Reattach {
    pub ticket: TicketId,
    /// The request id with which the stream was opened, if it has one.
    pub request_id: Option<RequestId>,
    pub stream: Stream,
    /// The optional events that the client has requested for this stream.
    pub events: EventOptions,
}

/// The fields of [`Command::Lock`] and [`Command::TryLock`].
#[derive(Clone, Debug)]
pub struct LockRequest {
    pub spec: Arc<LockSpec>,
    /// A number that the client increases with each attempt of the same request. The highest number wins; of two equal
    /// numbers, the later request wins.
    pub attach_number: u64,
    /// If true, the request only attaches to an existing ticket and never creates one.
    pub attach_only: bool,
    /// If the request has to wait, the caller checks whether this causes a deadlock (C3).
    pub detect_deadlock: bool,
    /// Each ticket keeps a reference to this as long as it exists, so that the caller can count the tickets of a
    /// client.
    pub client_tickets: Option<Arc<()>>,
    /// The stream that receives the events, or `None` for [`Command::TryLock`].
    pub stream: Option<Stream>,
    /// The length of the lease.
    pub ttl: Duration,
    pub events: EventOptions,
}

impl LockRequest {
    /// Returns a request without options that is sent for the first time, without a stream.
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
        }
    }
}

/// The fields of [`Command::Unlock`]. At least one of `token` and `request_id` is set.
#[derive(Clone, Debug)]
pub struct Unlock {
    pub key: Arc<str>,
    /// If this is not empty, it must be the owner of the hold. If it is empty, the token alone is sufficient.
    pub owner: Arc<str>,
    pub token: Option<Token>,
    pub request_id: Option<RequestId>,
    /// The result of the work, which the next holder receives (G5). In an unlock without options, the status `Lost`
    /// stands for [`is_abandoned`](crate::options::RequestOptions::is_abandoned).
    pub outcome: Outcome,
}

/// The fields of [`Command::Renew`], and of each item of [`Command::Heartbeat`].
#[derive(Clone, Debug)]
pub struct Renew {
    pub key: Arc<str>,
    /// If this is not empty, it must be the owner of the hold. If it is empty, the token alone is sufficient.
    pub owner: Arc<str>,
    pub token: Token,
    /// The new length of the lease. `None` keeps the current length.
    pub ttl: Option<Duration>,
}

/// The reply to a command. It may only be sent after the changes of the same step are committed (G1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reply {
    /// The ticket whose events the stream receives from now on, or `None` if the stream has already received its last
    /// event.
    Lock(Result<Option<TicketId>, Refusal>),
    TryLock(Result<TryReply, Refusal>),
    Unlock(Result<UnlockReply, Refusal>),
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
    /// The lock was not granted, and nothing has changed.
    Refused {
        /// `WouldWait`, `NotHeld` if this request has already ended, or `Replaced` if its job is done (R2).
        reason: RefusedReason,
        /// The reason why the request would have to wait; only set for `WouldWait`.
        obstacle: Option<Obstacle>,
    },
}

/// The result of [`Command::Unlock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnlockReply {
    /// This command has removed a claim from the hold. The hold has ended if no claims are left.
    Released {
        /// The number of remaining claims, which is not zero only after a re-entry (C2).
        claims: u32,
    },
    /// The request was waiting and has left the queue.
    Cancelled,
    /// The token was valid earlier, but its hold has ended.
    AlreadyReleased {
        /// The reason why the hold has ended, if it was not unlocked and the shard still remembers it.
        ended_by: Option<LostReason>,
    },
    /// The token was never issued, or the request is unknown.
    NotFound,
    /// The token is valid, but another owner holds the lock.
    LockByOther,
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
    /// The token was valid earlier. Nothing has changed.
    AlreadyReleased,
    /// The token was never issued. Nothing has changed.
    NotFound,
}

/// The reason why a command was refused. A refused command has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The owner already holds the key, and the request uses [`SameOwner::Refuse`](crate::types::SameOwner::Refuse).
    LockBySelf {
        /// The token of the existing hold.
        token: Token,
    },
    /// The capacity differs from that of the other permit tickets of the key, or the request does not fit into its
    /// pool.
    CapacityMismatch {
        /// The capacity of the other tickets or of the pool. Zero if the request leaves it to a pool, and the key has
        /// none.
        capacity: u32,
    },
    /// A re-entry must use the mode of the existing hold.
    ModeMismatch,
    /// The same request id was used for a request with a different mode or `same_owner` policy (C1).
    RequestIdReused,
    /// The hold has several claims, so the unlock must contain a request id (C2).
    RequestIdRequired,
    /// The queue of the key is full.
    QueueFull {
        /// The maximum number of waiters per key.
        limit: u32,
    },
    /// The hold has the maximum number of claims.
    TooManyClaims {
        /// The maximum number of claims per hold.
        limit: u32,
    },
    /// A request with a higher attach number has replaced this one (C1).
    Superseded,
}
