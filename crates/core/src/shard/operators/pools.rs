//! Pools, which define the permits of a key, and the choice of a slot for each holder of permits (rules G6, M1 to M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::Refusal;
use crate::control::{
    MEMBERS_MAX, Member, MemberRelease, Notice, POOL_CAPACITY, POOL_TEXT_BYTES_MAX, Pool, PoolChange, PoolRefusal,
};
use crate::record::Extra;
use crate::shard::rules::grant::GrantCause;
use crate::shard::state::pool_state::PoolState;
use crate::shard::state::{KeyIndex, Occupancy};
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, Mode, Time};

impl Shard {
    /// Returns all pools, in any order.
    pub fn pools(&self) -> impl ExactSizeIterator<Item = &Arc<Pool>> {
        self.pools.values().map(|state| &state.pool)
    }

    #[must_use]
    pub fn pool(&self, key: &str) -> Option<&Arc<Pool>> {
        self.pool_state(key).map(|state| &state.pool)
    }

    #[inline]
    pub(crate) fn pool_state(&self, key: &str) -> Option<&PoolState> {
        self.pools.get(key)
    }

    /// Changes a pool, and grants what has become available (M2). The step is appended as by [`Shard::apply_into`].
    ///
    /// # Errors
    /// The reason why nothing was changed.
    pub fn change_pool(
        &mut self,
        key: &Arc<str>,
        change: PoolChange,
        now: Time,
        steps: &mut Step,
    ) -> Result<(), PoolRefusal> {
        self.add_step(now, steps, |shard, step| {
            let pool = shard.changed_pool(key, change)?;
            if pool.as_ref() != shard.pool(key) {
                shard.replace_pool(key, pool, step);
            }
            Ok(())
        })
    }

    /// Returns the pool that the key has after this change, or `None` if the change removes it. The shard stays as it is.
    fn changed_pool(&self, key: &Arc<str>, change: PoolChange) -> Result<Option<Arc<Pool>>, PoolRefusal> {
        let state = self.find_key(key).map(|index| &self.keys[index]);
        let is_in_use = state.is_some_and(|state| state.permit_tickets > 0 || state.occupied.permits > 0);
        let present = self.pool(key);
        let names = change.names();
        let is_numbered = matches!(change, PoolChange::Capacity(..));
        let with_out = |name: &str, out: Option<Notice>| {
            let mut pool = Pool::clone(present.ok_or(PoolRefusal::NoPool)?);
            let found = pool
                .members
                .iter_mut()
                .find(|member| *member.name == *name && !member.is_removed);
            let member = found.ok_or(PoolRefusal::NoMember)?;
            member.out = out;
            Ok(pool)
        };
        let pool = match change {
            PoolChange::Import(pool) => return Ok(Some(pool)),
            PoolChange::Remove if present.is_none() => return Err(PoolRefusal::NoPool),
            PoolChange::Remove if is_in_use => return Err(PoolRefusal::InUse),
            PoolChange::Remove => return Ok(None),
            PoolChange::TakeOut(name, notice) => with_out(&name, Some(notice))?,
            PoolChange::PutBack(name) => with_out(&name, None)?,
            PoolChange::Members(_, notice) | PoolChange::Capacity(_, notice) => {
                let same_kind = present.filter(|pool| pool.is_numbered == is_numbered);
                if is_in_use && present.is_some() && same_kind.is_none() {
                    return Err(PoolRefusal::InUse);
                }
                let earlier: &[Member] = match same_kind {
                    Some(pool) => &pool.members,
                    None => &[],
                };
                let is_taken = |slot| state.is_some_and(|state| state.is_slot_taken(slot));
                let members = new_members(earlier, names.unwrap_or_default(), is_taken);
                // If the members stay the same, so does the notice. A repeated definition then changes nothing.
                let present_members = members.iter().filter(|member| !member.is_removed);
                let notice = match same_kind {
                    Some(pool) if pool.present_members().eq(present_members) => pool.notice.clone(),
                    _ => notice,
                };
                Pool {
                    key: Arc::clone(key),
                    is_numbered,
                    notice,
                    members,
                }
            }
        };
        if pool.present_members().count() > MEMBERS_MAX || pool.text_bytes() > POOL_TEXT_BYTES_MAX {
            return Err(PoolRefusal::TooLarge);
        }
        Ok(Some(Arc::new(pool)))
    }

    /// Stores or removes the pool of a key, and grants what has become available. A slot that has the same member as before keeps the
    /// record of its latest release (M3).
    fn replace_pool(&mut self, key: &Arc<str>, pool: Option<Arc<Pool>>, step: &mut Step) {
        let mut releases = BTreeMap::new();
        let mut extras = Vec::new();
        if let Some(earlier) = self.pools.remove(key) {
            for (slot, number) in earlier.releases {
                let earlier_member = earlier.pool.member_at(slot);
                let new_member = pool.as_ref().and_then(|pool| pool.member_at(slot));
                if earlier_member.map(|member| &member.name) == new_member.map(|member| &member.name) {
                    releases.insert(slot, number);
                } else {
                    extras.push(Extra::Delete(number));
                }
            }
            extras.push(Extra::Delete(earlier.number));
        }
        if let Some(pool) = pool {
            let number = self.next_number(step);
            extras.push(Extra::PutPool(number, Arc::clone(&pool)));
            self.add_pool(number, pool, releases);
        }
        self.write_records_of_extras(extras, step);
        if let Some(key) = self.find_key(key) {
            self.grant_waiters(key, GrantCause::Other, step);
        }
    }

