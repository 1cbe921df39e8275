//! Read access to the keys of a shard.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::deadlock::{BlockedRequest, BlockingHolder};
use crate::output::{HolderView, KeyView, TokenView, WaiterView};
use crate::shard::lock::state::{Key, TicketIndex};
use crate::shard::{Shard, Totals};
use crate::types::{Mode, TicketId, Time, Token};

/// Bound: how many holders a [`KeyView`] lists. A shared key can have many more.
pub const HOLDERS_MAX: usize = 1_000;
/// Bound: deadlock detection ignores keys with more holders than this.
const BLOCKING_HOLDERS_MAX: u64 = 64;
/// Bound: how many of a key's waiters deadlock detection checks.
const QUEUE_SEARCHED_MAX: usize = 64;

/// One page of results, and the cursor for the next page.
type PartialList<T> = (Vec<T>, Option<usize>);

impl Shard {
    /// Returns the state of a key, listing at most `waiters_limit` waiters. If `caller` is set, the view also says
    /// whether that owner holds the key. A key that does not exist has no holders or waiters.
    #[must_use]
    pub fn get(&self, key: &str, waiters_limit: usize, caller: Option<&str>, now: Time) -> KeyView {
        match self.find_key(key) {
            Some(index) => KeyView {
                is_held_by_caller: caller.is_some_and(|caller| self.find_holder(key, &caller.into()).is_some()),
                ..self.key_view(&self.keys[index], HOLDERS_MAX, waiters_limit, now)
            },
            None => self.unused_key_view(key.into(), now),
        }
    }

    /// Returns the holder of a fencing token, if any, and the key's lowest valid token.
    #[must_use]
    pub fn check_token(&self, key: &str, token: Token, now: Time) -> TokenView {
        TokenView {
            holder: self.find_hold(key, token).map(|index| self.holder_view(index, now)),
            lowest_valid: self.find_key(key).and_then(|key| self.lowest_token(&self.keys[key])),
        }
    }

    /// Returns a key's lowest valid token. Holders are sorted by token, so it belongs to the first holder.
    #[inline]
    pub(crate) fn lowest_token(&self, key: &Key) -> Option<Token> {
        self.tickets[key.holders.head()?].token()
    }

