//! The data types of the public interface. This file has the modes, policies, outcomes and the state of keys, which do
//! not depend on the protocol or on a runtime. The submodules have the types of one subject each.

pub(crate) mod control;
pub(crate) mod explanation;
pub(crate) mod job_record;
pub(crate) mod refusal;
pub(crate) mod watch_events;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The lock mode, which determines who else may hold the key at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Nobody else may hold the key.
    #[default]
    Exclusive,
    /// Other shared holds are allowed at the same time.
    Shared,
    /// The hold takes some of the key's permits.
    Permits {
        /// The number of permits that the hold takes.
        permits: u32,
        /// The total number of permits of the key, or 0 if its pool defines it, or the server did not report it.
        capacity: u32,
    },
}

/// The policy for a ticket or a hold whose client disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OnDisconnect {
    /// It ends when the client closes its stream or its connection.
    Release,
    /// It remains for this time, so that the client can reconnect and resume it.
    Grace(Duration),
    /// A hold remains until its lease ends.
    Lease,
}

/// The behavior if an owner requests a key that it already holds through another request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SameOwner {
    /// The request waits in the queue, like a request of another owner.
    #[default]
    Wait,
    /// The request joins the existing hold, and gets the same fencing token. All tasks of a client share its owner, so
    /// with this option they do not exclude each other.
    Reenter,
    /// The request is refused with `LOCK_BY_SELF`.
    Refuse,
}

/// The outcome of the work under a lock. The holder reports it with the unlock, and the next holder receives it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Outcome {
    /// Success or failure of the work.
    pub status: OutcomeStatus,
    /// A note for the next holder, up to 256 bytes. The client truncates longer notes.
    pub note: String,
}

/// Success or failure of the work under a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OutcomeStatus {
    /// The holder did not report an outcome.
    #[default]
    Unspecified,
    /// The holder reported success.
    Success,
    /// The holder reported a failure.
    Failure,
    /// The hold ended without an unlock. Only the server reports this.
    Lost,
}

impl OutcomeStatus {
    /// Returns the name in the API, or an empty string for `Unspecified`.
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
    /// Returns the outcome of successful work.
    #[must_use]
    pub fn success() -> Self {
        Self {
            status: OutcomeStatus::Success,
            note: String::new(),
        }
    }

    /// Returns the outcome of failed work. `note` describes the problem to the next holder.
    #[must_use]
    pub fn failure(note: impl Into<String>) -> Self {
        Self {
            status: OutcomeStatus::Failure,
            note: note.into(),
        }
    }
}

/// The reason that a hold ended without being unlocked by its holder.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// The lease of the hold ended.
    Expired,
    /// The stream was lost, and the grace period has passed.
    Disconnected,
    /// An operator revoked the hold.
    Revoked {
        /// The name of the operator.
        by: String,
        /// The reason given by the operator.
        message: String,
    },
    /// The maximum duration of the hold was reached.
    MaxHold,
    /// The grant was not acknowledged in time.
    NotAcked,
    /// The server uses another store than before, which does not contain the lock.
    StoreChanged,
    /// The server did not answer a renewal before the lease ended. It may still hold the lock for this client.
    Unconfirmed,
    /// Another process has resumed the same request.
    Superseded,
    /// Another program has released the lock with its fencing token.
    Unlocked,
    /// The client was closed, or its runtime has ended.
    Closed,
    /// A reason that this version of the client does not know.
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
            Self::Expired => f.write_str("its lease has expired"),
            Self::Disconnected => f.write_str("the connection to the server was lost"),
            Self::Revoked { by, message } if by.is_empty() => write!(f, "an operator took it away ({message})"),
            Self::Revoked { by, message } => write!(f, "{by} took it away ({message})"),
            Self::MaxHold => f.write_str("its maximum hold time was reached"),
            Self::NotAcked => f.write_str("its grant was not acknowledged in time"),
            Self::StoreChanged => f.write_str("the server uses a different store than before"),
            Self::Unconfirmed => f.write_str("its lease could not be renewed in time"),
            Self::Superseded => f.write_str("another process has resumed the same request"),
            Self::Unlocked => f.write_str("another program has released it"),
            Self::Closed => f.write_str("the client was closed, or its runtime has ended"),
            Self::Unknown => f.write_str("the server gave no reason"),
        }
    }
}

