//! The public types for a key's holders and queue.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::freeze::{Freeze, Promotion};
use crate::types::job_record::JobRecord;
use crate::types::{Mode, Outcome};

/// What the server sends instead of a network address for a manual hold.
pub(super) const MANUAL_ADDRESS: &str = "by hand";

/// The state of one key.
///
/// # Single-key results
///
/// The server reports some fields only when it describes a single key, as in [`get`](crate::Client::get),
/// [`holders`](crate::Client::holders) and [`explain_wait`](crate::Client::explain_wait). They have their default
/// values in lists, watches, pools and errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockInfo {
    /// The name of the key.
    pub key: String,
    /// The holders, ordered by fencing token. The server may truncate the list.
    pub holders: Vec<Holder>,
    /// The total number of holders.
    pub holders_total: u64,
    /// The waiters, in queue order. The server may truncate the list.
    pub waiters: Vec<Waiter>,
    /// The total number of waiters.
    pub waiters_total: u64,
    /// The semaphore's current capacity, or 0 if the key is not used as a semaphore.
    pub capacity: u32,
    /// How much longer an earlier lock's `lock_delay` or `min_hold` blocks the key.
    pub lock_delay_left: Option<Duration>,
    /// Set if the key is still blocked by the `lock_delay` or `min_hold` of a lock that has ended. This is that lock's
    /// fencing token: pass it to [`force_unlock`](crate::Client::force_unlock) to unblock the key early.
    pub lock_delay_token: Option<u64>,
    /// The last holder's outcome, such as success or failure, which the next waiter will receive with its grant. `None`
    /// once it has been delivered.
    pub pending_outcome: Option<Outcome>,
    /// Whether a new request would be granted immediately. Only in [single-key results](Self#single-key-results).
    pub availability: Availability,
    /// The freeze that blocks grants on the key. If several apply, this is the one that expires last. Only in
    /// single-key results.
    pub freeze: Option<Box<Freeze>>,
    /// The listed holders and waiters that an operator moved to the front of the queue. Only in single-key results.
    pub promotions: Vec<Promotion>,
    /// True if an operator has defined a [pool](crate::Pool) (a semaphore with named permits) for the key. Only in
    /// single-key results.
    pub has_pool: bool,
    /// The key's job results, if a job has succeeded or been skipped, or if the server monitors the job. Only in
    /// single-key results.
    pub jobs: Option<Box<JobRecord>>,
}

/// A client that holds a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The key that is held. Only set in an [`Error`](crate::Error) or [`Observation`](crate::Observation).
    pub key: String,
    /// True if this describes the holder as the server last reported it to a queued request, rather than at the end of
    /// that request's wait. The key may have changed hands since, and the times are those of that report.
    pub may_be_outdated: bool,
    /// The owner name of the client.
    pub owner: String,
    /// The ticket number that the server assigned to the request.
    pub ticket: u64,
    /// The holder's fencing token.
    pub fencing_token: u64,
    /// The lock mode.
    pub mode: Mode,
    /// The reentrant hold count, which is 1 unless the owner has reentered the lock.
    pub hold_count: u32,
    /// The time since the grant.
    pub held: Duration,
    /// The remaining time of the lease.
    pub lease_left: Duration,
    /// True if the client is connected.
    pub connected: bool,
    /// The metadata that the client attached to its request.
    pub metadata: BTreeMap<String, String>,
    /// The source address of the client's connection. To advertise a service address, a leader should use `metadata`.
    pub address: String,
    /// The holder's semaphore slot: a number below the capacity that is unique among the current holders.
    pub slot: Option<u32>,
    /// True if the server has restarted since the grant and this holder has not contacted it yet.
    pub recovered: bool,
    /// The job ID from [`once`](crate::LockBuilder::once). Only in [single-key results](LockInfo#single-key-results).
    pub once: Option<String>,
    /// The request's [`sequence`](crate::LockBuilder::sequence) number. Only in single-key results.
    pub sequence: Option<u64>,
    /// The names of the permits that the holder got from the key's [pool](crate::Pool), as many as fit in the response.
    /// Only in single-key results.
    pub members: Vec<String>,
    /// Set if the holder waited for the lock and has not acknowledged the grant yet: the time until the server
    /// withdraws the grant and serves the next waiter. Only in single-key results.
    pub withdrawn_in: Option<Duration>,
    /// The time since the server last heard from the holder. `None` if it is `connected` or `recovered`.
    pub last_heard: Option<Duration>,
}

