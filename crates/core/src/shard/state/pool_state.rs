//! The members of one pool that are free, in the order of their releases (rule M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use crate::control::{Member, Pool};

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
        for member in pool.present_members() {
            state.size += 1;
            if !is_taken(member.slot) {
                state.mark_free(member.slot);
            }
        }
        state
    }

    /// Records that a slot is in use. Removed members are not counted.
    pub(crate) fn mark_taken(&mut self, slot: u32) {
        match self.present_member(slot) {
            Some(member) if member.out.is_some() => self.idle_out -= 1,
            Some(_) => {
                self.free.remove(&self.free_slot(slot));
            }
            None => {}
        }
    }

    /// Records that a slot is not in use. It can be granted again, unless its member is out or removed.
    pub(crate) fn mark_free(&mut self, slot: u32) {
        match self.present_member(slot) {
            Some(member) if member.out.is_some() => self.idle_out += 1,
            Some(_) => {
                self.free.insert(self.free_slot(slot));
            }
            None => {}
        }
    }

    fn present_member(&self, slot: u32) -> Option<&Member> {
        self.pool.member_at(slot).filter(|member| !member.is_removed)
    }

    fn free_slot(&self, slot: u32) -> FreeSlot {
        let release_number = self.releases.get(&slot).copied().unwrap_or_default();
        FreeSlot { release_number, slot }
    }

    /// Returns the slot below `capacity` that has been free for the longest time (M3).
    pub(crate) fn longest_free(&self, capacity: u32) -> Option<u32> {
        self.free.iter().map(|free| free.slot).find(|slot| *slot < capacity)
    }
}
