//! What the server reports about freezes, pools and promotions.

use std::collections::BTreeMap;
use std::time::SystemTime;

use ticketlock_proto::v1;

use crate::convert;
use crate::types::{Holder, PartitionScope};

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

/// The result of [`Client::thaw`](crate::Client::thaw).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Thawed {
    /// False if there was no such freeze, so that nothing was changed.
    pub was_frozen: bool,
    /// Other freezes that still apply to some of the keys, at most 20.
    pub remaining: Vec<Freeze>,
    /// `None` if the store has no partitions. Each partition has its own freezes.
    pub scope: Option<PartitionScope>,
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

/// The facts about a key that [`LockInfo`](crate::LockInfo) does not contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockDetails {
    /// The freeze of the key that ends last.
    pub freeze: Option<Freeze>,
    /// True if an operator has defined a pool for the key.
    pub has_pool: bool,
    /// The member of the pool that each holder has, by its ticket.
    pub members: BTreeMap<u64, String>,
    /// The promotions of holders and waiters.
    pub promotions: Vec<Promotion>,
}

impl LockDetails {
    pub(crate) fn new(wire: &v1::LockInfo) -> Self {
        let holders = wire.holders.iter().filter(|holder| !holder.member.is_empty());
        Self {
            freeze: wire.freeze.as_deref().cloned().map(Freeze::new),
            has_pool: wire.has_pool,
            members: holders.map(|holder| (holder.ticket, holder.member.clone())).collect(),
            promotions: wire.promotions.iter().cloned().map(Promotion::new).collect(),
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
}

impl Pool {
    pub(crate) fn new(wire: v1::Pool) -> Self {
        Self {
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
