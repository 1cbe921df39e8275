//! The public types for freezes, pools and promotions.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use ticketlock_proto::v1;

use crate::convert;
use crate::types::job_record::JobRecord;
use crate::types::{Holder, LockInfo, PartitionScope, Waiter};

/// The key or prefix that a [`Freeze`] applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FreezeScope {
    /// All keys with this prefix.
    Prefix(String),
    /// Exactly this key.
    Key(String),
}

impl FreezeScope {
    /// Returns the prefix or the key.
    #[must_use]
    pub fn text(&self) -> &str {
        let (Self::Prefix(text) | Self::Key(text)) = self;
        text
    }
}

/// A freeze: an operator's temporary block on new grants for a key or prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Freeze {
    /// The frozen keys.
    pub scope: FreezeScope,
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
    /// When the freeze expires, on the server's clock.
    pub until: SystemTime,
}

impl Freeze {
    pub(crate) fn new(wire: v1::Freeze) -> Self {
        let scope = if wire.is_exact {
            FreezeScope::Key(wire.prefix)
        } else {
            FreezeScope::Prefix(wire.prefix)
        };
        Self {
            scope,
            by: wire.by,
            reason: wire.reason,
            until: convert::time(wire.until),
        }
    }
}

/// The result of [`Client::freeze_and_report`](crate::Client::freeze_and_report).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Frozen {
    /// The freeze now in effect.
    pub freeze: Freeze,
    /// True if [`freeze_at_least`](crate::Client::freeze_at_least) kept an existing freeze because it expires later.
    pub is_kept: bool,
    /// The previous freeze of the same scope, if this call replaced one.
    pub replaced: Option<Freeze>,
    /// The keys on which new grants are now blocked. `None` if the server is too old to report them, in which case
    /// `replaced` is always `None` too.
    pub covered: Option<FrozenKeys>,
    /// If the keyspace is split across servers, the partition in which grants are now blocked. The partitions in
    /// [`PartitionScope::other_partitions`] are unaffected. `None` if the keyspace is not partitioned.
    pub scope: Option<PartitionScope>,
}

/// The keys affected by a freeze (a temporary block on new grants), so that you can check that you froze what you
/// intended.
///
/// It counts only keys that the server knows: those with holders, waiters, recorded job runs or a [`Pool`].
///
/// Each list has at most 20 entries, and is empty unless the client may inspect the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrozenKeys {
    /// The number of known keys that the freeze covers.
    pub keys_total: u64,
    /// False if there were too many keys to count, so `keys_total` is partial.
    pub is_total_exact: bool,
    /// Keys that the prefix matches mid-word, possibly by accident, such as `deploy/webhooks` for `deploy/web`.
    pub longer_keys: Vec<String>,
    /// Warns that the freeze can prevent leader failover: if a holder under one of these prefixes exits, nobody can
    /// take over while new grants are blocked.
    ///
    /// These are the affected entries of the server's `permanent-prefixes` setting, which lists keys that are meant to
    /// be held indefinitely.
    pub permanent_prefixes: Vec<String>,
    /// Frozen keys that are currently held. Their holders keep running, but block if they request another frozen key.
    pub held_keys: Vec<String>,
    /// Requests that are waiting for a frozen key while holding another lock, which therefore stays held.
    pub nested_waits: Vec<NestedWait>,
}

impl FrozenKeys {
    pub(crate) fn new(wire: v1::FrozenKeys) -> Self {
        Self {
            keys_total: wire.keys_total,
            is_total_exact: wire.is_total_exact,
            longer_keys: wire.longer_keys,
            permanent_prefixes: wire.permanent_prefixes,
            held_keys: wire.held_keys,
            nested_waits: wire.nested_waits.into_iter().map(NestedWait::new).collect(),
        }
    }
}

/// A request that is waiting for one key while its caller holds another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NestedWait {
    /// The key that the request is waiting for.
    pub key: String,
    /// The request's ticket number.
    pub ticket: u64,
    /// The owner of the request.
    pub owner: String,
    /// The key that the waiting client already holds, or the innermost one if it holds several. Empty if you lack
    /// permission to inspect that key.
    pub held_key: String,
}

