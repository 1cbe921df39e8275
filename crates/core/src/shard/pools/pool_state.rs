//! Tracks a pool's free members, in least recently released order (rule M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use crate::control::{FurtherMembers, Member, Pool};
use crate::shard::lock::indexes::occupancy::Occupancy;
use crate::shard::lock::state::KeyIndex;

/// A pool's definition and the availability of its members.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PoolState {
    /// The pool's record number.
    pub number: u64,
    pub pool: Arc<Pool>,
    /// The number of members, excluding removed ones.
    pub size: u32,
    /// Maps each slot that has been used to the record number of its latest release.
    pub releases: BTreeMap<u32, u64>,
    /// The slots that can be granted, starting with the one that has been free the longest.
    pub free: BTreeSet<FreeSlot>,
    /// The number of members that are out of service and not in use. Their permits cannot be granted.
    pub idle_out_of_service: u32,
    /// The number of members that have been removed but are still in use.
    removed_in_use: u32,
}

/// A hold's further members, with their record number.
#[derive(Debug)]
pub(crate) struct StoredMembers {
    pub number: u64,
    pub key: KeyIndex,
    pub members: Arc<FurtherMembers>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeSlot {
    /// The record number of the slot's latest release, or 0 if it was never used. This is the primary sort key.
    release_number: u64,
    slot: u32,
}

impl PoolState {
    /// Builds the state of a pool. `is_taken` must return true for slots that are in use by a holder or a lock delay.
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

    /// Returns how many more members can be granted, given the permits that are `occupied` (M1).
    ///
    /// A permit can be in use without a member, for example if it was granted before the pool was defined. It still
    /// counts against the pool's size. In a numbered pool, so does a removed member that is still in use, because the
    /// operator has set that size explicitly.
    pub(crate) fn available(&self, occupied: Occupancy) -> u64 {
        let mut in_use = occupied.permits;
        if !self.pool.is_numbered {
            in_use = in_use.saturating_sub(self.removed_in_use.into());
        }
        u64::from(self.size - self.idle_out_of_service).saturating_sub(in_use)
    }

    /// Returns the number of members that are neither removed nor out of service.
    pub(crate) fn in_service(&self) -> usize {
        let members = self.pool.present_members();
        members.filter(|member| member.out.is_none()).count()
    }

    pub(crate) fn mark_taken(&mut self, slot: u32) {
        match self.pool.member_at(slot) {
            Some(member) if member.is_removed => self.removed_in_use += 1,
            Some(member) if member.out.is_some() => self.idle_out_of_service -= 1,
            Some(_) => {
                self.free.remove(&self.free_slot(slot));
            }
            None => {}
        }
    }

    /// Records that a slot is no longer in use. It can be granted again, unless its member is out of service or
    /// removed.
    pub(crate) fn mark_free(&mut self, slot: u32) {
        match self.pool.member_at(slot) {
            Some(member) if member.is_removed => self.removed_in_use -= 1,
            Some(member) if member.out.is_some() => self.idle_out_of_service += 1,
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

    /// Returns the slot below `capacity` that has been free the longest (M3).
    pub(crate) fn longest_free(&self, capacity: u32) -> Option<u32> {
        self.free_slots().find(|slot| *slot < capacity)
    }

    /// Returns the slots that can be granted, starting with the one that has been free the longest.
    pub(crate) fn free_slots(&self) -> impl Iterator<Item = u32> {
        self.free.iter().map(|free| free.slot)
    }
}
