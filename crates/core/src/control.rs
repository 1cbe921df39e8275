//! What operators define to control the grants: freezes, pools and promotions.

use alloc::string::ToString as _;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::types::{TicketId, Time, Token};

/// The `capacity` of a request for permits that leaves it to the pool of its key (M1).
pub const POOL_CAPACITY: u32 = u32::MAX;
/// Bound: members of a pool.
pub const MEMBERS_MAX: usize = 10_000;
/// Bound: the names of the members of a pool and the notices of those that are out, because a pool is stored as one
/// record.
pub const POOL_TEXT_BYTES_MAX: usize = 512 * 1024;

/// Who has done something, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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

/// All keys with a prefix, or exactly one key. A scope sorts before all that it contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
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

/// The record of a freeze (F1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Freeze {
    pub scope: Scope,
    pub notice: Notice,
    pub duration: Duration,
    /// The start on the wall clock, since 1970. Only a recovery and a move use it.
    pub unix_time: Duration,
    /// The prefix that the operator has frozen, if this is only the part of it that has moved here from another
    /// partition (P5).
    pub part_of: Option<Arc<str>>,
}

impl Freeze {
    /// Returns true if this is the freeze of exactly this scope, or a part of it.
    #[must_use]
    pub fn belongs_to(&self, scope: &Scope) -> bool {
        let is_part = !scope.is_exact && self.part_of.as_ref() == Some(&scope.prefix);
        self.scope == *scope || is_part
    }
}

/// A freeze with its end on the clock of this server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ActiveFreeze {
    pub freeze: Arc<Freeze>,
    pub end: Time,
}

impl ActiveFreeze {
    /// `unix_time` is the time on the wall clock at `now`. That clock may be wrong, so at most the whole duration is
    /// left (F2).
    #[must_use]
    pub fn new(freeze: Arc<Freeze>, unix_time: Duration, now: Time) -> Self {
        let passed = unix_time.saturating_sub(freeze.unix_time);
        let end = now.after(freeze.duration.saturating_sub(passed));
        Self { freeze, end }
    }
}

/// The record of a pool (M1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pool {
    pub key: Arc<str>,
    /// True if it was defined by its capacity. The name of each member is then its slot.
    pub is_numbered: bool,
    /// In the order of their slots.
    pub members: Vec<Member>,
    /// The latest change of the list of members.
    pub notice: Notice,
    /// The members that were out when they were removed, the latest last. They are out again if they are added again
    /// (M2). Their slots have no meaning, and the oldest are forgotten if the pool needs their room.
    pub removed_while_out: Vec<Member>,
}

impl Pool {
    /// Returns the members that are not removed.
    pub fn present_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_removed)
    }

    #[must_use]
    pub fn member_at(&self, slot: u32) -> Option<&Member> {
        let position = self.members.binary_search_by_key(&slot, |member| member.slot).ok()?;
        self.members.get(position)
    }

    /// Returns the size to which [`POOL_TEXT_BYTES_MAX`] applies.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let all = self.members.iter().chain(&self.removed_while_out);
        all.map(Member::text_bytes).sum()
    }
}

/// One of the things that the holders of a pool share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    pub name: Arc<str>,
    /// The number that its holders get (G6). It only changes while the member is free, for a request that needs a lower
    /// one (M1).
    pub slot: u32,
    /// Set while it is taken out.
    pub out: Option<Notice>,
    /// True if it was removed while it was in use. It keeps its slot, so that it gets no second holder if it is added
    /// again (M2).
    pub is_removed: bool,
}

impl Member {
    pub(crate) fn text_bytes(&self) -> usize {
        let notice_bytes = self.out.as_ref().map_or(0, |out| out.by.len() + out.reason.len());
        self.name.len() + notice_bytes
    }
}

/// The record of the members that a holder of several permits has beside that of its own slot (M1). It ends with the
/// hold and its lock delay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FurtherMembers {
    pub key: Arc<str>,
    pub token: Token,
    pub slots: Vec<u32>,
}

/// A change of a pool.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PoolChange {
    /// Creates the pool, or replaces its members, whose names must differ. Those that stay keep their state.
    Members(Vec<Arc<str>>, Notice),
    /// The same for members that are numbered from 0.
    Capacity(u32, Notice),
    TakeOut(Arc<str>, Notice),
    PutBack(Arc<str>),
    Remove,
    /// Replaces the pool by that of an earlier owner of its key.
    Import(Arc<Pool>),
}

impl PoolChange {
    /// Returns the names of the members after this change, if it defines them.
    #[must_use]
    pub fn names(&self) -> Option<Vec<Arc<str>>> {
        match self {
            Self::Members(names, _) => Some(names.clone()),
            Self::Capacity(capacity, _) => Some((0..*capacity).map(|slot| slot.to_string().into()).collect()),
            _ => None,
        }
    }
}

/// The reason why a pool was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolRefusal {
    NoPool,
    NoMember,
    /// The pool cannot be removed, or change between names and numbers, while its key has requests for permits or their
    /// lock delays.
    InUse,
    /// The pool would exceed [`MEMBERS_MAX`] or [`POOL_TEXT_BYTES_MAX`].
    TooLarge,
}

/// The record of the latest end of the use of a member, by which the member that has been free for the longest time is
/// found (M3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberRelease {
    pub key: Arc<str>,
    pub slot: u32,
}

/// The fact that an operator has moved a ticket to the front of its queue (Q7).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// Greater than those of all earlier promotions and tickets of the shard.
    pub number: u64,
    pub key: Arc<str>,
    pub ticket: TicketId,
    pub owner: Arc<str>,
    pub notice: Notice,
}
