//! What the server reports about freezes, pools and promotions.

use std::collections::BTreeMap;
use std::time::SystemTime;

use ticketlock_proto::v1;

use crate::convert;
use crate::types::job_record::JobRecord;
use crate::types::{Holder, LockInfo, PartitionScope, Waiter};

/// The keys of a freeze.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FreezeScope {
    /// All keys that start with this text.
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

/// An operator has stopped all grants for some keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Freeze {
    /// The frozen keys.
    pub scope: FreezeScope,
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
    /// The end, according to the clock of the server.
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
    /// The freeze that applies now.
    pub freeze: Freeze,
    /// True if [`freeze_at_least`](crate::Client::freeze_at_least) has kept an earlier freeze, which lasts longer.
    pub is_kept: bool,
    /// The earlier freeze of the same keys, which has ended now.
    pub replaced: Option<Freeze>,
    /// The keys that the freeze applies to. `None` if the server is too old to tell them, or a replaced freeze.
    pub covered: Option<FrozenKeys>,
    /// `None` if the store has no partitions. The keys of its `other_partitions` are not frozen.
    pub scope: Option<PartitionScope>,
}

/// The known keys of a freeze: those that are held or awaited, or have recorded runs or a pool. The lists have at most
/// 20 entries, and are empty unless the client may inspect the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrozenKeys {
    /// The number of known keys.
    pub keys_total: u64,
    /// False if there are so many keys that the server has only counted some of them.
    pub is_total_exact: bool,
    /// Keys in which the last word of the prefix goes on, such as `deploy/webhooks` for `deploy/web`.
    pub longer_keys: Vec<String>,
    /// The `permanent-prefixes` of the server that have keys in common with the freeze. Their holders cannot be
    /// replaced.
    pub permanent_prefixes: Vec<String>,
    /// Keys that are held. Their holders go on, but have to wait if they request another frozen key.
    pub held_keys: Vec<String>,
    /// The requests for frozen keys that are made within another lock, which therefore stays held.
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

/// A request that waits within another lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NestedWait {
    /// The key for which it waits.
    pub key: String,
    /// The number of its ticket.
    pub ticket: u64,
    /// The owner of the request.
    pub owner: String,
    /// The key of the innermost lock around it. Empty if the client may not inspect that key.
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
    /// False if there was no such freeze, so that nothing was changed.
    pub was_frozen: bool,
    /// The freeze that has ended, or up to 20 of its parts if it has come from another partition. An older server
    /// reports none.
    pub ended: Vec<Freeze>,
    /// Other freezes that still apply to some of the keys, at most 20.
    pub remaining: Vec<Freeze>,
    /// `None` if the store has no partitions. Each partition has its own freezes.
    pub scope: Option<PartitionScope>,
    /// The number of waiting tickets that only this freeze has stopped. An older server reports 0.
    pub waiters_total: u64,
    /// The number of keys for which they wait.
    pub keys_total: u64,
    /// Up to 20 of these keys just before the thaw, as far as the client may inspect them. The thaw of a single key
    /// also lists its queue if it stays frozen. An older server reports none.
    pub queues: Vec<KeyQueue>,
}

/// A key with its first 20 waiters, as a thaw or a promotion has found it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct KeyQueue {
    /// The holders and waiters.
    pub info: LockInfo,
    /// Further facts, such as the sequences of the waiters.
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

/// An operator has moved a ticket to the front of its queue, and past all freezes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// The number of that ticket.
    pub ticket: u64,
    /// Its owner. Empty if the client may not inspect the key.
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
    /// The promotion of the ticket.
    pub promotion: Promotion,
    /// True if the ticket holds the lock now. Otherwise it waits for the present holders.
    pub is_held: bool,
    /// The first 20 tickets that have joined the queue before it. Their owners are empty unless the client may inspect
    /// the key.
    pub overtaken: Vec<Waiter>,
    /// The number of all such tickets. An older server reports 0.
    pub overtaken_total: u64,
    /// The number of those that were removed from the queue.
    pub skipped_total: u64,
    /// The key after the promotion. `None` if the client may not inspect it, or the server is too old to tell.
    pub queue: Option<KeyQueue>,
    /// The freeze of exactly this key, which outlasts the thaw of a prefix. An older server reports none.
    pub key_freeze: Option<Freeze>,
}

