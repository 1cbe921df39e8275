//! Assigns a permit slot to each semaphore holder, and pool members if the key has a pool (rules G6, M1, M3).

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::CommandError;
use crate::control::{FurtherMembers, MemberRelease, POOL_CAPACITY, Pool};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::Shard;
use crate::shard::lock::indexes::occupancy::Occupancy;
use crate::shard::lock::state::KeyIndex;
use crate::shard::pools::pool_state::{PoolState, StoredMembers};
use crate::types::{LockSpec, Mode, Token};

impl Shard {
    /// Returns true if a request for `mode` fits alongside the key's holders and lock delays (`occupied`). If the key
    /// has a pool, enough members must also be available (Q1, M1).
    #[inline]
    pub(crate) fn admits(&self, key: &str, occupied: Occupancy, mode: Mode) -> bool {
        if let Mode::Permits { permits, capacity } = mode
            && let Some(state) = self.pool_state(key)
        {
            let has_room = occupied.is_compatible(mode) && u64::from(permits) <= state.available(occupied);
            let has_slot = || state.longest_free(capacity).is_some() || self.vacant_slot(state, capacity).is_some();
            return has_room && has_slot();
        }
        occupied.admits(mode)
    }

    /// Returns the lowest slot below `capacity` that is neither in use nor assigned to a current member, so that a
    /// named member can move into it (M1). Always `None` for a numbered pool.
    fn vacant_slot(&self, state: &PoolState, capacity: u32) -> Option<u32> {
        if state.pool.is_numbered {
            return None;
        }
        let key = self.find_key(&state.pool.key).map(|index| &self.keys[index]);
        let is_taken = |slot| key.is_some_and(|key| key.is_slot_taken(slot));
        (0..capacity).find(|&slot| state.present_member(slot).is_none() && !is_taken(slot))
    }

    /// Rejects a request for more permits than the key's pool has. On a key without a pool, rejects a request that
    /// expects one, or whose capacity differs from that of the key's other tickets.
    #[inline]
    pub(crate) fn check_capacity(&self, spec: &LockSpec) -> Result<(), CommandError> {
        let Mode::Permits { permits, capacity } = spec.mode else {
            return Ok(());
        };

        if let Some(state) = self.pool_state(&spec.key) {
            if permits > state.size {
                return Err(CommandError::CapacityMismatch { capacity: state.size });
            }
        } else if capacity == POOL_CAPACITY {
            return Err(CommandError::CapacityMismatch { capacity: 0 });
        } else if let Some(key) = self.find_key(&spec.key)
            && let Some(present) = self.keys[key].capacity()
            && present != capacity
        {
            return Err(CommandError::CapacityMismatch { capacity: present });
        }
        Ok(())
    }

    /// Picks and reserves a permit slot for a new holder. `admits` must be true for its request.
    pub(crate) fn take_slot(&mut self, key: KeyIndex, capacity: u32, step: &mut Step) -> u32 {
        let slot = match self.pool_state(&self.keys[key].name) {
            None => self.keys[key].permit_slots.get_or_insert_default().lowest_free(),
            Some(state) => match state.longest_free(capacity) {
                Some(slot) => slot,
                None => self.move_member_below(key, capacity, step),
            },
        };
        self.reserve_slot(key, slot);
        slot
    }

    /// Moves the member that has been free the longest to a vacant slot below `capacity`, and returns that slot.
    fn move_member_below(&mut self, key: KeyIndex, capacity: u32, step: &mut Step) -> u32 {
        let name = Arc::clone(&self.keys[key].name);
        let state = self.pool_state(&name).expect("internal error: the key has no pool");
        let from = state
            .longest_free(POOL_CAPACITY)
            .expect("internal error: the pool has no free member");
        let to = self
            .vacant_slot(state, capacity)
            .expect("internal error: the pool has no vacant slot");

        let mut pool = Pool::clone(&state.pool);
        // The slot may still be assigned to a removed member that is no longer in use.
        pool.members.retain(|member| member.slot != to);
        for member in &mut pool.members {
            if member.slot == from {
                member.slot = to;
            }
        }
        pool.members.sort_unstable_by_key(|member| member.slot);

        self.replace_pool(&name, Some(Arc::new(pool)), step);
        to
    }

