//! Freezes, pools and promotions in the model (F1, F2, M1 to M3, Q7), and the slots of permits (G6).

use std::sync::Arc;

use ticketlock_core::control::{POOL_CAPACITY, PoolChange};
use ticketlock_core::types::Mode;

use super::Model;
use crate::control::Control;

#[derive(Default)]
pub struct ModelPool {
    is_numbered: bool,
    members: Vec<ModelMember>,
}

#[derive(Default)]
struct ModelMember {
    name: Arc<str>,
    slot: u32,
    is_out: bool,
    is_removed: bool,
    is_taken: bool,
    /// The number of its latest release, or 0.
    released: usize,
}

impl ModelPool {
    fn present(&self) -> impl Iterator<Item = &ModelMember> {
        self.members.iter().filter(|it| !it.is_removed)
    }

    fn size(&self) -> u32 {
        self.present().count() as u32
    }

    fn set_members(&mut self, names: Vec<Arc<str>>) {
        self.members.retain(|it| it.is_taken || names.contains(&it.name));
        for member in &mut self.members {
            member.is_removed = !names.contains(&member.name);
            member.is_out &= !member.is_removed;
        }
        for name in names {
            if self.members.iter().all(|it| it.name != name) {
                let slot = (0..)
                    .find(|slot| self.members.iter().all(|it| it.slot != *slot))
                    .unwrap();
                self.members.push(ModelMember {
                    name,
                    slot,
                    ..ModelMember::default()
                });
            }
        }
    }
}

impl Model {
    /// Returns the reason if nothing was changed.
    pub fn control(&mut self, control: &Control) -> Option<&'static str> {
        self.update_members();
        match control {
            Control::Freeze(scope, duration) => _ = self.freezes.insert(scope.clone(), self.now.after(*duration)),
            Control::Thaw(scope) => _ = self.freezes.remove(scope),
            Control::Pool(key, change) => {
                if let Err(refusal) = self.change_pool(key, change) {
                    return Some(refusal);
                }
            }
            Control::Promote(key, position) => {
                let Some(&index) = self.queue(key).get(*position) else {
                    return Some("NoTicket");
                };
                let mut ticket = self.tickets.remove(index);
                self.next_number += 1;
                (ticket.order, ticket.skip_count, ticket.withdrawal_count) = (-self.next_number.cast_signed(), 0, 0);
                self.tickets.insert(0, ticket);
            }
        }
        self.grant_all_keys();
        None
    }

    pub(super) fn grant_all_keys(&mut self) {
        ["a", "b"]
            .into_iter()
            .for_each(|key| self.grant_waiters(&key.into(), None));
    }

    fn change_pool(&mut self, key: &Arc<str>, change: &PoolChange) -> Result<(), &'static str> {
        let is_in_use = self.capacity(key).is_some() || !self.taken_slots(key).is_empty();
        if let Some(names) = change.names() {
            let is_numbered = matches!(change, PoolChange::Capacity(..));
            if self.pools.get(key).is_some_and(|it| it.is_numbered != is_numbered) {
                self.change_pool(key, &PoolChange::Remove)?;
            }
            let pool = self.pools.entry(Arc::clone(key)).or_default();
            pool.is_numbered = is_numbered;
            pool.set_members(names);
            return Ok(());
        }
        let pool = self.pools.get_mut(key).ok_or("NoPool")?;
        match change {
            PoolChange::TakeOut(name, _) | PoolChange::PutBack(name) => {
                let member = pool.members.iter_mut().find(|it| it.name == *name && !it.is_removed);
                member.ok_or("NoMember")?.is_out = matches!(change, PoolChange::TakeOut(..));
            }
            _ if is_in_use => return Err("InUse"),
            _ => _ = self.pools.remove(key),
        }
        Ok(())
    }

    pub(super) fn is_frozen(&self, key: &str) -> bool {
        self.freezes.keys().any(|it| it.contains(key))
    }

    fn taken_slots(&self, key: &str) -> Vec<u32> {
        let held = self
            .holders(key)
            .into_iter()
            .map(|it| self.tickets[it].hold.as_ref().unwrap().slot);
        let delayed = self.lock_delays.iter().filter(|it| *it.key == *key).map(|it| it.slot);
        held.chain(delayed).flatten().collect()
    }

    /// Numbers the releases that have happened since the last call.
    pub(super) fn update_members(&mut self) {
        for key in Vec::from_iter(self.pools.keys().cloned()) {
            let taken = self.taken_slots(&key);
            for member in &mut self.pools.get_mut(&key).unwrap().members {
                if std::mem::replace(&mut member.is_taken, taken.contains(&member.slot)) && !member.is_taken {
                    self.next_number += 1;
                    member.released = self.next_number;
                }
            }
        }
    }

    /// Returns the slot for a request, if `in_use` further permits leave room for it.
    pub(super) fn choose_slot(&self, key: &str, mode: Mode, in_use: u32) -> Option<u32> {
        let (Mode::Permits { permits, capacity }, taken) = (mode, self.taken_slots(key)) else {
            return None;
        };
        let Some(pool) = self.pools.get(key) else {
            let has_room = in_use + permits <= self.capacity(key).unwrap_or(capacity);
            return (0..).find(|slot| !taken.contains(slot)).filter(|_| has_room);
        };
        let (out, free): (Vec<_>, Vec<_>) = pool
            .present()
            .filter(|it| !taken.contains(&it.slot))
            .partition(|it| it.is_out);
        let chosen = free
            .into_iter()
            .filter(|it| it.slot < capacity)
            .min_by_key(|it| (it.released, it.slot));
        chosen
            .map(|it| it.slot)
            .filter(|_| in_use + permits + out.len() as u32 <= pool.size())
    }

    pub(super) fn capacity_differs(&self, key: &str, mode: Mode) -> bool {
        let Mode::Permits { permits, capacity } = mode else {
            return false;
        };
        match self.pools.get(key) {
            Some(pool) => permits > pool.size() || pool.present().all(|it| it.slot >= capacity),
            None => capacity == POOL_CAPACITY || self.capacity(key).is_some_and(|in_force| in_force != capacity),
        }
    }

    /// Returns the slot and the member of each holder of a key.
    pub fn members_held(&self, key: &str) -> Vec<(Option<u32>, Option<Arc<str>>)> {
        let members = self.pools.get(key).map_or(&[][..], |it| &it.members);
        let slots = self
            .holders(key)
            .into_iter()
            .map(|it| self.tickets[it].hold.as_ref().unwrap().slot);
        slots
            .map(|slot| {
                (
                    slot,
                    members
                        .iter()
                        .find(|it| Some(it.slot) == slot)
                        .map(|it| Arc::clone(&it.name)),
                )
            })
            .collect()
    }
}
