//! Tells whether a request for a key would be granted now, and which members of its pool are in use.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::{Member, POOL_CAPACITY};
use crate::output::{Availability, MemberView, Obstacle, PoolView};
use crate::shard::Shard;
use crate::types::{Mode, Time};

impl Shard {
    /// Returns whether a request would be granted now, and if not, why. Assumes a request for one permit if the key has
    /// a pool, and an exclusive request otherwise.
    pub(super) fn availability(&self, name: &str, now: Time) -> Availability {
        if self.freezes.contains(name) {
            return Availability::Frozen;
        }
        if self.pause_end.is_some() {
            return Availability::Paused;
        }

        let mut mode = Mode::Exclusive;
        if let Some(state) = self.pool_state(name) {
            if self.permits_of_next_grant(name, now) as usize > state.in_service() {
                return Availability::TooFewMembers;
            }
            mode = Mode::Permits {
                permits: 1,
                capacity: POOL_CAPACITY,
            };
        }

        match self.find_obstacle(name, mode, now) {
            None => Availability::Free,
            Some(Obstacle::Holder(_)) => Availability::Held,
            Some(Obstacle::LockDelay { .. }) => Availability::LockDelay,
            Some(Obstacle::Waiter(_) | Obstacle::Deadlock(_)) => Availability::Waiters,
            Some(Obstacle::Operator { .. }) => Availability::TooFewMembers,
        }
    }

    /// Returns how many permits the key's first waiter requests, ignoring skipped waiters. Defaults to 1 if there is no
    /// waiter or it does not request permits.
    fn permits_of_next_grant(&self, name: &str, now: Time) -> u32 {
        let first = self.find_key(name).and_then(|key| {
            let mut queue = self.keys[key].queue.iter(&self.tickets);
            queue.find(|(_, waiter)| !waiter.is_skipped(now))
        });
        match first.map(|(_, waiter)| waiter.spec.mode) {
            Some(Mode::Permits { permits, .. }) => permits,
            _ => 1,
        }
    }

    /// Returns the state of a pool, listing at most `waiters_limit` waiters. `is_wanted` gets each member with its
    /// position, and selects the members to include.
    #[must_use]
    pub fn pool_view(
        &self,
        name: &str,
        is_wanted: impl Fn(usize, &Member) -> bool,
        waiters_limit: usize,
        now: Time,
    ) -> Option<PoolView> {
        let state = self.pool_state(name)?;
        let key = self.find_key(name).map(|index| &self.keys[index]);
        let is_taken = |member: &Member| key.is_some_and(|key| key.is_slot_taken(member.slot));

        let listed = state
            .pool
            .members
            .iter()
            .filter(|member| !member.is_removed || is_taken(member));
        let mut members = Vec::new();
        for (position, member) in listed.clone().enumerate() {
            if is_wanted(position, member) {
                members.push(MemberView {
                    member: member.clone(),
                    holder: None,
                    is_taken: is_taken(member),
                });
            }
        }

        let mut whole_holder = None;
        if let Some(key) = key {
            for (index, ticket) in key.holders.iter(&self.tickets) {
                let hold = ticket.hold();
                if whole_holder.is_none() && !matches!(ticket.spec.mode, Mode::Permits { .. }) {
                    whole_holder = Some(self.holder_view(index, now));
                }
                for slot in hold.permit_slot.iter().chain(self.further_slots(hold.token)) {
                    if let Ok(position) = members.binary_search_by_key(slot, |view| view.member.slot) {
                        members[position].holder = Some(self.holder_view(index, now));
                    }
                }
            }
        }

        // The holders are already in `members`.
        let holders_limit = 0;
        let key_view = match key {
            Some(key) => self.key_view(key, holders_limit, waiters_limit, now),
            None => self.unused_key_view(name.into(), now),
        };
        let available = match key_view.availability {
            Availability::Free => state.available(key.map(|key| key.occupied).unwrap_or_default()),
            _ => 0,
        };
        Some(PoolView {
            available: usize::try_from(available).unwrap_or(usize::MAX),
            pool: Arc::clone(&state.pool),
            version: state.number,
            free: state.free.len(),
            members_total: listed.count(),
            members,
            whole_holder,
            key: key_view,
        })
    }
}