    /// Assigns `count` further members to a new holder, in addition to the member in its own slot. Does nothing if the
    /// key has no pool.
    pub(crate) fn take_further_members(&mut self, key: KeyIndex, token: Token, count: u32, step: &mut Step) {
        let name = &self.keys[key].name;
        let Some(state) = self.pool_state(name).filter(|_| count > 0) else {
            return;
        };
        let members = Arc::new(FurtherMembers {
            key: Arc::clone(name),
            token,
            slots: state.free_slots().take(count as usize).collect(),
        });
        assert_eq!(
            members.slots.len(),
            count as usize,
            "internal error: the pool has too few free members for a granted request"
        );
        let number = self.counter.next(step);
        step.put_record(NumberedRecord::Members(number, Arc::clone(&members)));
        self.add_further_members(number, members);
    }

    /// Reserves the slots of a hold's further members, after a grant or a recovery. `number` is their record number.
    pub(crate) fn add_further_members(&mut self, number: u64, members: Arc<FurtherMembers>) {
        let Some(key) = self.find_key(&members.key) else { return };
        for &slot in &members.slots {
            self.reserve_slot(key, slot);
        }
        self.further_members
            .insert(members.token, StoredMembers { number, key, members });
    }

    /// Frees a hold's further members. Call this once the hold and its lock delay, if any, are over.
    #[inline]
    pub(crate) fn end_further_members(&mut self, token: Token, step: &mut Step) {
        if self.further_members.is_empty() {
            return;
        }
        if let Some(StoredMembers { number, key, members }) = self.further_members.remove(&token) {
            step.delete_record(number);
            for &slot in &members.slots {
                self.release_slot(key, slot, step);
            }
        }
    }

    /// Returns the slots of the further members of the hold or lock delay with this token.
    pub(crate) fn further_slots(&self, token: Token) -> &[u32] {
        match self.further_members.get(&token) {
            Some(stored) => &stored.members.slots,
            None => &[],
        }
    }

    /// Reserves a specific slot, which must be free.
    pub(crate) fn reserve_slot(&mut self, key: KeyIndex, slot: u32) {
        let key = &mut self.keys[key];
        key.permit_slots.get_or_insert_default().reserve(slot);
        if let Some(state) = self.pools.get_mut(&key.name) {
            state.mark_taken(slot);
        }
    }

    /// Frees a slot. For a pool member, this also persists the release, so that the order of the free members survives
    /// a restart (M3).
    pub(crate) fn release_slot(&mut self, key: KeyIndex, slot: u32, step: &mut Step) {
        self.keys[key].permit_slots.get_or_insert_default().release(slot);
        if self.member_name(&self.keys[key].name, Some(slot)).is_none() {
            return;
        }
        let number = self.counter.next(step);
        let key = Arc::clone(&self.keys[key].name);
        let Some(state) = self.pools.get_mut(&key) else { return };
        if let Some(earlier) = state.releases.insert(slot, number) {
            step.delete_record(earlier);
        }
        state.mark_free(slot);
        step.put_record(NumberedRecord::Release(number, Arc::new(MemberRelease { key, slot })));
    }

    /// Returns the name of the pool member in this slot, if the key has a pool.
    #[must_use]
    pub fn member_name(&self, key: &str, slot: Option<u32>) -> Option<&Arc<str>> {
        let slot = slot?;
        let member = self.pool(key)?.member_at(slot)?;
        Some(&member.name)
    }

    /// Returns the names of all pool members assigned to the hold with this token, starting with the member in `slot`.
    pub(crate) fn members_of(&self, key: &str, token: Token, slot: Option<u32>) -> Vec<Arc<str>> {
        let slots = slot.iter().chain(self.further_slots(token));
        let names = slots.filter_map(|slot| self.member_name(key, Some(*slot)));
        names.cloned().collect()
    }

    /// Panics if the free members of a pool do not match the slots of its key, or if further members have outlived
    /// their hold.
    pub(crate) fn check_pools(&self) {
        for (name, state) in &self.pools {
            let key = self.find_key(name).map(|index| &self.keys[index]);
            let is_taken = |slot| key.is_some_and(|key| key.is_slot_taken(slot));
            let expected = PoolState::new(state.number, Arc::clone(&state.pool), state.releases.clone(), is_taken);
            assert_eq!(
                *state, expected,
                "internal error: a pool's free members do not match the permits in use"
            );
        }
        for (token, stored) in &self.further_members {
            let mut delays = self.keys[stored.key].lock_delays.iter();
            let is_delayed = delays.any(|delay| delay.record.token == *token);
            let is_held = self.find_hold(&stored.members.key, *token).is_some();
            assert!(
                is_held || is_delayed,
                "internal error: pool members are still assigned to a lock that is no longer held"
            );
        }
    }
}