impl NestedWait {
    fn new(wire: v1::NestedWait) -> Self {
        Self {
            key: wire.key,
            ticket: wire.ticket,
            owner: wire.owner,
            held_key: wire.held_key,
        }
    }
}

/// The result of [`Client::thaw`](crate::Client::thaw).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Thawed {
    /// True if a freeze was lifted. False if none matched, in which case nothing changed.
    pub was_frozen: bool,
    /// The freeze (block on new grants) that this call lifted. Empty if the server is too old to report it.
    ///
    /// This is normally one entry. If moving keys between servers has split the freeze, up to 20 parts are listed.
    pub ended: Vec<Freeze>,
    /// Other freezes that still apply to some of the keys, at most 20.
    pub remaining: Vec<Freeze>,
    /// If the keyspace is split across servers, the partition that this call applied to. Other partitions must be
    /// unfrozen separately. `None` if the keyspace is not partitioned.
    pub scope: Option<PartitionScope>,
    /// The number of queued requests that are no longer blocked by any freeze as a result of this call. Always 0 if the
    /// server is too old to report it.
    pub waiters_total: u64,
    /// The number of keys that the requests in `waiters_total` were waiting for.
    pub keys_total: u64,
    /// Shows who was waiting just before the freeze was lifted: the queues of up to 20 unblocked keys.
    ///
    /// If you passed a single key, its queue is listed even if another freeze still blocks it. Keys that you lack
    /// permission to inspect are omitted. Empty if the server is too old to report queues.
    pub queues: Vec<KeyQueue>,
}

/// A snapshot of a key and its first 20 waiters, taken when an operator unblocked the key or reordered its queue.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct KeyQueue {
    /// The holders and waiters.
    pub info: LockInfo,
    /// Additional state of the key, such as the waiters' deployment [`sequence`](crate::LockBuilder::sequence) numbers.
    pub details: LockDetails,
}

impl Eq for KeyQueue {}

impl KeyQueue {
    pub(crate) fn new(wire: v1::LockInfo) -> Self {
        Self {
            details: LockDetails::new(&wire),
            info: convert::lock_info(wire),
        }
    }
}

/// A promotion: an operator moved a request to the front of its queue and exempted it from all freezes. A freeze is an
/// operator's temporary block on new grants.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// The ticket number of the request that an operator moved to the front of the queue.
    pub ticket: u64,
    /// The owner of the request that an operator moved to the front of the queue. Empty if the client may not inspect
    /// the key.
    pub owner: String,
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
}

impl Promotion {
    pub(crate) fn new(wire: v1::Promotion) -> Self {
        Self {
            ticket: wire.ticket,
            owner: wire.owner,
            by: wire.by,
            reason: wire.reason,
        }
    }
}

/// The result of [`Client::promote_and_report`](crate::Client::promote_and_report).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Promoted {
    /// Which request was moved to the front of the queue, by whom and why.
    pub promotion: Promotion,
    /// True if the promoted request now holds the lock. Otherwise it is waiting for the current holders.
    pub is_held: bool,
    /// The first 20 requests that were queued before the promoted one. Owner names are empty unless the client may
    /// inspect the key.
    pub overtaken: Vec<Waiter>,
    /// The total number of overtaken requests. Older servers report 0.
    pub overtaken_total: u64,
    /// The number of overtaken requests that `skip_overtaken` removed from the queue.
    pub skipped_total: u64,
    /// The key's state after the promotion. `None` if the client may not inspect the key, and on older servers.
    pub queue: Option<KeyQueue>,
    /// Set if an operator has blocked new grants for this specific key, rather than for a prefix. The other waiters
    /// then stay blocked even if you [`thaw`](crate::Client::thaw) a prefix that covers the key.
    ///
    /// Always `None` if the server is too old to report this.
    pub key_freeze: Option<Freeze>,
}