/// The request of an operator to release a lock. If it is not released in time, it is lost.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseRequest {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub message: String,
    /// The time until the lock is lost, counted from the arrival of the request.
    pub within: Duration,
}

/// The state of a lock, as known by its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LockState {
    /// The lock was unlocked, or the server has reported its loss.
    Unlocked,
    /// The server guarantees that the lock is held.
    Locked,
    /// The server has not responded yet, or does not respond any more. It may or may not hold the lock for this guard.
    Unknown,
    /// The client was closed, or its runtime has ended.
    Closed,
}

/// The position of a waiting ticket in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Queued {
    /// The number of the ticket.
    pub ticket: u64,
    /// The number of tickets ahead. The next ticket to be granted has 0.
    pub position: u64,
    /// The current number of holders.
    pub holders: u64,
    /// The estimated time until the grant, if the server has an estimate.
    pub eta: Option<Duration>,
    /// The reason that the ticket waits.
    pub reason: WaitReason,
}

/// The reason that a ticket waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WaitReason {
    /// Another client holds the key.
    Held,
    /// Other tickets are ahead in the queue.
    Queue,
    /// The lock delay of a lost hold has not passed yet.
    LockDelay,
    /// The server did not report a reason.
    Unknown,
    /// An operator has frozen the key.
    Frozen,
    /// The server grants nothing for the time in [`Queued::eta`], because a crash may have made it forget locks.
    Paused,
}

/// The result of [`Guard::unlock`](crate::Guard::unlock).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Unlocked {
    /// The lock was held until this unlock.
    Unlocked,
    /// The lock had been lost before. The work under it may have overlapped with the work of another holder.
    AlreadyLost(LostReason),
}

impl From<LostReason> for Unlocked {
    fn from(reason: LostReason) -> Self {
        Self::AlreadyLost(reason)
    }
}

/// The result of an unlock by token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum UnlockResult {
    /// This call released the hold.
    Released {
        /// The number of claims that are left on the hold.
        claims_left: u32,
    },
    /// The token was valid before, but its hold had already ended.
    AlreadyReleased {
        /// The reason, if the hold was lost and the server still remembers it.
        ended_by: Option<LostReason>,
    },
    /// The server never issued this token.
    NotFound,
    /// The token is valid, but its holder is another owner.
    LockByOther,
    /// A waiting ticket left the queue.
    Cancelled,
}

/// The result of a renewal by token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RenewResult {
    /// The lease was extended.
    Renewed {
        /// The remaining lease, counted from the time when the call was sent.
        ttl: Duration,
    },
    /// This owner does not hold the key with this token.
    NotHeld,
    /// The requested lease duration is out of range.
    InvalidTtl,
}

/// The validity of a fencing token at the time of the request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TokenCheck {
    /// True if a current hold has this token.
    pub is_valid: bool,
    /// The smallest token of all current holds. Smaller tokens are not valid any more. `None` if nobody holds the key,
    /// so that no earlier token is valid.
    pub lowest_valid: Option<u64>,
    /// The remaining lease, if the token is valid.
    pub lease_left: Duration,
    /// The owner of the hold, if the token is valid.
    pub owner: String,
}

/// The result of a forced unlock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ForceUnlockResult {
    /// The holder was asked to release the lock.
    Requested {
        /// The owner of the hold.
        owner: String,
    },
    /// The hold was ended, and its holder is notified.
    Revoked {
        /// The owner of the revoked hold.
        owner: String,
    },
    /// The hold with this token had already ended. Nothing was changed.
    AlreadyReleased,
    /// The server never issued this token. Nothing was changed.
    NotFound,
}