    /// Returns at most `limit` keys that start with `prefix` and are greater than `after`, in byte order.
    #[must_use]
    pub fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        waiters_limit: usize,
        now: Time,
    ) -> Vec<KeyView> {
        let page = self.page_of_keys(prefix, after, limit).into_iter();
        page.map(|key| self.key_view(key, HOLDERS_MAX, waiters_limit, now))
            .collect()
    }

    /// Returns the first key that starts with `prefix` and is greater than `after`.
    pub(crate) fn next_key(&self, prefix: &str, after: Option<&str>) -> Option<&Arc<str>> {
        self.page_of_keys(prefix, after, 1).first().map(|key| &key.name)
    }

    /// Returns the next `count` keys that have waiters, each with its number of waiters. To process a few keys at a
    /// time, start with cursor 0 and pass in the returned cursor until it is `None`.
    #[must_use]
    pub fn contended_keys(&self, cursor: usize, count: usize) -> PartialList<(u64, Arc<str>)> {
        let (keys, next_cursor) = self.scan_contended_from(cursor, count);
        let lengths = keys.iter().map(|key| (key.waiters_total(), Arc::clone(key.name())));
        (lengths.collect(), next_cursor)
    }

    /// Returns the holders that a ticket is waiting for, for deadlock detection. Returns `None` if the ticket is not
    /// waiting or the key has too many holders.
    #[must_use]
    pub fn blocked_request(&self, key: &str, ticket: TicketId) -> Option<BlockedRequest> {
        let key = &self.keys[self.find_key(key)?];
        let waiting = &self.tickets[*self.tickets_by_number.get(&ticket.0)?];
        if waiting.hold.is_some() || key.holders.len() > BLOCKING_HOLDERS_MAX {
            return None;
        }

        let pool_size = self.pool_state(&key.name).map(|pool| pool.size);
        let permits_left = |mode| match mode {
            Mode::Permits { permits, capacity } => pool_size.unwrap_or(capacity).saturating_sub(permits),
            Mode::Exclusive | Mode::Shared => 0,
        };

        // The ticket cannot overtake the waiters ahead of it (Q1), so their requests must be grantable too.
        let mut fewest_permits_left = permits_left(waiting.spec.mode);
        let queue = key.queue.iter(&self.tickets).take(QUEUE_SEARCHED_MAX);
        for (_, ahead) in queue.take_while(|(_, waiter)| waiter.id != ticket) {
            if ahead.is_connected() {
                fewest_permits_left = fewest_permits_left.min(permits_left(ahead.spec.mode));
            }
        }

        let holders = key.holders.iter(&self.tickets).map(|(_, holder)| BlockingHolder {
            owner: holder.spec.owner.clone(),
            permits: match holder.spec.mode {
                Mode::Permits { permits, .. } => permits,
                Mode::Exclusive | Mode::Shared => u32::MAX,
            },
        });
        Some(BlockedRequest {
            key: key.name.clone(),
            holders: holders.collect(),
            permits_left: fewest_permits_left,
        })
    }

    /// Returns the view of a key without its tickets and lock delays.
    pub(super) fn unused_key_view(&self, key: Arc<str>, now: Time) -> KeyView {
        let pool = self.pool_state(&key);
        KeyView {
            capacity: pool.map(|pool| pool.size),
            has_pool: pool.is_some(),
            availability: self.availability(&key, now),
            freeze: self.freeze_of(&key).cloned(),
            jobs: self.jobs.summary(&key),
            key,
            ..KeyView::default()
        }
    }

    pub(crate) fn key_view(&self, key: &Key, holders_limit: usize, waiters_limit: usize, now: Time) -> KeyView {
        let queue = key.queue.iter(&self.tickets).take(waiters_limit).zip(0..);
        let holders = key.holders.iter(&self.tickets).take(holders_limit);
        let last_delay = key.last_lock_delay();
        let unused = self.unused_key_view(key.name.clone(), now);
        KeyView {
            holders: holders.map(|(index, _)| self.holder_view(index, now)).collect(),
            holders_total: key.holders.len(),

            waiters: queue
                .map(|((index, _), position)| self.waiter_view(index, position, now))
                .collect(),
            waiters_total: key.queue.len(),
            capacity: unused.capacity.or(key.capacity()),
            lock_delay_left: last_delay.map(|delay| delay.until.since(now)),
            lock_delay_token: last_delay.map(|delay| delay.record.token),
            pending_outcome: key.outcome.as_ref().map(|pending| pending.outcome.clone()),
            ..unused
        }
    }

    pub(crate) fn holder_view(&self, index: TicketIndex, now: Time) -> HolderView {
        let ticket = &self.tickets[index];
        let hold = ticket.hold();
        let connected = ticket.is_connected();
        HolderView {
            spec: ticket.spec.clone(),
            ticket: ticket.id,
            token: hold.token,
            claims: u32::try_from(ticket.claims.len()).unwrap_or(u32::MAX),
            held: now.since(hold.since),
            lease_left: ticket.lease_left(now),
            permit_slot: hold.permit_slot,
            recovered: hold.recovered,
            connected,
            last_heard: (!connected && !hold.recovered).then(|| now.since(hold.heard_at)),
            withdrawn_in: ticket.withdrawn_in(now),
            members: self.members_of(&ticket.spec.key, hold.token, hold.permit_slot),
            job: ticket.job.clone(),
            promotion: ticket.promotion.clone(),
        }
    }

    pub(crate) fn waiter_view(&self, index: TicketIndex, position: u64, now: Time) -> WaiterView {
        let ticket = &self.tickets[index];
        WaiterView {
            spec: ticket.spec.clone(),
            ticket: ticket.id,
            position,
            waited: now.since(ticket.wait.since),
            connected: ticket.is_connected(),
            job: ticket.job.clone(),
            promotion: ticket.promotion.clone(),
        }
    }

    #[must_use]
    pub fn totals(&self) -> Totals {
        Totals {
            keys: self.keys.len() as u64,
            holders: self.holds.len(),
            waiters: self.tickets.len() as u64 - self.holds.len(),
        }
    }
}
