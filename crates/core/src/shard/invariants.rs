//! Invariant checks for tests. They are slow, because they iterate over all of a shard's keys and tickets.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::shard::Shard;
use crate::shard::lock::indexes::occupancy::Occupancy;
use crate::shard::lock::indexes::timer_heap::Timer;
use crate::shard::lock::state::Key;
use crate::types::{Mode, Token};

impl Shard {
    /// Checks all invariants that must hold between steps.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        assert!(
            self.created_ticket.is_none() && self.dirty_tickets.is_empty(),
            "internal error: the shard has an unfinished state change"
        );
        assert!(
            self.counter.last <= self.counter.mark,
            "internal error: a ticket or token number exceeds the reserved range"
        );

        let mut listed = 0;
        let mut holders = 0;
        for (index, key) in &self.keys {
            assert_eq!(
                self.find_key(&key.name),
                Some(index),
                "internal error: a key is not indexed by its name"
            );
            assert!(
                !key.is_idle(),
                "internal error: an idle key was not removed (Q4): {}",
                key.name
            );
            self.check_holders(key);
            self.check_queue(key);
            assert_eq!(
                self.contended_keys.contains(&index),
                !key.queue.is_empty(),
                "internal error: `contended_keys` does not match the queue"
            );
            let tickets = key.queue.iter(&self.tickets).chain(key.holders.iter(&self.tickets));
            let permits = tickets.filter(|(_, ticket)| matches!(ticket.spec.mode, Mode::Permits { .. }));
            assert_eq!(permits.count(), key.permit_tickets as usize);
            listed += key.queue.len() + key.holders.len();
            holders += key.holders.len();
        }

        let tokens = self.holds.iter(&self.tickets).map(|(_, ticket)| ticket.token());
        assert!(
            tokens.is_sorted(),
            "internal error: the held locks are not listed in grant order"
        );
        let manual = self.tickets.iter().filter(|(_, ticket)| ticket.spec.is_manual);
        assert!(manual.map(|(index, _)| index).eq(self.manual_tickets.iter().copied()));

        assert_eq!(self.keys_by_name.len(), self.keys.len());
        assert_eq!(self.page_of_keys("", None, usize::MAX).len(), self.keys.len());
        assert!(self.contended_keys.iter().all(|&key| self.keys.contains(key)));
        assert_eq!(
            listed,
            self.tickets.len() as u64,
            "internal error: each ticket must be in exactly one list"
        );
        assert_eq!(holders, self.holds.len());

        let mut revokes = self.revokes.values();
        assert!(revokes.all(|pending| self.find_hold(&pending.key, pending.revoke.token).is_some()));
        assert_eq!(
            self.job_tickets,
            self.tickets.iter().filter(|(_, ticket)| ticket.job.is_some()).count()
        );

        self.jobs.check_invariants();
        self.check_pools();
        self.check_indexes();
    }

    /// Checks that the holders are compatible, are sorted by token and add up to `occupied` (G2), and that their permit
    /// slots are unique (G6).
    fn check_holders(&self, key: &Key) {
        let mut occupied = Occupancy::default();
        let mut last = Token::default();
        let mut by_owner = 0;
        let mut slots: Vec<u32> = Vec::new();
        for (index, ticket) in key.holders.iter(&self.tickets) {
            let hold = ticket.hold();
            if let Some(slot) = hold.permit_slot {
                slots.push(slot);
            }
            slots.extend(self.further_slots(hold.token));
            assert!(hold.token > last, "internal error: the holders are not sorted by token");
            last = hold.token;
            assert_eq!(self.tickets_by_number.get(&hold.token.0), Some(&index));
            occupied.add(ticket.spec.mode);
            if ticket.spec.mode != Mode::Exclusive {
                let owner = (ticket.spec.owner.clone(), hold.token);
                assert_eq!(key.holders_by_owner.get(&owner), Some(&index));
                by_owner += 1;
            }
        }
        assert_eq!(
            key.holders_by_owner.len(),
            by_owner,
            "internal error: the owner index contains a lock that is no longer held"
        );

        for delay in &key.lock_delays {
            occupied.add(delay.record.mode);
            slots.extend(self.further_slots(delay.record.token));
        }
        assert_eq!(occupied, key.occupied);

        slots.extend(key.lock_delays.iter().filter_map(|delay| delay.record.permit_slot));
        let distinct: BTreeSet<&u32> = slots.iter().collect();
        assert_eq!(
            distinct.len(),
            slots.len(),
            "internal error: two holders have the same permit slot"
        );

        assert!(
            occupied.exclusive <= 1 && (occupied.exclusive == 0 || occupied.shared + occupied.permits == 0),
            "internal error: a key has another holder besides its exclusive holder"
        );
        assert!(
            occupied.shared == 0 || occupied.permits == 0,
            "internal error: a key has both shared holders and semaphore holders"
        );

        assert!(
            slots.iter().all(|slot| key.is_slot_taken(*slot)),
            "internal error: a permit slot is in use but is marked as free"
        );
        let is_fixed = key.lock_delays.is_empty() && self.pool(&key.name).is_none();
        if let Some(capacity) = key.capacity()
            && is_fixed
        {
            assert!(
                slots.iter().all(|slot| *slot < capacity),
                "internal error: a permit's slot number is too high for the key's capacity"
            );
            assert!(
                occupied.permits <= u64::from(capacity),
                "internal error: more permits are held than the key's capacity allows"
            );
        }
    }

    /// Checks that the queue is sorted, and that no waiter is left in it that could be granted (Q1, Q2).
    fn check_queue(&self, key: &Key) {
        let mut last = i64::MIN;
        for (_, ticket) in key.queue.iter(&self.tickets) {
            assert!(
                ticket.hold.is_none() && ticket.place() > last,
                "internal error: the queue is not sorted"
            );
            last = ticket.place();
        }
        key.queue.check_indexes(&self.tickets, self.now);

        // The last step hit its size limit, so this key may still have grants pending for the next step.
        if key.is_in_backlog || self.timers.first().is_some_and(|entry| entry.at <= self.now) {
            return;
        }

        let head = key
            .queue
            .iter(&self.tickets)
            .find(|(_, ticket)| !ticket.is_skipped(self.now));
        let Some((index, head)) = head else {
            return;
        };
        let is_frozen = head.promotion.is_none() && self.freezes.contains(&key.name);
        if is_frozen || self.pause_end.is_some() || key.occupied.exclusive > 0 {
            return;
        }

        if head.is_connected() {
            assert!(
                head.wait.is_dismissed || !self.admits(&key.name, key.occupied, head.spec.mode),
                "internal error: the first waiter is still queued although the lock is available"
            );
        } else {
            let waited_for =
                head.wait.skip_at.is_some() && self.timers.position(Timer::Ticket(head.id, index)).is_some();
            assert!(
                waited_for,
                "internal error: the first waiter is disconnected, but no timer is set to skip it"
            );
        }
    }

    /// Checks that the maps and timers refer to exactly the tickets and keys that exist.
    fn check_indexes(&self) {
        let mut requests = 0;
        let mut numbers = self.tickets.len();
        for (index, ticket) in &self.tickets {
            assert!(!ticket.claims.is_empty(), "internal error: a ticket has no claim");
            assert!(ticket.hold.is_some() || ticket.claims.len() == 1 || ticket.wait.since <= self.now);
            assert_eq!(self.tickets_by_number.get(&ticket.id.0), Some(&index));
            numbers += usize::from(ticket.hold.as_ref().is_some_and(|hold| hold.token.0 != ticket.id.0));
            requests += ticket.claims.iter().filter_map(|claim| claim.spec.request_id).count();
        }
        assert_eq!(
            numbers,
            self.tickets_by_number.len(),
            "internal error: `tickets_by_number` has an entry without a ticket"
        );
        assert_eq!(
            requests,
            self.live_requests.len(),
            "internal error: `live_requests` has an entry without a claim"
        );

        for (position, entry) in self.timers.entries.iter().enumerate() {
            assert!(self.timers.entries[position.saturating_sub(1) / 2] <= *entry);
            assert_eq!(self.timers.position(entry.timer), Some(position));
            match entry.timer {
                Timer::Ticket(id, index) => assert_eq!(self.tickets[index].id, id),
                Timer::Key(key) => assert!(
                    self.keys.contains(key),
                    "internal error: a timer refers to a key that no longer exists"
                ),
            }
        }

        assert!(
            self.ends.len() <= self.config.ends_max.max(1),
            "internal error: the shard retains more finished requests than `ends_max` allows"
        );
        assert!(self.ended_requests.len() <= self.ends.len() && self.ended_tokens.len() <= self.ends.len());
    }
}
