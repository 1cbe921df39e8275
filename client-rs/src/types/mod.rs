//! The data types of the public API, none of which depend on the wire protocol or a runtime. This file has the modes,
//! policies, outcomes and simple results. Each submodule has the types for one topic.

pub(crate) mod control;
pub(crate) mod explanation;
pub(crate) mod freeze;
pub(crate) mod job_record;
pub(crate) mod key_state;
pub(crate) mod refusal;
pub(crate) mod servers;
pub(crate) mod watch_events;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The lock mode, which determines who else may hold the key at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// An exclusive lock: nobody else may hold the key.
    #[default]
    Exclusive,
    /// A shared (read) lock: other shared holders are allowed at the same time.
    Shared,
    /// A semaphore: each holder takes some of the key's permits.
    Permits {
        /// The number of permits requested or held.
        permits: u32,
        /// The semaphore's total number of permits. It is 0 if the total comes from a [pool](crate::Pool) defined on
        /// the server, or if the server did not report it.
        ///
        /// Without a pool, all concurrent holders and waiters must use the same capacity. A request with a different
        /// one fails with `CAPACITY_MISMATCH`.
        capacity: u32,
    },
}

/// What happens to a queued request or held lock when its client disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OnDisconnect {
    /// The lock is released, or the request dequeued, when the client closes its stream or connection.
    ///
    /// A session needs a new stream to switch to a new JWT. While it has such a lock or queued request, it keeps its
    /// stream instead, so new requests fail with `UNAUTHENTICATED` once the old JWT has expired.
    Release,
    /// The lock or queued request is kept for this grace period, so that the client can reconnect and resume it.
    Grace(Duration),
    /// A held lock is kept until its lease expires.
    Lease,
}

/// What happens when an owner requests a key that it already holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SameOwner {
    /// The request waits in the queue like any other owner's request.
    #[default]
    Wait,
    /// The lock is reentrant: the request joins the existing lock and gets the same fencing token. All tasks that use a
    /// client share its owner name, so this option provides no mutual exclusion between them.
    Reenter,
    /// The request fails with `LOCK_BY_SELF`.
    Refuse,
}

/// The result of a critical section. The holder reports it when unlocking, and the next holder receives it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Outcome {
    /// Whether the critical section succeeded.
    pub status: OutcomeStatus,
    /// A note for the next holder, up to 256 bytes. The client truncates longer notes.
    pub note: String,
}

/// Whether a holder's critical section succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OutcomeStatus {
    /// The holder did not report an outcome.
    #[default]
    Unspecified,
    /// The holder reported success.
    Success,
    /// The holder reported a failure.
    Failure,
    /// The lock was lost rather than unlocked. Only the server reports this.
    Lost,
}

impl OutcomeStatus {
    /// Returns this status's name in the gRPC API, or an empty string for `Unspecified`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Success => "SUCCESS",
            Self::Failure => "FAILURE",
            Self::Lost => "LOST",
        }
    }
}

impl Outcome {
    /// Creates a success outcome.
    #[must_use]
    pub fn success() -> Self {
        Self {
            status: OutcomeStatus::Success,
            note: String::new(),
        }
    }

    /// Creates a failure outcome. `note` describes the problem to the next holder.
    #[must_use]
    pub fn failure(note: impl Into<String>) -> Self {
        Self {
            status: OutcomeStatus::Failure,
            note: note.into(),
        }
    }
}

/// Why a holder lost its lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// The lease expired.
    Expired,
    /// The client disconnected, and the grace period expired.
    Disconnected,
    /// An operator revoked the lock.
    Revoked {
        /// The name of the operator.
        by: String,
        /// The reason given by the operator.
        message: String,
    },
    /// The lock reached its [`max_hold`](crate::LockBuilder::max_hold) limit.
    MaxHold,
    /// The client did not acknowledge the grant in time.
    NotAcked,
    /// The server now uses a different store, which does not contain the lock.
    StoreChanged,
    /// The client could not get a renewal acknowledged before the lease expired, for example during a network outage.
    /// Treat the lock as lost, even though the server may not have released it yet.
    Unconfirmed,
    /// Another process took over the lock by using the same request ID.
    Superseded,
    /// Another process released the lock using its fencing token.
    Unlocked,
    /// The client was closed, or its runtime has shut down.
    Closed,
    /// A reason that this client version does not recognize.
    Unknown,
}

