//! Looks up keys, tickets and requests, and keeps the shard's indexes current when they are added or removed. Keys and
//! requests cache their hashes, so each string is hashed only once.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{BuildHasher, Hash};
use core::ops::Bound;

use crate::cause::Cause;
use crate::output::Step;
use crate::record::{Change, EndRecord};
use crate::shard::Shard;
use crate::shard::lock::indexes::timer_heap::Timer;
use crate::shard::lock::state::{Hold, Key, KeyIndex, RememberedEnd, Ticket, TicketIndex, UNSORTED_KEYS};
use crate::types::{LockSpec, Mode, RequestId, TicketEnd, TicketId, Token};

/// The key, owner and request ID, which identify a request across retries. A request without an ID cannot be retried,
/// so lookups never find it.
#[derive(Clone, Copy)]
pub(crate) struct RequestIdentity<'a> {
    key: &'a str,
    owner: &'a str,
    id: Option<RequestId>,
    pub hash: u64,
}

impl Shard {
    fn hash(&self, value: impl Hash) -> u64 {
        self.tickets_by_number.hasher().hash_one(value)
    }

    pub(crate) fn identity<'a>(&self, key: &'a str, owner: &'a str, id: Option<RequestId>) -> RequestIdentity<'a> {
        let hash = match id {
            Some(RequestId(bytes)) => self.hash((key, owner, u128::from_le_bytes(bytes))),
            None => 0,
        };
        RequestIdentity { key, owner, id, hash }
    }