    /// Adds a new or recovered pool with the number of its record. `releases` has the number of the latest release of each slot.
    pub(crate) fn add_pool(&mut self, number: u64, pool: Arc<Pool>, releases: BTreeMap<u32, u64>) {
        let name = Arc::clone(&pool.key);
        let key = self.find_key(&name);
        let is_taken = |slot| key.is_some_and(|index| self.keys[index].is_slot_taken(slot));
        let state = PoolState::new(number, pool, releases, is_taken);
        self.pools.insert(name, state);
    }

    /// Returns true if `mode` is compatible with all that is occupied of a key, and its pool has a member for it (Q1, M1).
    #[inline]
    pub(crate) fn admits(&self, key: &str, occupied: Occupancy, mode: Mode) -> bool {
        if let Mode::Permits { permits, capacity } = mode
            && let Some(state) = self.pool_state(key)
        {
            let has_room = occupied.permits + u64::from(permits) <= u64::from(state.size - state.idle_out);
            return occupied.is_compatible(mode) && has_room && state.longest_free(capacity).is_some();
        }
        occupied.admits(mode)
    }

    /// Refuses a request for permits that the pool of its key could never grant, or that differs from the other tickets of a key without one.
    #[inline]
    pub(crate) fn check_capacity(&self, spec: &LockSpec) -> Result<(), Refusal> {
        let Mode::Permits { permits, capacity } = spec.mode else {
            return Ok(());
        };
        if let Some(state) = self.pool_state(&spec.key) {
            let first_member = state.pool.present_members().next();
            let has_slot = first_member.is_some_and(|member| member.slot < capacity);
            if permits > state.size || !has_slot {
                return Err(Refusal::CapacityMismatch { capacity: state.size });
            }
        } else if capacity == POOL_CAPACITY {
            return Err(Refusal::CapacityMismatch { capacity: 0 });
        } else if let Some(key) = self.find_key(&spec.key)
            && let Some(present) = self.keys[key].capacity()
            && present != capacity
        {
            return Err(Refusal::CapacityMismatch { capacity: present });
        }
        Ok(())
    }

    /// Assigns the slot of a new holder, whose request the key admits.
    pub(crate) fn take_slot(&mut self, key: KeyIndex, capacity: u32) -> u32 {
        let slot = match self.pool_state(&self.keys[key].name) {
            Some(state) => state.longest_free(capacity).expect("the pool has no free member"),
            None => self.keys[key].permit_slots.get_or_insert_default().lowest_free(),
        };
        self.reserve_slot(key, slot);
        slot
    }

    /// Assigns a specific slot, which must be free.
    pub(crate) fn reserve_slot(&mut self, key: KeyIndex, slot: u32) {
        let key = &mut self.keys[key];
        key.permit_slots.get_or_insert_default().reserve(slot);
        if let Some(state) = self.pools.get_mut(&key.name) {
            state.mark_taken(slot);
        }
    }

    /// Frees a slot. If it belongs to a member of a pool, this also stores the release, so that the order of the free members survives a
    /// restart (M3).
    pub(crate) fn release_slot(&mut self, key: KeyIndex, slot: u32, step: &mut Step) {
        self.keys[key].permit_slots.get_or_insert_default().release(slot);
        if self.member_name(&self.keys[key].name, Some(slot)).is_none() {
            return;
        }
        let number = self.next_number(step);
        let key = Arc::clone(&self.keys[key].name);
        let Some(state) = self.pools.get_mut(&key) else { return };
        let earlier = state.releases.insert(slot, number).map(Extra::Delete);
        state.mark_free(slot);
        let release = Extra::PutRelease(number, MemberRelease { key, slot });
        self.write_records_of_extras(earlier.into_iter().chain([release]), step);
    }

    /// Returns the name of the member that a holder with this slot has, if the key has a pool.
    #[must_use]
    pub fn member_name(&self, key: &str, slot: Option<u32>) -> Option<&Arc<str>> {
        let slot = slot?;
        let member = self.pool(key)?.member_at(slot)?;
        Some(&member.name)
    }

    /// Panics if the free members of a pool do not match the slots of its key.
    pub(crate) fn check_pools(&self) {
        for (name, state) in &self.pools {
            let key = self.find_key(name).map(|index| &self.keys[index]);
            let is_taken = |slot| key.is_some_and(|key| key.is_slot_taken(slot));
            let expected = PoolState::new(state.number, Arc::clone(&state.pool), state.releases.clone(), is_taken);
            assert_eq!(*state, expected, "the free members of a pool");
        }
    }
}

/// Returns the members with these names. New ones get the lowest slots that no other member has. An earlier member that is not named
/// stays as a removed one while its slot is taken (M2).
fn new_members(earlier: &[Member], names: Vec<Arc<str>>, is_taken: impl Fn(u32) -> bool) -> Vec<Member> {
    let mut members = Vec::new();
    // The names that have no member yet.
    let mut missing = BTreeSet::from_iter(names.iter().cloned());
    for member in earlier {
        let is_removed = !missing.remove(&member.name);
        if !is_removed || is_taken(member.slot) {
            let out = if is_removed { None } else { member.out.clone() };
            members.push(Member {
                out,
                is_removed,
                ..member.clone()
            });
        }
    }
    let used = BTreeSet::from_iter(members.iter().map(|member| member.slot));
    let mut slot = 0;
    for name in names {
        let is_new = missing.remove(&name);
        if !is_new {
            continue;
        }
        while used.contains(&slot) {
            slot += 1;
        }
        members.push(Member {
            name,
            slot,
            ..Member::default()
        });
        slot += 1;
    }
    members.sort_unstable_by_key(|member| member.slot);
    members
}