impl LostReason {
    /// Returns the name of the reason in the API.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Expired => "EXPIRED",
            Self::Disconnected => "DISCONNECTED",
            Self::Revoked { .. } => "REVOKED",
            Self::MaxHold => "MAX_HOLD",
            Self::NotAcked => "NOT_ACKED",
            Self::StoreChanged => "STORE_CHANGED",
            Self::Unconfirmed => "UNCONFIRMED",
            Self::Superseded => "SUPERSEDED",
            Self::Unlocked => "UNLOCKED",
            Self::Closed => "CLOSED",
            Self::Unknown => "UNKNOWN",
        }
    }
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired => f.write_str("the lease expired"),
            Self::Disconnected => f.write_str(
                "the server no longer has this lock, for example after a disconnect or data loss in its store",
            ),
            Self::Revoked { by, message } if by.is_empty() => write!(f, "revoked by an operator: {message}"),
            Self::Revoked { by, message } => write!(f, "revoked by {by}: {message}"),
            Self::MaxHold => f.write_str("its maximum hold time was reached"),
            Self::NotAcked => f.write_str("the grant was not acknowledged in time"),
            Self::StoreChanged => f.write_str("the server now uses a different store"),
            Self::Unconfirmed => f.write_str("the lease could not be renewed in time"),
            Self::Superseded => f.write_str("another process took over the lock by using the same request ID"),
            Self::Unlocked => f.write_str("another process released it"),
            Self::Closed => f.write_str("the client was closed, or its runtime shut down"),
            Self::Unknown => f.write_str("unknown reason"),
        }
    }
}

/// An operator's request to release a lock. The lock is revoked if it is not released in time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseRequest {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub message: String,
    /// How long the holder has before the lock is revoked, measured from when the client received this request.
    pub within: Duration,
}

impl ReleaseRequest {
    /// The reason with which the lock is lost if the holder does not release it in time.
    pub(crate) fn lost_reason(&self) -> LostReason {
        LostReason::Revoked {
            by: self.by.clone(),
            message: self.message.clone(),
        }
    }
}

/// The state of a lock, as seen by its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LockState {
    /// The lock was unlocked, or the server has reported its loss.
    Unlocked,
    /// The server guarantees that the lock is held.
    Locked,
    /// The lock may or may not be held, because the server has not responded yet or has stopped responding.
    Unknown,
    /// The client was closed, or its runtime has shut down.
    Closed,
}

/// The result of [`Guard::unlock`](crate::Guard::unlock).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Unlocked {
    /// The lock was held until this unlock.
    Unlocked,
    /// The lock was already lost, so the critical section may have overlapped with another holder's.
    AlreadyLost(LostReason),
}

impl From<LostReason> for Unlocked {
    fn from(reason: LostReason) -> Self {
        Self::AlreadyLost(reason)
    }
}

/// The result of releasing a lock without its guard, as with [`Client::unlock_token`](crate::Client::unlock_token).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum UnlockResult {
    /// This call released the lock.
    Released {
        /// How many more unlocks are needed to free the key, if the owner acquired the lock several times (reentrant
        /// locking). 0 means that the lock is fully released.
        claims_left: u32,
    },
    /// The lock with this fencing token was already released or lost.
    AlreadyReleased {
        /// Why the lock was lost, if it was lost and the server still has that information.
        ended_by: Option<LostReason>,
    },
    /// The server never issued this token.
    NotFound,
    /// The fencing token is valid, but belongs to a different owner.
    LockByOther,
    /// The request was still waiting and has been removed from the queue.
    Cancelled,
}

/// The result of [`Client::renew`](crate::Client::renew).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RenewResult {
    /// The lease was extended.
    Renewed {
        /// The remaining lease, measured from when the call was sent.
        ttl: Duration,
    },
    /// The lease was not renewed, because no current holder has this fencing token.
    NotHeld,
    /// The requested lease duration is out of range.
    InvalidTtl,
}

