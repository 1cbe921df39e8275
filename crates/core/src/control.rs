//! The types with which operators control grants: freezes, pools and promotions.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{TicketId, Time, Token};

/// The `capacity` that a semaphore request passes to use the size of the key's pool (M1).
pub const POOL_CAPACITY: u32 = u32::MAX;
/// Bound: members per pool.
pub const MEMBERS_MAX: usize = 10_000;
/// Bound: the total size of a pool's member names and out-of-service notices. A pool is persisted as a single record.
pub const POOL_TEXT_BYTES_MAX: usize = 512 * 1024;

/// Who performed an action, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    pub by: Arc<str>,
    pub reason: Arc<str>,
}

impl Notice {
    #[must_use]
    pub fn new(by: impl Into<Arc<str>>, reason: impl Into<Arc<str>>) -> Self {
        Self {
            by: by.into(),
            reason: reason.into(),
        }
    }
}

/// A key prefix or a single key. A scope sorts before every other scope that it contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    pub prefix: Arc<str>,
    pub is_exact: bool,
}

impl Scope {
    #[must_use]
    pub fn new(prefix: impl Into<Arc<str>>, is_exact: bool) -> Self {
        let prefix = prefix.into();
        Self { prefix, is_exact }
    }

    #[must_use]
    #[inline]
    pub fn contains(&self, key: &str) -> bool {
        key.starts_with(&*self.prefix) && (!self.is_exact || key.len() == self.prefix.len())
    }

    /// Returns true if a key can be in both scopes.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(&other.prefix) || other.contains(&self.prefix)
    }
}

/// One operator's freeze of a scope (F1). A scope can have several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Freeze {
    pub scope: Scope,
    pub notice: Notice,
    pub duration: Duration,
    /// When the freeze started, as wall-clock time since the Unix epoch. Used to report its expiry, and to compute its
    /// remaining time after a recovery or a partition move. A running shard relies on `ActiveFreeze::end` instead.
    pub unix_time: Duration,
    /// The prefix that the operator originally froze, if this record covers only the part of it that moved here from
    /// another partition (P5).
    pub part_of: Option<Arc<str>>,
}

impl Freeze {
    /// Returns true if this freeze was set on exactly `scope`, or was split off from such a freeze (see `part_of`).
    #[must_use]
    pub fn belongs_to(&self, scope: &Scope) -> bool {
        let is_part = !scope.is_exact && self.part_of.as_ref() == Some(&scope.prefix);
        self.scope == *scope || is_part
    }

    /// Returns the ID by which operators select this freeze. It is a hash of the keys, the operator and the reason, so
    /// it needs no storage, and stays the same across updates, partitions and the parts of a moved freeze.
    #[must_use]
    pub fn id(&self) -> String {
        let kind = if self.scope.is_exact { "key" } else { "prefix" };
        let texts = [kind, self.original_prefix(), &self.notice.by, &self.notice.reason];
        // 64-bit FNV-1a. UTF-8 has no byte 0xff, so that byte separates the texts.
        let bytes = texts.into_iter().flat_map(|text| text.bytes().chain([0xff]));
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        format!("{:012x}", hash >> 16)
    }

    /// Returns true if both are versions or parts of one freeze: they have the same keys, operator and reason.
    #[must_use]
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.original_prefix() == other.original_prefix()
            && self.scope.is_exact == other.scope.is_exact
            && self.notice == other.notice
    }

    /// Returns when the freeze expires, as wall-clock time since the Unix epoch.
    #[must_use]
    pub fn unix_end(&self) -> Duration {
        self.unix_time.saturating_add(self.duration)
    }

    /// Sorts freezes by scope, and the longest first within a scope. It uses only persisted fields, so all shards agree
    /// on the order after a recovery.
    pub(crate) fn sort_key(&self) -> impl Ord {
        (&self.scope, Reverse(self.unix_end()), &self.notice, &self.part_of)
    }

    fn original_prefix(&self) -> &str {
        self.part_of.as_ref().unwrap_or(&self.scope.prefix)
    }
}

/// The record of all freezes of one scope. Version 0.13.0 supports one freeze per scope and reads only `longest`, so a
/// downgrade does not unfreeze a key early.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FreezeRecord {
    pub longest: Arc<Freeze>,
    pub others: Vec<Arc<Freeze>>,
}

impl FreezeRecord {
    pub fn freezes(&self) -> impl Iterator<Item = &Arc<Freeze>> {
        core::iter::once(&self.longest).chain(&self.others)
    }
}

/// A freeze, with its expiry on this server's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveFreeze {
    pub freeze: Arc<Freeze>,
    pub end: Time,
}

