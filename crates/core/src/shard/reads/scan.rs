//! Borrowed views for scanning many keys without copying them.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use crate::options::EnclosingLocks;
use crate::shard::Shard;
use crate::shard::lock::state::{Key, Ticket};
use crate::types::{LockSpec, TicketId, Time};

/// A borrowed view of a key that is in use. Each method reads only the data that it returns.
#[derive(Clone, Copy)]
pub struct KeyRef<'a> {
    shard: &'a Shard,
    key: &'a Key,
}

/// A holder or a waiter of a key.
#[derive(Clone, Copy)]
pub struct TicketRef<'a>(&'a Ticket);

impl<'a> TicketRef<'a> {
    #[must_use]
    pub fn id(&self) -> TicketId {
        self.0.id
    }

    #[must_use]
    pub fn spec(&self) -> &'a Arc<LockSpec> {
        &self.0.spec
    }

    /// Returns when the ticket joined the queue.
    #[must_use]
    pub fn requested_at(&self) -> Time {
        self.0.wait.since
    }

    #[must_use]
    pub fn is_promoted(&self) -> bool {
        self.0.promotion.is_some()
    }

    /// Returns the locks that this request is nested in, if its client has reported them since the last recovery.
    #[must_use]
    pub fn enclosing(&self) -> Option<&'a Arc<EnclosingLocks>> {
        self.0.claims.first()?.options.enclosing.as_ref()
    }
}

impl<'a> KeyRef<'a> {
    #[must_use]
    #[inline]
    pub fn name(&self) -> &'a Arc<str> {
        &self.key.name
    }

    #[must_use]
    #[inline]
    pub fn holders_total(&self) -> u64 {
        self.key.holders.len()
    }

    #[must_use]
    #[inline]
    pub fn waiters_total(&self) -> u64 {
        self.key.queue.len()
    }

    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.shard.freezes.contains(&self.key.name)
    }

    /// Returns the age of the oldest hold that is not manual. See [`Shard::held_for`].
    #[must_use]
    pub fn held_for(&self, now: Time) -> Option<Duration> {
        self.shard.oldest_hold_duration(self.key, now)
    }

    /// Returns the number of waiters that are not promoted, and would therefore be blocked by a freeze.
    #[must_use]
    pub fn unpromoted_waiters(&self) -> u64 {
        let promoted = self.waiting_tickets().take_while(TicketRef::is_promoted);
        self.waiters_total() - promoted.count() as u64
    }

    /// Returns the holders and their grant times, oldest first.
    #[inline]
    pub fn holders(&self) -> impl Iterator<Item = (&'a LockSpec, Time)> + use<'a> {
        let holders = self.key.holders.iter(&self.shard.tickets);
        holders.map(|(_, ticket)| (&*ticket.spec, ticket.hold().since))
    }

    /// Returns the waiters and the times at which they started waiting, in queue order.
    #[inline]
    pub fn waiters(&self) -> impl Iterator<Item = (&'a LockSpec, Time)> + use<'a> {
        let waiters = self.key.queue.iter(&self.shard.tickets);
        waiters.map(|(_, ticket)| (&*ticket.spec, ticket.wait.since))
    }

    /// Returns the holders' tickets, oldest first.
    pub fn holding_tickets(&self) -> impl Iterator<Item = TicketRef<'a>> + use<'a> {
        let holders = self.key.holders.iter(&self.shard.tickets);
        holders.map(|(_, ticket)| TicketRef(ticket))
    }

    /// Returns the waiters' tickets in queue order.
    pub fn waiting_tickets(&self) -> impl Iterator<Item = TicketRef<'a>> + use<'a> {
        let waiters = self.key.queue.iter(&self.shard.tickets);
        waiters.map(|(_, ticket)| TicketRef(ticket))
    }
}

impl Shard {
    /// Returns the keys in a range of internal indexes, so that the caller can scan the shard in batches. Returns
    /// `None` once the range starts past the last index.
    #[must_use]
    #[inline]
    pub fn scan(&self, indexes: Range<usize>) -> Option<impl Iterator<Item = KeyRef<'_>>> {
        if indexes.start >= self.keys.capacity() {
            return None;
        }
        let keys = indexes.filter_map(|index| self.keys.get(index));
        Some(keys.map(|key| KeyRef { shard: self, key }))
    }

    /// Returns at most `limit` keys that start with `prefix` and are greater than `after`, in byte order.
    #[must_use]
    pub fn scan_in_order(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<KeyRef<'_>> {
        let keys = self.page_of_keys(prefix, after, limit).into_iter();
        keys.map(|key| KeyRef { shard: self, key }).collect()
    }

    /// Looks up a key by name. Returns `None` if it is not in use.
    #[must_use]
    pub fn scan_key(&self, name: &str) -> Option<KeyRef<'_>> {
        let key = &self.keys[self.find_key(name)?];
        Some(KeyRef { shard: self, key })
    }

    /// Returns the next page of up to `count` keys that have waiters, and the next cursor. Start with cursor 0, and
    /// continue until the returned cursor is `None`.
    #[must_use]
    pub fn scan_contended_from(&self, cursor: usize, count: usize) -> (Vec<KeyRef<'_>>, Option<usize>) {
        let mut indexes = self.contended_keys.range(cursor..);
        let keys = indexes.by_ref().take(count).map(|&index| &self.keys[index]);
        let found = keys.map(|key| KeyRef { shard: self, key }).collect();
        (found, indexes.next().copied())
    }

    /// Returns all keys that have waiters.
    pub fn scan_contended(&self) -> impl Iterator<Item = KeyRef<'_>> {
        let keys = self.contended_keys.iter().map(|&index| &self.keys[index]);
        keys.map(|key| KeyRef { shard: self, key })
    }
}
