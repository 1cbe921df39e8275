//! Pools in the model (M1 to M3), and the slots of permits (G6).

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_core::control::{POOL_CAPACITY, PoolChange};
use ticketlock_core::types::Mode;

use super::{Model, permits};

#[derive(Default)]
pub struct ModelPool {
    is_numbered: bool,
    members: Vec<ModelMember>,
    /// The names that were taken out and not put back, whether they are members or not.
    out: BTreeSet<Arc<str>>,
    /// The slots that were in use at the last update, in the order in which each holder releases them.
    taken: Vec<u32>,
}

#[derive(Default)]
struct ModelMember {
    name: Arc<str>,
    slot: u32,
    is_removed: bool,
    /// The number of its latest release, or 0.
    released: usize,
}

impl ModelPool {
    fn present(&self) -> impl Iterator<Item = &ModelMember> {
        self.members.iter().filter(|member| !member.is_removed)
    }

    fn member_at(&self, slot: u32) -> Option<&ModelMember> {
        self.members.iter().find(|member| member.slot == slot)
    }

    fn set_members(&mut self, names: Vec<Arc<str>>, taken: &[u32]) {
        self.members
            .retain(|member| taken.contains(&member.slot) || names.contains(&member.name));
        for member in &mut self.members {
            member.is_removed = !names.contains(&member.name);
        }
        for name in names {
            if self.members.iter().all(|member| member.name != name) {
                let slot = (0..).find(|slot| self.member_at(*slot).is_none()).unwrap();
                self.members.push(ModelMember {
                    name,
                    slot,
                    ..ModelMember::default()
                });
            }
        }
    }

    /// Returns the slots that can be granted, beginning with the one that has been free for the longest time.
    fn free_slots(&self, taken: &[u32]) -> Vec<u32> {
        let mut free = Vec::from_iter(self.present());
        free.retain(|member| !taken.contains(&member.slot) && !self.out.contains(&member.name));
        free.sort_by_key(|member| (member.released, member.slot));
        free.iter().map(|member| member.slot).collect()
    }

    /// Returns the slot of a free member below `capacity`, or else a vacant one to which a named member can move.
    fn slot_below(&self, capacity: u32, taken: &[u32]) -> Option<u32> {
        let free = self.free_slots(taken).into_iter().find(|slot| *slot < capacity);
        if free.is_some() || self.is_numbered {
            return free;
        }
        (0..capacity).find(|slot| !taken.contains(slot) && self.present().all(|member| member.slot != *slot))
    }

    fn move_member(&mut self, from: u32, to: u32) {
        self.members.retain(|member| member.slot != to);
        self.members.iter_mut().find(|member| member.slot == from).unwrap().slot = to;
    }
}

impl Model {
    pub(super) fn change_pool(&mut self, key: &Arc<str>, change: &PoolChange) -> Result<(), &'static str> {
        let taken = self.taken_slots(key);
        let is_in_use = self.capacity(key).is_some() || !taken.is_empty();
        if let Some(names) = change.names() {
            let is_numbered = matches!(change, PoolChange::Capacity(..));
            if let Some(pool) = self.pools.get_mut(key)
                && pool.is_numbered != is_numbered
            {
                if is_in_use {
                    return Err("InUse");
                }
                pool.members.clear();
            }

            let pool = self.pools.entry(Arc::clone(key)).or_default();
            pool.is_numbered = is_numbered;
            pool.set_members(names, &taken);
            return Ok(());
        }

