//! The members of one pool that are free, in the order of their releases (rule M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

use crate::control::Pool;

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
    /// The slots that can be granted, each after the number of its latest release.
    pub free: BTreeSet<(u64, u32)>,
    /// The members that are out and not in use. Their permits cannot be granted.
    pub idle_out: u32,
}

impl PoolState {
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
                state.set_taken(member.slot, false);
            }
        }
        state
    }

    pub(crate) fn set_taken(&mut self, slot: u32, is_taken: bool) {
        let entry = (self.releases.get(&slot).copied().unwrap_or_default(), slot);
        let member = self.pool.member_at(slot).filter(|it| !it.is_removed);
        match (member.map(|it| it.out.is_some()), is_taken) {
            (None, _) => {}
            (Some(true), true) => self.idle_out -= 1,
            (Some(true), false) => self.idle_out += 1,
            (Some(false), true) => _ = self.free.remove(&entry),
            (Some(false), false) => _ = self.free.insert(entry),
        }
    }

    /// Returns the slot below `capacity` that has been free for the longest time (M3).
    pub(crate) fn longest_free(&self, capacity: u32) -> Option<u32> {
        self.free.iter().map(|it| it.1).find(|slot| *slot < capacity)
    }
}