    pub(crate) fn identity_of<'a>(&self, spec: &'a LockSpec) -> RequestIdentity<'a> {
        self.identity(&spec.key, &spec.owner, spec.request_id)
    }

    /// Returns the ticket and claim index of a request that is waiting or holds the lock.
    #[inline]
    pub(crate) fn find_request(&self, request: RequestIdentity<'_>) -> Option<(TicketIndex, usize)> {
        let id = request.id?;
        let is_same =
            |spec: &LockSpec| spec.request_id == Some(id) && *spec.key == *request.key && *spec.owner == *request.owner;
        let find_claim = |index: TicketIndex| self.tickets[index].claims.iter().position(|claim| is_same(&claim.spec));
        let index = self
            .live_requests
            .find(request.hash, |index| find_claim(index).is_some())?;
        let claim_index = find_claim(index)?;
        Some((index, claim_index))
    }

    /// Returns the result retained for retries of a request that has ended.
    pub(crate) fn find_end(&self, request: RequestIdentity<'_>) -> Option<&RememberedEnd> {
        let id = request.id?;
        let is_same =
            |end: &EndRecord| end.request_id == Some(id) && *end.key == *request.key && *end.owner == *request.owner;
        let number = self
            .ended_requests
            .find(request.hash, |number| is_same(&self.ends[&number].record))?;
        Some(&self.ends[&number])
    }

    pub(crate) fn find_key(&self, name: &str) -> Option<KeyIndex> {
        self.keys_by_name
            .find(self.hash(name), |key| *self.keys[key].name == *name)
    }

    #[inline]
    pub(crate) fn get_or_create_key(&mut self, name: &Arc<str>) -> KeyIndex {
        let hash = self.hash(name);
        if let Some(key) = self.keys_by_name.find(hash, |key| self.keys[key].name == *name) {
            return key;
        }
        let key = self.keys.insert(Key::new(name.clone(), hash));
        self.keys_by_name.insert(hash, key);
        // Most keys are short-lived, so a key only moves to `sorted_keys` when a newer key needs its slot in
        // `unsorted_keys`.
        let place = &mut self.unsorted_keys[key % UNSORTED_KEYS];
        if let Some(older) = place.replace(key) {
            self.sorted_keys.insert(self.keys[older].name.clone(), older);
        }
        key
    }

    pub(crate) fn remove_key(&mut self, key: KeyIndex) {
        self.keys_by_name.remove(self.keys[key].hash, key);
        let place = &mut self.unsorted_keys[key % UNSORTED_KEYS];
        if *place == Some(key) {
            *place = None;
        } else {
            self.sorted_keys.remove(&self.keys[key].name);
        }
        self.keys.try_remove(key);
    }

    /// Returns at most `limit` keys that start with `prefix` and are greater than `after`, in byte order.
    pub(crate) fn page_of_keys(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<&Key> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let is_wanted = |key: &&Key| key.name.starts_with(prefix) && after.is_none_or(|after| *key.name > *after);
        let sorted = self.sorted_keys.range::<str, _>((start, Bound::Unbounded));
        let sorted = sorted.map(|(_, &key)| &self.keys[key]).take_while(is_wanted);
        let mut page: Vec<&Key> = sorted.take(limit).collect();

        // If the page is full, only unsorted keys that sort before its last key can still belong in it.
        let last = if page.len() == limit {
            page.last().copied()
        } else {
            None
        };
        let unsorted = self.unsorted_keys.iter().flatten().map(|&key| &self.keys[key]);
        page.extend(unsorted.filter(|key| last.is_none_or(|last| key.name < last.name) && is_wanted(key)));

        page.sort_by_key(|key| &key.name);
        page.truncate(limit);
        page
    }

    /// Returns the waiter or holder of `key` with this ticket number.
    pub(crate) fn find_ticket(&self, key: &str, id: TicketId) -> Option<TicketIndex> {
        let index = *self.tickets_by_number.get(&id.0)?;
        let ticket = &self.tickets[index];
        (ticket.id == id && *self.keys[ticket.key].name == *key).then_some(index)
    }

    /// Returns the ticket that currently holds `key` with this token.
    #[inline]
    pub(crate) fn find_hold(&self, key: &str, token: Token) -> Option<TicketIndex> {
        let index = *self.tickets_by_number.get(&token.0)?;
        let ticket = &self.tickets[index];
        (ticket.token() == Some(token) && *self.keys[ticket.key].name == *key).then_some(index)
    }

    /// Adds a ticket to the shard. The caller must then add it to its key's queue or holders.
    #[inline]
    pub(crate) fn add_ticket(&mut self, ticket: Box<Ticket>) -> TicketIndex {
        if let Mode::Permits { capacity, .. } = ticket.spec.mode {
            self.keys[ticket.key].capacity = capacity;
            self.keys[ticket.key].permit_tickets += 1;
        }
        let number = ticket.id.0;
        let index = self.tickets.insert(ticket);
        self.tickets_by_number.insert(number, index);
        if self.tickets[index].spec.is_manual {
            self.manual_tickets.insert(index);
        }
        self.index_claims(index, 0);
        index
    }

    /// Registers the ticket's claims, starting at index `first`, for retry lookups and queue updates.
    #[inline]
    pub(crate) fn index_claims(&mut self, index: TicketIndex, first: usize) {
        let ticket = &self.tickets[index];
        for claim in &ticket.claims[first..] {
            self.keys[ticket.key].update_subscribers += u32::from(claim.wants_updates());
            if claim.spec.request_id.is_some() {
                self.live_requests.insert(claim.hash, index);
            }
        }
    }

    /// Deletes a ticket that the caller has already removed from the queue or the holder list.
    pub(crate) fn remove_ticket(
        &mut self,
        index: TicketIndex,
        end: TicketEnd,
        cause: Option<&Arc<Cause>>,
        step: &mut Step,
    ) {
        self.sync_unless_safe_to_lose(index, step);
        let mut ticket = self.tickets.remove(index);
        self.timers.cancel(Timer::Ticket(ticket.id, index));

        for claim in &ticket.claims {
            self.keys[ticket.key].update_subscribers -= u32::from(claim.wants_updates());
            self.live_requests.remove(claim.hash, index);
        }
        self.tickets_by_number.remove(&ticket.id.0);
        self.job_tickets -= usize::from(ticket.job.is_some());
        if ticket.spec.is_manual {
            self.manual_tickets.remove(&index);
        }
        if matches!(ticket.spec.mode, Mode::Permits { .. }) {
            self.keys[ticket.key].permit_tickets -= 1;
        }

        if ticket.is_stored {
            step.changes.push(Change::DeleteTicket {
                ticket: ticket.id,
                end,
                cause: cause.cloned(),
            });
        }

        // The box is kept for reuse, so it must stop counting towards the client's number of tickets.
        ticket.client_tickets = None;
        self.spare_tickets.keep(ticket);
    }

    #[inline]
    pub(crate) fn add_holder(&mut self, index: TicketIndex) {
        let ticket = &self.tickets[index];
        let key = &mut self.keys[ticket.key];
        let mode = ticket.spec.mode;
        key.occupied.add(mode);
        if mode != Mode::Exclusive {
            let owner = (ticket.spec.owner.clone(), ticket.hold().token);
            key.holders_by_owner.insert(owner, index);
        }
        key.holders.push_back(&mut self.tickets, index);
        self.holds.push_back(&mut self.tickets, index);
    }

    /// Removes the hold from a ticket, which invalidates its token. Its further members stay reserved until
    /// `end_further_members` is called.
    #[inline]
    pub(crate) fn remove_hold(&mut self, index: TicketIndex, step: &mut Step) -> Box<Hold> {
        let ticket = &mut self.tickets[index];
        let hold = ticket
            .hold
            .take()
            .expect("internal error: expected a holder, but the ticket is still waiting");
        let key = &mut self.keys[ticket.key];
        let mode = ticket.spec.mode;

        if mode != Mode::Exclusive {
            key.holders_by_owner.remove(&(ticket.spec.owner.clone(), hold.token));
        }
        if hold.token.0 != ticket.id.0 {
            self.tickets_by_number.remove(&hold.token.0);
        }
        if !self.revokes.is_empty() {
            self.revokes.remove(&hold.token);
        }

        key.occupied.remove(mode);
        key.holders.remove(&mut self.tickets, index);
        self.holds.remove(&mut self.tickets, index);
        if let Some(slot) = hold.permit_slot {
            self.release_slot(self.tickets[index].key, slot, step);
        }
        hold
    }

    /// Keeps the key in `contended_keys` while it has waiters. Call this after adding tickets to its queue or removing
    /// them.
    pub(crate) fn update_contended_keys(&mut self, key: KeyIndex) {
        let state = &mut self.keys[key];
        let is_contended = !state.queue.is_empty();
        if state.is_contended != is_contended {
            state.is_contended = is_contended;
            if is_contended {
                self.contended_keys.insert(key);
            } else {
                self.contended_keys.remove(&key);
            }
        }
    }

    /// Adds the selected contended keys to `grant_backlog`, so that later steps grant and update their waiters, one key
    /// per step.
    pub(crate) fn revisit_contended_keys(&mut self, is_selected: impl Fn(&str) -> bool) {
        for &index in &self.contended_keys {
            let key = &mut self.keys[index];
            if is_selected(&key.name) {
                key.updates_all_waiters = true;
                if !key.is_in_backlog {
                    key.is_in_backlog = true;
                    self.grant_backlog.push_back(index);
                }
            }
        }
    }
}