/// A client that holds a key.
#[derive(Clone, Debug, PartialEq)]
pub struct Holder {
    /// The owner name of the client.
    pub owner: String,
    /// The number of the ticket.
    pub ticket: u64,
    /// The fencing token of the hold.
    pub fencing_token: u64,
    /// The mode of the hold.
    pub mode: Mode,
    /// The number of claims, which is 1 unless the owner has re-entered the lock.
    pub hold_count: u32,
    /// The time since the grant.
    pub held: Duration,
    /// The remaining time of the lease.
    pub lease_left: Duration,
    /// True if the client is connected.
    pub connected: bool,
    /// The metadata that the client attached to its request.
    pub metadata: BTreeMap<String, String>,
    /// The address from which the client has connected. A leader states its own address in the `metadata`.
    pub address: String,
    /// For locks with permits: a number below the capacity that no other holder has.
    pub slot: Option<u32>,
    /// The server has restarted since the grant, and this client has not contacted it yet.
    pub recovered: bool,
}

/// A client that waits for a key.
#[derive(Clone, Debug, PartialEq)]
pub struct Waiter {
    /// The owner name of the client.
    pub owner: String,
    /// The number of the ticket.
    pub ticket: u64,
    /// The number of tickets ahead.
    pub position: u64,
    /// The mode of the request.
    pub mode: Mode,
    /// The time that the client has waited so far.
    pub waited: Duration,
    /// True if the client is connected.
    pub connected: bool,
    /// The metadata that the client attached to its request.
    pub metadata: BTreeMap<String, String>,
    /// The address of the client, as seen by the server.
    pub address: String,
}

/// The state of one key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockInfo {
    /// The name of the key.
    pub key: String,
    /// The holders, ordered by token. The server limits their number.
    pub holders: Vec<Holder>,
    /// The total number of holders.
    pub holders_total: u64,
    /// The waiters, in the order of the queue. The server limits their number.
    pub waiters: Vec<Waiter>,
    /// The total number of waiters.
    pub waiters_total: u64,
    /// The current number of permits of the key, or 0 if it has none.
    pub capacity: u32,
    /// The time for which the lock delay or the minimum hold of an ended hold still keeps the key closed.
    pub lock_delay_left: Option<Duration>,
    /// The token of that hold. [`force_unlock`](crate::Client::force_unlock) with this token opens the key.
    pub lock_delay_token: Option<u64>,
    /// The outcome of the last unlock, if no later holder has received it yet.
    pub pending_outcome: Option<Outcome>,
}

/// The result of draining a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drained {
    /// True if the store keeps the holds and tickets for its next server. Otherwise, they have ended.
    pub kept: bool,
    /// The process id of the server.
    pub pid: u32,
    /// The scope in which `pid` is unique: a boot of a machine and a namespace of process ids. Empty if the server does
    /// not know it.
    pub pid_space: String,
}

/// Information about a server, including its limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// The version of the server.
    pub version: String,
    /// The unique id of its store.
    pub store_id: Vec<u8>,
    /// The type of its store, such as `file`.
    pub store: String,
    /// A description of the failures that acknowledged changes survive.
    pub durability: String,
    /// The number of shards.
    pub shards: u32,
    /// The time since the server started.
    pub uptime: Duration,
    /// The time since the server became the active one. `None` for a standby server.
    pub active_for: Option<Duration>,
    /// The limits by name. Durations are in milliseconds, sizes in bytes.
    pub limits: BTreeMap<String, u64>,
}

/// The part of the requested keys that a list or a watch covers. Keys of other partitions are missing in it, whether
/// they are free or not.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionScope {
    /// The name of the partition that has answered.
    pub partition: String,
    /// The other partitions that own keys with the requested prefix.
    pub other_partitions: Vec<String>,
}

/// A state of a server that delays its clients, or can lead to an outage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerWarning {
    /// A fixed name for programs, such as `slow_commits`.
    pub kind: String,
    /// Whole sentences for people.
    pub message: String,
}