impl Holder {
    /// Returns true if this is an operator's [manual hold](crate::ManualHold), which no client renews.
    #[must_use]
    pub fn is_manual(&self) -> bool {
        self.address == MANUAL_ADDRESS
    }
}

/// A client that waits for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiter {
    /// The key that the client waits for. Only set in an [`Error`](crate::Error).
    pub key: String,
    /// The owner name of the client.
    pub owner: String,
    /// The ticket number that the server assigned to the request.
    pub ticket: u64,
    /// The number of requests ahead of this one in the queue.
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
    /// The job ID from [`once`](crate::LockBuilder::once). Only in [single-key results](LockInfo#single-key-results).
    pub once: Option<String>,
    /// The request's [`sequence`](crate::LockBuilder::sequence) number. Only in single-key results.
    pub sequence: Option<u64>,
}

impl Waiter {
    /// Returns true if this is an operator's queued [manual hold](crate::ManualHold), which no client renews.
    #[must_use]
    pub fn is_manual(&self) -> bool {
        self.address == MANUAL_ADDRESS
    }
}

/// Whether a new request would be granted immediately, and if not, why. This assumes a request for one member if the
/// key has a pool, and for an exclusive lock otherwise.
///
/// A pool is a semaphore with named permits, called members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Availability {
    /// The result does not include availability, or has a value that this client version does not recognize.
    #[default]
    Unknown,
    /// The request would be granted.
    Free,
    /// The request would wait for a current holder.
    Held,
    /// The request would queue behind other waiters.
    Waiters,
    /// The request would wait for an earlier lock's `lock_delay` or `min_hold` to expire.
    LockDelay,
    /// An operator has temporarily blocked new grants for the key.
    Frozen,
    /// The request would wait until an operator changes the pool: all members are out of service, or the first waiter
    /// needs more than are in service.
    ///
    /// A pool is a semaphore with named permits, called members.
    TooFewMembers,
    /// The key is being moved to another keyspace partition, which different servers own.
    Moving,
    /// The server has temporarily paused grants because it may have lost locks in a crash.
    Paused,
}

impl Availability {
    /// Returns this value's name in the gRPC API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "UNKNOWN",
            Self::Free => "FREE",
            Self::Held => "HELD",
            Self::Waiters => "WAITERS",
            Self::LockDelay => "LOCK_DELAY",
            Self::Frozen => "FROZEN",
            Self::TooFewMembers => "TOO_FEW_MEMBERS",
            Self::Moving => "MOVING",
            Self::Paused => "PAUSED",
        }
    }
}

/// The queue position of a waiting lock request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Queued {
    /// The ticket number that the server assigned to the request.
    pub ticket: u64,
    /// The number of requests ahead of this one. 0 means next in line.
    pub position: u64,
    /// The current number of holders.
    pub holders: u64,
    /// The estimated time until the grant, if the server has an estimate.
    pub eta: Option<Duration>,
    /// Why the request is waiting.
    pub reason: WaitReason,
    /// The freeze that is blocking the request, if any. A freeze is an operator's temporary block on new grants.
    pub freeze: Option<Box<Freeze>>,
    /// Set if an operator moved a request (yours or another) to the front of the queue while you were waiting.
    /// Describes the latest such move.
    pub promotion: Option<Box<Promotion>>,
}

/// Why a lock request is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WaitReason {
    /// Another client holds the key.
    Held,
    /// Other requests are ahead in the queue.
    Queue,
    /// The key is still blocked by an earlier lock's [`lock_delay`](crate::LockBuilder::lock_delay) or `min_hold`.
    LockDelay,
    /// The server did not report a reason.
    Unknown,
    /// An operator has temporarily blocked new grants for the key.
    Frozen,
    /// The server has paused grants for [`Queued::eta`] because it may have lost locks in a crash.
    Paused,
}