/// Operator actions that affect a queued request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitDetails {
    /// The freeze that is blocking the request, if any. A freeze is an operator's temporary block on new grants.
    pub freeze: Option<Freeze>,
    /// Set if an operator moved a request (yours or another) to the front of the queue while you were waiting.
    /// Describes the latest such move.
    pub promotion: Option<Promotion>,
}

impl WaitDetails {
    pub(crate) fn new(wire: v1::WaitDetails) -> Self {
        Self {
            freeze: wire.freeze.map(Freeze::new),
            promotion: wire.promotion.map(Promotion::new),
        }
    }
}

/// Whether a new request would be granted immediately, and if not, why. This assumes a request for one member if the
/// key has a pool, and for an exclusive lock otherwise.
///
/// A pool is a semaphore with named permits, called members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Availability {
    /// The server did not report availability, or sent a value that this client version does not recognize.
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
    fn new(wire: v1::Availability) -> Self {
        match wire {
            v1::Availability::Unspecified => Self::Unknown,
            v1::Availability::Free => Self::Free,
            v1::Availability::Held => Self::Held,
            v1::Availability::Waiters => Self::Waiters,
            v1::Availability::LockDelay => Self::LockDelay,
            v1::Availability::Frozen => Self::Frozen,
            v1::Availability::TooFewMembers => Self::TooFewMembers,
            v1::Availability::Moving => Self::Moving,
            v1::Availability::Paused => Self::Paused,
        }
    }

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

/// Additional state of a key, beyond [`LockInfo`](crate::LockInfo): job results, named semaphore permits, and operator
/// actions that block grants or reorder the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockDetails {
    /// The freeze that blocks grants on the key. If several apply, this is the one that expires last.
    pub freeze: Option<Freeze>,
    /// True if an operator has defined a pool (a semaphore with named permits) for the key.
    pub has_pool: bool,
    /// The name of the permit that each holder got from the key's [`Pool`], keyed by the holder's ticket number. If a
    /// holder has several, this has the first, and `all_members` has all of them.
    pub members: BTreeMap<u64, String>,
    /// The holders and waiters that an operator moved to the front of the queue.
    pub promotions: Vec<Promotion>,
    /// All pool members assigned to each holder, keyed by ticket number. A pool is a semaphore with named permits,
    /// called members.
    pub all_members: BTreeMap<u64, Vec<String>>,
    /// Whether a new request would be granted immediately.
    pub availability: Availability,
    /// The job results recorded for the key.
    pub jobs: JobRecord,
    /// The [`once`](crate::LockBuilder::once) IDs of holders and waiters, keyed by ticket number.
    pub once_ids: BTreeMap<u64, String>,
    /// The [`sequence`](crate::LockBuilder::sequence) numbers of holders and waiters, keyed by ticket number.
    pub sequences: BTreeMap<u64, u64>,
    /// The holders that waited for the lock and have not acknowledged the grant yet, keyed by ticket number. Each value
    /// is the time until the server withdraws the grant and serves the next waiter. Empty on older servers.
    pub unacknowledged_grants: BTreeMap<u64, Duration>,
    /// The time since the server last heard from each holder that has no open stream, keyed by ticket number. Omits
    /// holders that it has not heard from since a restart.
    pub last_heard: BTreeMap<u64, Duration>,
}

