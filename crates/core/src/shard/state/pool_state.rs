//! The members of one pool that are free, in the order of their releases (rule M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use crate::control::{FurtherMembers, Member, Pool};
use crate::shard::state::{KeyIndex, Occupancy};

/// A pool, and the use of its members.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PoolState {
    /// The number of its record.
    pub number: u64,
    pub pool: Arc<Pool>,
    /// The number of the members that are not removed.
    pub size: u32,
    /// The number of the record of the latest release, for each slot that has been used.
    pub releases: BTreeMap<u32, u64>,
    /// The slots that can be granted. The first one has been free for the longest time.
    pub free: BTreeSet<FreeSlot>,
    /// The members that are out and not in use. Their permits cannot be granted.
    pub idle_out: u32,
    /// The members that are removed, but still in use.
    removed_in_use: u32,
}

/// The further members of a hold, with the number of their record.
#[derive(Debug)]
pub(crate) struct StoredMembers {
    pub number: u64,
    pub key: KeyIndex,
    pub members: Arc<FurtherMembers>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeSlot {
    /// The number of its latest release, or 0 if it was never used. Free slots are ordered by this field first.
    release_number: u64,
    slot: u32,
}

impl PoolState {
    /// `is_taken` returns true for the slots that have a holder or a lock delay.
    pub(crate) fn new(
        number: u64,
        pool: Arc<Pool>,
        releases: BTreeMap<u32, u64>,
        is_taken: impl Fn(u32) -> bool,
    ) -> Self {
        let mut state = Self {
            number,
            pool: Arc::clone(&pool),
            releases,
            ..Self::default()
        };

        for member in &pool.members {
            state.size += u32::from(!member.is_removed);
            match (member.is_removed, is_taken(member.slot)) {
                (true, true) => state.removed_in_use += 1,
                (false, false) => state.mark_free(member.slot),
                (true, false) | (false, true) => {}
            }
        }
        state
    }

    /// Returns the number of members that can be granted beside what is `occupied` (M1).
    ///
    /// A permit can be in use without a member, for example if it is older than the pool. It takes the room of one. So
    /// does a removed member of a numbered pool, because its size is what the operator has set.
    pub(crate) fn available(&self, occupied: Occupancy) -> u64 {
        let mut in_use = occupied.permits;
        if !self.pool.is_numbered {
            in_use = in_use.saturating_sub(self.removed_in_use.into());
        }
        u64::from(self.size - self.idle_out).saturating_sub(in_use)
    }

    /// Returns the number of members that are neither removed nor out.
    pub(crate) fn in_service(&self) -> usize {
        let members = self.pool.present_members();
        members.filter(|member| member.out.is_none()).count()
    }

    /// Records that a slot is in use.
    pub(crate) fn mark_taken(&mut self, slot: u32) {
        match self.pool.member_at(slot) {
            Some(member) if member.is_removed => self.removed_in_use += 1,
            Some(member) if member.out.is_some() => self.idle_out -= 1,
            Some(_) => {
                self.free.remove(&self.free_slot(slot));
            }
            None => {}
        }
    }

    /// Records that a slot is not in use. It can be granted again, unless its member is out or removed.
    pub(crate) fn mark_free(&mut self, slot: u32) {
        match self.pool.member_at(slot) {
            Some(member) if member.is_removed => self.removed_in_use -= 1,
            Some(member) if member.out.is_some() => self.idle_out += 1,
            Some(_) => {
                self.free.insert(self.free_slot(slot));
            }
            None => {}
        }
    }

    pub(crate) fn present_member(&self, slot: u32) -> Option<&Member> {
        self.pool.member_at(slot).filter(|member| !member.is_removed)
    }

    fn free_slot(&self, slot: u32) -> FreeSlot {
        let release_number = self.releases.get(&slot).copied().unwrap_or_default();
        FreeSlot { release_number, slot }
    }

    /// Returns the slot below `capacity` that has been free for the longest time (M3).
    pub(crate) fn longest_free(&self, capacity: u32) -> Option<u32> {
        self.free_slots().find(|slot| *slot < capacity)
    }

    /// Returns the slots that can be granted, beginning with the one that has been free for the longest time.
    pub(crate) fn free_slots(&self) -> impl Iterator<Item = u32> {
        self.free.iter().map(|free| free.slot)
    }
}