        let pool = self.pools.get_mut(key).ok_or("NoPool")?;
        let is_member = |name: &Arc<str>| pool.present().any(|member| member.name == *name);
        match change {
            PoolChange::TakeOut(name, _) | PoolChange::PutBack(name) if !is_member(name) => return Err("NoMember"),
            PoolChange::TakeOut(name, _) => _ = pool.out.insert(name.clone()),
            PoolChange::PutBack(name) => _ = pool.out.remove(name),
            _ if is_in_use => return Err("InUse"),
            _ => _ = self.pools.remove(key),
        }
        Ok(())
    }

    fn slots_of_holders(&self, key: &str) -> Vec<&[u32]> {
        let holders = self.holders(key).into_iter().map(|index| &self.tickets[index]);
        holders
            .map(|ticket| ticket.hold.as_ref().unwrap().slots.as_slice())
            .collect()
    }

    fn taken_slots(&self, key: &str) -> Vec<u32> {
        let mut taken = self.slots_of_holders(key).concat();
        for delay in self.lock_delays.iter().filter(|delay| *delay.key == *key) {
            taken.extend(&delay.slots);
        }
        taken
    }

    fn permits_in_use(&self, key: &str) -> u32 {
        self.occupied(key).into_iter().map(permits).sum()
    }

    /// Numbers the releases that have happened since the last call.
    pub(super) fn update_members(&mut self) {
        for key in Vec::from_iter(self.pools.keys().cloned()) {
            let taken = self.taken_slots(&key);
            let pool = self.pools.get_mut(&key).unwrap();
            for slot in pool.taken.iter().filter(|slot| !taken.contains(slot)) {
                if let Some(member) = pool.members.iter_mut().find(|member| member.slot == *slot) {
                    self.next_number += 1;
                    member.released = self.next_number;
                }
            }
            pool.taken = taken;
        }
    }

    /// Returns the number of free members that can be granted. A permit without a member of its own takes the room of
    /// one, and so does a removed member of a numbered pool.
    fn room_in_pool(&self, key: &str) -> usize {
        let pool = &self.pools[key];
        let taken = self.taken_slots(key);
        let members_in_use = taken.iter().filter_map(|slot| pool.member_at(*slot));
        let with_own_room = members_in_use.filter(|member| !(member.is_removed && pool.is_numbered));
        let without_room = self.permits_in_use(key) as usize - with_own_room.count();
        pool.free_slots(&taken).len().saturating_sub(without_room)
    }

    /// Returns the number of members that a request would be granted now.
    pub fn available(&self, key: &str) -> usize {
        if self.is_free(key) { self.room_in_pool(key) } else { 0 }
    }

    /// Returns false if a request is for permits that the key does not have now.
    pub(super) fn has_room(&self, key: &str, mode: Mode) -> bool {
        let Mode::Permits { permits, capacity } = mode else {
            return true;
        };
        let Some(pool) = self.pools.get(key) else {
            return self.permits_in_use(key) + permits <= self.capacity(key).unwrap_or(capacity);
        };
        permits as usize <= self.room_in_pool(key) && pool.slot_below(capacity, &self.taken_slots(key)).is_some()
    }

    /// Returns the slots of a request for which the key has room.
    pub(super) fn choose_slots(&mut self, key: &str, mode: Mode) -> Vec<u32> {
        let Mode::Permits { permits, capacity } = mode else {
            return Vec::new();
        };
        let taken = self.taken_slots(key);
        let Some(pool) = self.pools.get_mut(key) else {
            return Vec::from_iter((0..).find(|slot| !taken.contains(slot)));
        };
        let own = pool.slot_below(capacity, &taken).unwrap();
        let free = pool.free_slots(&taken);
        if !free.contains(&own) {
            pool.move_member(free[0], own);
        }
        let further = pool.free_slots(&taken).into_iter().filter(|slot| *slot != own);
        [own].into_iter().chain(further).take(permits as usize).collect()
    }

    pub(super) fn capacity_differs(&self, key: &str, mode: Mode) -> bool {
        let Mode::Permits { permits, capacity } = mode else {
            return false;
        };
        match self.pools.get(key) {
            Some(pool) => permits as usize > pool.present().count(),
            None => capacity == POOL_CAPACITY || self.capacity(key).is_some_and(|in_force| in_force != capacity),
        }
    }

    /// Returns the slot of each holder of a key.
    pub fn slots_held(&self, key: &str) -> Vec<Option<u32>> {
        self.slots_of_holders(key)
            .iter()
            .map(|slots| slots.first().copied())
            .collect()
    }

    /// Returns the members of each holder of a key that has a pool.
    pub fn members_held(&self, key: &str) -> Vec<Vec<Arc<str>>> {
        let name_of = |slot: &u32| Some(self.pools[key].member_at(*slot)?.name.clone());
        let holders = self.slots_of_holders(key).into_iter();
        holders
            .map(|slots| slots.iter().filter_map(name_of).collect())
            .collect()
    }
}
