//! Pools, which define the permits of a key, and the choice of a slot for each holder of permits (rules G6, M1 to M3).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::Refusal;
use crate::control::{
    MEMBERS_MAX, Member, MemberRelease, Notice, POOL_CAPACITY, POOL_TEXT_BYTES_MAX, Pool, PoolChange, PoolRefusal,
};
use crate::record::Extra;
use crate::shard::state::pool_state::PoolState;
use crate::shard::state::{KeyIndex, Occupancy};
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, Mode, Time};

impl Shard {
    /// Returns all pools, in any order.
    pub fn pools(&self) -> impl ExactSizeIterator<Item = &Arc<Pool>> {
        self.pools.values().map(|it| &it.pool)
    }

    #[must_use]
    pub fn pool(&self, key: &str) -> Option<&Arc<Pool>> {
        self.pool_state(key).map(|it| &it.pool)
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

    fn changed_pool(&self, key: &Arc<str>, change: PoolChange) -> Result<Option<Arc<Pool>>, PoolRefusal> {
        let state = self.find_key(key).map(|it| &self.keys[it]);
        let is_in_use = state.is_some_and(|it| it.permit_tickets > 0 || it.occupied.permits > 0);
        let (present, names) = (self.pool(key), change.names());
        let is_numbered = matches!(change, PoolChange::Capacity(..));
        let with_out = |name: &str, out: Option<Notice>| {
            let mut pool = Pool::clone(present.ok_or(PoolRefusal::NoPool)?);
            let member = pool.members.iter_mut().find(|it| *it.name == *name && !it.is_removed);
            member.ok_or(PoolRefusal::NoMember)?.out = out;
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
                let same_kind = present.filter(|it| it.is_numbered == is_numbered);
                if is_in_use && present.is_some() && same_kind.is_none() {
                    return Err(PoolRefusal::InUse);
                }
                let earlier = same_kind.map_or(&[][..], |it| &it.members);
                let is_taken = |slot| state.is_some_and(|it| it.is_slot_taken(slot));
                let members = new_members(earlier, names.unwrap_or_default(), is_taken);
                let unchanged =
                    same_kind.filter(|it| it.present_members().eq(members.iter().filter(|it| !it.is_removed)));
                Pool {
                    key: Arc::clone(key),
                    is_numbered,
                    notice: unchanged.map_or(notice, |it| it.notice.clone()),
                    members,
                }
            }
        };
        if pool.present_members().count() > MEMBERS_MAX || pool.text_bytes() > POOL_TEXT_BYTES_MAX {
            return Err(PoolRefusal::TooLarge);
        }
        Ok(Some(Arc::new(pool)))
    }

    fn replace_pool(&mut self, key: &Arc<str>, pool: Option<Arc<Pool>>, step: &mut Step) {
        let (mut releases, mut extras) = (BTreeMap::new(), Vec::new());
        if let Some(earlier) = self.pools.remove(key) {
            let name_at = |pool: &Pool, slot| pool.member_at(slot).map(|it| Arc::clone(&it.name));
            let is_gone = |slot| pool.as_ref().and_then(|it| name_at(it, slot)) != name_at(&earlier.pool, slot);
            let gone: BTreeMap<_, _>;
            (gone, releases) = earlier.releases.into_iter().partition(|it| is_gone(it.0));
            extras.extend(gone.into_values().chain([earlier.number]).map(Extra::Delete));
        }
        if let Some(pool) = pool {
            let number = self.next_number(step);
            extras.push(Extra::PutPool(number, Arc::clone(&pool)));
            self.add_pool(number, pool, releases);
        }
        self.write_records_of_extras(extras, step);
        if let Some(key) = self.find_key(key) {
            self.grant_waiters(key, false, step);
        }
    }

    pub(crate) fn add_pool(&mut self, number: u64, pool: Arc<Pool>, releases: BTreeMap<u32, u64>) {
        let (name, key) = (Arc::clone(&pool.key), self.find_key(&pool.key));
        let is_taken = |slot| key.is_some_and(|it| self.keys[it].is_slot_taken(slot));
        self.pools
            .insert(name, PoolState::new(number, pool, releases, is_taken));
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
        let other = match self.pool_state(&spec.key) {
            Some(state) => {
                let has_slot = state.pool.present_members().next().is_some_and(|it| it.slot < capacity);
                (permits > state.size || !has_slot).then_some(state.size)
            }
            None if capacity == POOL_CAPACITY => Some(0),
            None => (self.find_key(&spec.key).and_then(|it| self.keys[it].capacity())).filter(|it| *it != capacity),
        };
        other.map_or(Ok(()), |capacity| Err(Refusal::CapacityMismatch { capacity }))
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
            state.set_taken(slot, true);
        }
    }

    pub(crate) fn release_slot(&mut self, key: KeyIndex, slot: u32, step: &mut Step) {
        self.keys[key].permit_slots.get_or_insert_default().release(slot);
        if self.member_name(&self.keys[key].name, Some(slot)).is_none() {
            return;
        }
        let (number, key) = (self.next_number(step), Arc::clone(&self.keys[key].name));
        let Some(state) = self.pools.get_mut(&key) else { return };
        let earlier = state.releases.insert(slot, number).map(Extra::Delete);
        state.set_taken(slot, false);
        let release = Extra::PutRelease(number, MemberRelease { key, slot });
        self.write_records_of_extras(earlier.into_iter().chain([release]), step);
    }

    /// Returns the name of the member that a holder with this slot has, if the key has a pool.
    #[must_use]
    pub fn member_name(&self, key: &str, slot: Option<u32>) -> Option<&Arc<str>> {
        slot.and_then(|slot| Some(&self.pool(key)?.member_at(slot)?.name))
    }

    /// Panics if the free members of a pool do not match the slots of its key.
    pub(crate) fn check_pools(&self) {
        for (name, state) in &self.pools {
            let key = self.find_key(name).map(|it| &self.keys[it]);
            let is_taken = |slot| key.is_some_and(|it| it.is_slot_taken(slot));
            let expected = PoolState::new(state.number, Arc::clone(&state.pool), state.releases.clone(), is_taken);
            assert_eq!(*state, expected, "the free members of a pool");
        }
    }
}

/// Returns the members with these names. New ones get the lowest slots that no other member has.
fn new_members(earlier: &[Member], names: Vec<Arc<str>>, is_taken: impl Fn(u32) -> bool) -> Vec<Member> {
    let (mut members, mut added) = (Vec::new(), BTreeSet::from_iter(names.iter().cloned()));
    for member in earlier {
        let is_removed = !added.remove(&member.name);
        if !is_removed || is_taken(member.slot) {
            let out = member.out.clone().filter(|_| !is_removed);
            members.push(Member {
                out,
                is_removed,
                ..member.clone()
            });
        }
    }
    let used = BTreeSet::from_iter(members.iter().map(|it| it.slot));
    let slots = (0..).filter(|slot| !used.contains(slot));
    let added = names.into_iter().filter(|it| added.remove(it));
    members.extend(added.zip(slots).map(|(name, slot)| Member {
        name,
        slot,
        ..Member::default()
    }));
    members.sort_unstable_by_key(|it| it.slot);
    members
}