impl ActiveFreeze {
    /// Computes when `freeze` expires. `unix_time` is the wall-clock time at `now`. The wall clock may be wrong, so the
    /// remaining time is capped at the freeze's full duration (F2).
    #[must_use]
    pub fn new(freeze: Arc<Freeze>, unix_time: Duration, now: Time) -> Self {
        let passed = unix_time.saturating_sub(freeze.unix_time);
        let end = now.after(freeze.duration.saturating_sub(passed));
        Self { freeze, end }
    }
}

/// The freezes that a shard should have, sorted by scope. The list is sorted once, so that every shard can compare it
/// with its own in a single pass.
#[derive(Debug)]
pub struct FreezeList(Vec<ActiveFreeze>);

impl FreezeList {
    #[must_use]
    pub fn new(mut freezes: Vec<ActiveFreeze>) -> Self {
        freezes.sort_by(|one, other| one.freeze.sort_key().cmp(&other.freeze.sort_key()));
        Self(freezes)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ActiveFreeze> {
        self.0.iter()
    }
}

/// The record of a pool (M1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    pub key: Arc<str>,
    /// True if the pool was defined by a capacity instead of a list of names. Each member's name is then its slot
    /// number.
    pub is_numbered: bool,
    /// Sorted by slot.
    pub members: Vec<Member>,
    /// Who last changed the member list, and why.
    pub notice: Notice,
    /// Members that were removed while out of service, oldest first. If one is added again, it stays out of service
    /// (M2). Their slots are meaningless, and the oldest are evicted when the pool reaches its size limits.
    pub removed_while_out: Vec<Member>,
}

impl Pool {
    /// Returns the members that have not been removed.
    pub fn present_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_removed)
    }

    #[must_use]
    pub fn member_at(&self, slot: u32) -> Option<&Member> {
        let position = self.members.binary_search_by_key(&slot, |member| member.slot).ok()?;
        self.members.get(position)
    }

    /// Returns the size in bytes that counts toward [`POOL_TEXT_BYTES_MAX`].
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let all = self.members.iter().chain(&self.removed_while_out);
        all.map(Member::text_bytes).sum()
    }
}

/// A named or numbered permit in a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub name: Arc<str>,
    /// The `permit_slot` that the member's holder gets (G6). It changes only while the member is free, when a request
    /// needs a lower slot (M1).
    pub slot: u32,
    /// Set while the member is out of service.
    pub out: Option<Notice>,
    /// True if the member was removed while in use. It keeps its slot, so that adding it again cannot give it a second
    /// holder (M2).
    pub is_removed: bool,
}

impl Member {
    pub(crate) fn text_bytes(&self) -> usize {
        let notice_bytes = self.out.as_ref().map_or(0, |out| out.by.len() + out.reason.len());
        self.name.len() + notice_bytes
    }
}

/// The record of the members that a holder of several permits has besides the one in its `permit_slot` (M1). It is
/// deleted once the hold and its lock delay have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FurtherMembers {
    pub key: Arc<str>,
    pub token: Token,
    pub slots: Vec<u32>,
}

/// A change to a pool.
#[derive(Clone, Debug)]
pub enum PoolChange {
    /// Creates the pool or replaces its members. The names must be unique. Members that remain keep their state.
    Members(Vec<Arc<str>>, Notice),
    /// Like `Members`, for a pool whose members are numbered from 0.
    Capacity(u32, Notice),
    TakeOut(Arc<str>, Notice),
    PutBack(Arc<str>),
    Remove,
    /// Replaces the pool with a copy from the partition that previously owned the key.
    Import(Arc<Pool>),
}

impl PoolChange {
    /// Returns the new member names if this change sets the member list.
    #[must_use]
    pub fn names(&self) -> Option<Vec<Arc<str>>> {
        match self {
            Self::Members(names, _) => Some(names.clone()),
            Self::Capacity(capacity, _) => Some((0..*capacity).map(|slot| slot.to_string().into()).collect()),
            _ => None,
        }
    }
}

/// Why a pool change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolRefusal {
    NoPool,
    NoMember,
    /// A pool cannot be removed, or switched between named and numbered members, while its key has semaphore requests
    /// or their lock delays.
    InUse,
    /// The pool would exceed [`MEMBERS_MAX`] or [`POOL_TEXT_BYTES_MAX`].
    TooLarge,
}

/// The record of a member's most recent release, used to find the member that has been free the longest (M3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberRelease {
    pub key: Arc<str>,
    pub slot: u32,
}

/// An operator's promotion of a ticket to the front of its queue (Q7).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// Greater than every earlier promotion number and ticket number in the shard.
    pub number: u64,
    pub key: Arc<str>,
    pub ticket: TicketId,
    pub owner: Arc<str>,
    pub notice: Notice,
}