impl LockDetails {
    pub(crate) fn new(wire: &v1::LockInfo) -> Self {
        let mut members = BTreeMap::new();
        let mut all_members = BTreeMap::new();
        for holder in wire.holders.iter().filter(|holder| !holder.member.is_empty()) {
            members.insert(holder.ticket, holder.member.clone());
            let names = convert::members(holder.member.clone(), holder.members.clone());
            all_members.insert(holder.ticket, names);
        }

        let mut once_ids = BTreeMap::new();
        let mut sequences = BTreeMap::new();
        for holder in &wire.holders {
            once_ids.extend(holder.once.clone().map(|id| (holder.ticket, id)));
            sequences.extend(holder.sequence.map(|number| (holder.ticket, number)));
        }
        for waiter in &wire.waiters {
            once_ids.extend(waiter.once.clone().map(|id| (waiter.ticket, id)));
            sequences.extend(waiter.sequence.map(|number| (waiter.ticket, number)));
        }

        let mut unacknowledged_grants = BTreeMap::new();
        let mut last_heard = BTreeMap::new();
        for holder in &wire.holders {
            if let Some(left) = holder.withdrawn_in {
                unacknowledged_grants.insert(holder.ticket, convert::duration(left));
            }
            if let Some(elapsed) = holder.last_heard {
                last_heard.insert(holder.ticket, convert::duration(elapsed));
            }
        }

        Self {
            freeze: wire.freeze.as_deref().cloned().map(Freeze::new),
            has_pool: wire.has_pool,
            members,
            promotions: wire.promotions.iter().cloned().map(Promotion::new).collect(),
            all_members,
            once_ids,
            sequences,
            unacknowledged_grants,
            last_heard,
            availability: Availability::new(wire.availability()),
            jobs: wire.jobs.as_deref().cloned().map(JobRecord::new).unwrap_or_default(),
        }
    }
}

/// The members of a [`Pool`], given by name or by count.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolSize {
    /// A pool with these named members.
    Members(Vec<String>),
    /// A pool with this many members, named `0`, `1` and so on.
    Capacity(u32),
}

/// The state of a pool: a semaphore whose permits are named members, such as staging environments.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Pool {
    /// The name of the key.
    pub key: String,
    /// The number of members, including those that are out of service.
    pub capacity: u32,
    /// The number of members that are in service and not in use.
    pub free_total: u32,
    /// The number of members that are out of service.
    pub out_total: u32,
    /// The number of holders of the key.
    pub holders_total: u64,
    /// The number of requests queued for the key.
    pub waiters_total: u64,
    /// The members, ordered by slot. Removed members stay listed while they are in use.
    pub members: Vec<PoolMember>,
    /// Set if an operator has blocked new grants for the key.
    pub freeze: Option<Freeze>,
    /// Whether a request for one member would be granted immediately.
    pub availability: Availability,
    /// The number of members that could be granted immediately. It is 0 unless `availability` is
    /// [`Availability::Free`].
    pub available_total: u32,
    /// Set if a client has locked the key itself (exclusive or shared) instead of taking permits, which makes the whole
    /// pool unavailable. If there are several such clients, this is the first.
    pub whole_holder: Option<Holder>,
}

impl Pool {
    pub(crate) fn new(wire: v1::Pool) -> Self {
        Self {
            availability: Availability::new(wire.availability()),
            available_total: wire.available_total,
            whole_holder: wire
                .whole_holder
                .map(|holder| convert::holder(holder, convert::UNKNOWN_CAPACITY)),
            key: wire.key,
            capacity: wire.capacity,
            free_total: wire.free_total,
            out_total: wire.out_total,
            holders_total: wire.holders_total,
            waiters_total: wire.waiters_total,
            members: wire.members.into_iter().map(PoolMember::new).collect(),
            freeze: wire.freeze.map(Freeze::new),
        }
    }
}

/// A named permit in a [`Pool`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PoolMember {
    /// The name that its holder gets from [`Guard::member`](crate::Guard::member).
    pub name: String,
    /// The number that its holder gets from [`Guard::slot`](crate::Guard::slot).
    pub slot: u32,
    /// The client that holds this member, if any.
    pub holder: Option<Holder>,
    /// True if the previous holder's `lock_delay` or `min_hold` still blocks this member.
    pub is_blocked: bool,
    /// The operator's name and reason, if the member has been taken out of service.
    pub out: Option<(String, String)>,
    /// True if the member was removed from the pool while in use.
    pub is_removed: bool,
}

impl PoolMember {
    pub(crate) fn new(wire: v1::PoolMember) -> Self {
        Self {
            name: wire.name,
            slot: wire.slot,
            holder: wire
                .holder
                .map(|holder| convert::holder(holder, convert::UNKNOWN_CAPACITY)),
            is_blocked: wire.is_blocked,
            out: wire.out.map(|operator| (operator.by, operator.message)),
            is_removed: wire.is_removed,
        }
    }
}
