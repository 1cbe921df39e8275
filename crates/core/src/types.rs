//! The basic types: time, tickets, fencing tokens, lock modes, and the options of a request.
//!
//! - A *key* is the name of a lock. An *owner* is a name that the client has chosen for itself.
//! - A *ticket* is the position of a request in the queue of a key. It is a *waiter* until it is granted, and a
//!   *holder* afterwards.
//! - A *hold* is the right to use the lock. It has a fencing token and a lease, which the client has to renew.
//! - A *claim* is a request that shares a hold. A hold has several claims if its owner has re-entered the lock.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use core::time::Duration;

use serde::{Deserialize, Serialize};

/// A point in time on the server's monotonic clock, in nanoseconds since an origin that the caller chooses. It is never
/// wall-clock time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// A point in time that is never reached. Use it for "no deadline".
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the time that is `duration` later, saturating at [`Time::NEVER`].
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time that is `duration` earlier, saturating at zero.
    #[must_use]
    pub fn before(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(nanos))
    }

    /// Returns the time that has passed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A ticket number, which identifies a request while it waits and while it holds the lock. One counter per shard issues
/// both ticket numbers and fencing tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TicketId(pub u64);

/// A fencing token, which is greater than every earlier token of the same key (G2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

impl core::fmt::Display for TicketId {
    fn fmt(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(formatter)
    }
}

impl core::fmt::Display for Token {
    fn fmt(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A 128-bit ID that a client generates for each logical request and reuses for its retries (C1). Anyone who knows the
/// ID can act on behalf of the request, so events and views never contain it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestId(pub [u8; 16]);

impl core::fmt::Debug for RequestId {
    /// Redacts the ID, because it is a secret.
    fn fmt(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        formatter.write_str("RequestId(..)")
    }
}

/// Identifies an open stream. The caller must never reuse an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// The kind of a stream, which determines who renews leases and whether grants have to be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// A server-streaming RPC for a single lock. The server itself renews holds with the `RELEASE` or `GRACE` policy
    /// until it detects that the stream is dead.
    Plain,
    /// A bidirectional stream for many locks. Heartbeats renew leases, and the client acknowledges grants that it had
    /// to wait for.
    Session,
}

/// Determines what keeps a hold alive, other than its client's renewals (T6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeptBy {
    /// An open plain stream keeps the hold alive, and so does the grace period after a disconnect.
    #[default]
    StreamAndGrace,
    /// Only the grace period after a disconnect keeps the hold alive.
    Grace,
    /// The hold never outlives its lease.
    Nothing,
}

/// An open stream that receives the events of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stream {
    pub id: StreamId,
    pub kind: StreamKind,
}

/// The lock mode, which determines who can hold a key at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Compatible with no other holder.
    Exclusive,
    /// Compatible with other `Shared` holders.
    Shared,
    /// Compatible with other `Permits` holders as long as their total permits do not exceed the capacity. Requires `1
    /// <= permits <= capacity`.
    Permits {
        /// The number of permits that this request takes.
        permits: u32,
        /// The total number of permits of the key, or [`POOL_CAPACITY`](crate::control::POOL_CAPACITY).
        capacity: u32,
    },
}

/// The policy for a request whose stream has ended (T3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDisconnect {
    /// The request ends when the client closes the stream. If the client becomes unreachable instead, a hold lasts
    /// until the end of the lease that the client may rely on.
    ///
    /// With [`outlives_stream`](crate::options::LockOptions::outlives_stream), this is the default policy (T11).
    Release,
    /// The request is kept for this duration, so that the client can resume it.
    Grace(Duration),
    /// A hold lasts until its lease ends, and only the client renews it. A waiter leaves the queue when its stream
    /// ends.
    Lease,
}

/// The policy for a request whose owner already holds the key through another request (C2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SameOwner {
    /// The request joins the queue like any other.
    Wait,
    /// The request becomes another claim on the existing hold and receives the same token.
    Reenter,
    /// The request is rejected.
    Refuse,
}

/// The reason why a stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetachCause {
    /// The client cancelled the stream, or closed the connection.
    Closed,
    /// The client is unresponsive, but may still be relying on its lease.
    Unreachable,
}

/// The result of a holder's critical section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum OutcomeStatus {
    /// The client has not reported a result.
    #[default]
    Unspecified,
    Success,
    Failure,
    /// The hold ended without an unlock.
    Lost,
}