/// What operators have done that affects a waiting request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitDetails {
    /// Set while a freeze keeps the request waiting.
    pub freeze: Option<Freeze>,
    /// The latest promotion in the queue since the request has joined it. It can be that of the request itself.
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

/// Tells if a request would be granted now: one for a single member if the key has a pool, and otherwise an exclusive
/// one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Availability {
    /// The server does not tell, or this version of the client does not know its answer.
    #[default]
    Unknown,
    /// The request would be granted.
    Free,
    /// It would wait for a holder.
    Held,
    /// It would wait behind other tickets.
    Waiters,
    /// It would wait for the lock delay or the minimum hold of an earlier lock.
    LockDelay,
    /// An operator has frozen the key.
    Frozen,
    /// It would wait until an operator changes the pool: all members are out, or the first waiter needs more than are
    /// in service.
    TooFewMembers,
    /// The key is being moved to another partition.
    Moving,
    /// The server grants nothing for some time, because a crash may have made it forget locks.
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

    /// Returns the name in the API.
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

/// The facts about a key that [`LockInfo`](crate::LockInfo) does not contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockDetails {
    /// The freeze of the key that ends last.
    pub freeze: Option<Freeze>,
    /// True if an operator has defined a pool for the key.
    pub has_pool: bool,
    /// The first member of the pool that each holder has, by its ticket.
    pub members: BTreeMap<u64, String>,
    /// The promotions of holders and waiters.
    pub promotions: Vec<Promotion>,
    /// All members of the pool that each holder has, by its ticket.
    pub all_members: BTreeMap<u64, Vec<String>>,
    /// Tells if a request would be granted now.
    pub availability: Availability,
    /// What the key remembers of its jobs.
    pub jobs: JobRecord,
    /// The [`once`](crate::LockBuilder::once) id of each holder and waiter that has one, by its ticket.
    pub once_ids: BTreeMap<u64, String>,
    /// The [`sequence`](crate::LockBuilder::sequence) of each holder and waiter that has one, by its ticket.
    pub sequences: BTreeMap<u64, u64>,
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

        Self {
            freeze: wire.freeze.as_deref().cloned().map(Freeze::new),
            has_pool: wire.has_pool,
            members,
            promotions: wire.promotions.iter().cloned().map(Promotion::new).collect(),
            all_members,
            once_ids,
            sequences,
            availability: Availability::new(wire.availability()),
            jobs: wire.jobs.as_deref().cloned().map(JobRecord::new).unwrap_or_default(),
        }
    }
}

/// The definition of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolSize {
    /// The names of its members.
    Members(Vec<String>),
    /// The number of its members, whose names are the numbers from 0 on.
    Capacity(u32),
}

/// The members of a key, and their use.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Pool {
    /// The name of the key.
    pub key: String,
    /// The number of members, including those that are out.
    pub capacity: u32,
    /// The number of members that are neither in use nor out.
    pub free_total: u32,
    /// The number of members that are out.
    pub out_total: u32,
    /// The number of holders of the key.
    pub holders_total: u64,
    /// The number of tickets that wait for the key.
    pub waiters_total: u64,
    /// The members in the order of their slots. Those that were removed are listed as long as they are in use.
    pub members: Vec<PoolMember>,
    /// Set if the key is frozen.
    pub freeze: Option<Freeze>,
    /// Tells if a request for one member would be granted now.
    pub availability: Availability,
    /// The number of members that a request would be granted now. It is 0 unless `availability` is
    /// [`Availability::Free`].
    pub available_total: u32,
    /// The first holder of an exclusive or shared lock, which keeps all members from other requests.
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

/// One member of a pool.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PoolMember {
    /// The name that its holder gets from [`Guard::member`](crate::Guard::member).
    pub name: String,
    /// The number that its holder gets from [`Guard::slot`](crate::Guard::slot).
    pub slot: u32,
    /// The client that has it.
    pub holder: Option<Holder>,
    /// True if the lock delay or the minimum hold of its last holder is not over.
    pub is_blocked: bool,
    /// While it is taken out: the name of the operator, and the reason.
    pub out: Option<(String, String)>,
    /// True if it was removed from the pool while it was in use.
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