/// The validity of a fencing token at the time of the request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TokenCheck {
    /// True if the token belongs to a current holder.
    pub is_valid: bool,
    /// The lowest fencing token among the current holders. Lower tokens are stale. `None` if the key has no holder, in
    /// which case all earlier tokens are stale.
    pub lowest_valid: Option<u64>,
    /// The remaining lease, if the token is valid.
    pub lease_left: Duration,
    /// The holder's owner name, if the token is valid.
    pub owner: String,
}

/// The result of a forced unlock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ForceUnlockResult {
    /// The holder was asked to release the lock.
    Requested {
        /// The holder's owner name.
        owner: String,
    },
    /// The lock was revoked, and its holder is notified.
    Revoked {
        /// The former holder's owner name.
        owner: String,
    },
    /// The lock with this fencing token was already released or lost. Nothing changed.
    AlreadyReleased,
    /// The server never issued this token. Nothing was changed.
    NotFound,
}

/// The result of shutting a server down with [`Client::drain`](crate::Client::drain).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// True if the store preserves locks and queued requests for the next server. Otherwise they are gone.
    pub kept: bool,
    /// The process id of the server.
    pub pid: u32,
    /// Tells you where `pid` is valid, by identifying the server's machine boot and PID namespace. Empty if unknown.
    ///
    /// Use `pid` only if your process shares both. On another machine, in another container or after a reboot, the same
    /// number can mean a different process.
    pub pid_space: String,
    /// Whether another server took over within a few seconds. `None` if this was not the active server of a shared
    /// store, or if it could not tell.
    pub takeover: Option<Takeover>,
}

/// How far another server had taken over when a drained server stopped waiting for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Takeover {
    /// No server is active.
    NotStarted,
    /// Another server is loading the store, and does not serve requests yet.
    Started {
        /// The address that this server advertises.
        server: String,
    },
    /// Another server is active.
    Completed {
        /// The address that this server advertises.
        server: String,
    },
}

/// A server's identity, state and limits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The version of the server.
    pub version: String,
    /// A random ID of the server process, which changes on every restart.
    pub boot_id: Vec<u8>,
    /// The unique ID of the server's store.
    pub store_id: Vec<u8>,
    /// The store type, such as `file`.
    pub store: String,
    /// The store's durability guarantee: a description of which failures acknowledged changes survive.
    pub durability: String,
    /// The number of shards into which the server divides its keys.
    pub shards: u32,
    /// The time since the server started.
    pub uptime: Duration,
    /// The time since the server became the active one. `None` for a standby server.
    pub active_for: Option<Duration>,
    /// The name of the partition (the part of the keyspace) that this server is responsible for. `None` if the
    /// keyspace is not partitioned.
    pub partition: Option<String>,
    /// How much longer grants are paused. The server pauses grants when it may have lost locks in a crash.
    pub paused_for: Option<Duration>,
    /// The server's active warnings, such as slow commits.
    pub warnings: Vec<ServerWarning>,
    /// The limits by name. Durations are in milliseconds, sizes in bytes.
    pub limits: BTreeMap<String, u64>,
    /// The servers of a PostgreSQL or etcd store, starting with this one. Empty for other stores.
    pub servers: Vec<servers::ServerStatus>,
    /// True if `servers` has every server that publishes its status. False if the server cannot use the status records
    /// in its database, or the client may not see them.
    pub knows_servers: bool,
}

/// Tells you which keys a result covers when the keyspace is split into partitions on different servers. A list or
/// watch omits the keys of other partitions, even if they are locked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionScope {
    /// The name of the keyspace partition that responded.
    pub partition: String,
    /// The other partitions that own keys with the requested prefix.
    pub other_partitions: Vec<String>,
    /// The server URLs of each of `other_partitions`. Empty if the server has version 0.13.0.
    pub other_endpoints: BTreeMap<String, Vec<String>>,
}

/// A server condition that slows clients down or can lead to an outage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerWarning {
    /// A stable, machine-readable identifier, such as `slow_commits`.
    pub kind: String,
    /// A human-readable description of the warning.
    pub message: String,
}