/// The result of a holder's critical section, which an unlock passes to the next holder (G5).
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outcome {
    pub status: OutcomeStatus,
    /// A short note. The caller limits its length.
    pub note: String,
}

/// The immutable part of a lock request. The ticket, its record and all events share one copy.
///
/// If several requests share a ticket (C2), the ticket has the `LockSpec` of the first one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSpec {
    // A `PackedRun` keeps the skipped fields in its head.
    #[serde(skip)]
    pub key: Arc<str>,
    #[serde(skip)]
    pub owner: Arc<str>,
    /// Identifies the request in retries and cancellations. Without an ID, neither is possible.
    #[serde(skip)]
    pub request_id: Option<RequestId>,
    pub mode: Mode,
    /// The maximum time in the queue. `None` means no limit, and zero means that the request never waits.
    pub wait_timeout: Option<Duration>,
    pub on_disconnect: OnDisconnect,
    pub same_owner: SameOwner,
    /// How long the key keeps blocking incompatible requests after the lock is lost (T5).
    pub lock_delay: Duration,
    /// The maximum duration of the hold, regardless of renewals.
    pub max_hold: Option<Duration>,
    /// How long after the grant the key keeps blocking incompatible requests, even if the hold ends earlier (T5).
    pub min_hold: Duration,
    /// If true, this request is replaced while it waits by the next request for the key that also sets `newest` (Q6).
    pub newest: bool,
    /// Name-value pairs that are visible to anyone with read access to the key.
    pub metadata: Box<[(String, String)]>,
    /// The network address of the client that first sent the request.
    pub client: Option<Arc<str>>,
    /// True for a manual hold, which an operator takes without a client (T8).
    pub is_manual: bool,
}

impl LockSpec {
    /// Creates an exclusive request with no request ID, time limits or other options.
    #[must_use]
    pub fn exclusive(key: impl Into<Arc<str>>, owner: impl Into<Arc<str>>) -> Self {
        Self {
            key: key.into(),
            owner: owner.into(),
            request_id: None,
            mode: Mode::Exclusive,
            wait_timeout: None,
            on_disconnect: OnDisconnect::Release,
            same_owner: SameOwner::Wait,
            lock_delay: Duration::ZERO,
            max_hold: None,
            min_hold: Duration::ZERO,
            newest: false,
            metadata: Box::default(),
            client: None,
            is_manual: false,
        }
    }
}

/// The optional events that a stream receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventOptions {
    /// Sends `Queued` again when the position in the queue changes.
    pub queue_updates: bool,
    /// Sends `Contended` to a holder when the number of waiters changes.
    pub contended: bool,
    /// Sends `Expiring` to a holder when a third of the lease is left.
    pub expiring: bool,
}

/// The reason why a hold ended without an unlock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LostReason {
    /// The lease was not renewed in time.
    Expired,
    /// The stream ended, and the client did not resume the hold in time.
    Disconnected,
    /// An operator ended the hold.
    Revoked {
        /// The name of the operator.
        by: Arc<str>,
        /// The reason that the operator gave.
        message: Arc<str>,
    },
    /// The hold has reached its `max_hold`.
    MaxHold,
    /// The client did not acknowledge the grant in time (G3).
    NotAcked,
}

/// The reason why a request ended without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusedReason {
    /// The lock is not available, and the request does not allow waiting.
    WouldWait,
    /// The wait timed out.
    WaitTimeout,
    /// The client has cancelled the request.
    Cancelled,
    /// An operator has removed the ticket from the queue.
    Revoked,
    /// Another request for the key made this one unnecessary: either a newer request (Q6, R3), or one that has already
    /// completed the same job (R2).
    Skipped,
    /// The wait would cause a deadlock (C3).
    Deadlock,
    /// The request may only attach to an existing ticket, and no such ticket exists.
    NotHeld,
    /// The stream ended, and the client did not resume the request in time.
    Disconnected,
}

/// The reason why a request ended without an unlock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// The request held the lock and lost it.
    Lost(LostReason),
    /// The request was rejected while waiting.
    Refused(RefusedReason),
}

/// How a hold or a wait ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketEnd {
    /// The duration of the hold, or of the wait if the request was never granted.
    pub lasted: Duration,
    /// `None` if the holder unlocked.
    pub reason: Option<EndReason>,
    /// The outcome that the holder has reported.
    pub outcome: Outcome,
}
