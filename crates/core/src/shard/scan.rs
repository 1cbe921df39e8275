//! Lets a caller look at many keys without copying them.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use crate::shard::Shard;
use crate::shard::state::Key;
use crate::types::{LockSpec, Time};

/// A key that is in use. Each method only reads what it returns.
#[derive(Clone, Copy)]
pub struct KeyRef<'a> {
    shard: &'a Shard,
    key: &'a Key,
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

    /// Returns the holders with the times of their grants, the oldest first.
    #[inline]
    pub fn holders(&self) -> impl Iterator<Item = (&'a LockSpec, Time)> + use<'a> {
        let holders = self.key.holders.iter(&self.shard.tickets);
        holders.map(|(_, ticket)| (&*ticket.spec, ticket.hold().since))
    }

    /// Returns the waiters with the starts of their waits, in the order of the queue.
    #[inline]
    pub fn waiters(&self) -> impl Iterator<Item = (&'a LockSpec, Time)> + use<'a> {
        let waiters = self.key.queue.iter(&self.shard.tickets);
        waiters.map(|(_, ticket)| (&*ticket.spec, ticket.wait.since))
    }
}

impl Shard {
    /// Returns the keys with these indexes, or `None` after the last index. So the caller can process a few keys at a time.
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

    /// Returns the keys for which somebody waits.
    pub fn scan_contended(&self) -> impl Iterator<Item = KeyRef<'_>> {
        let keys = self.contended_keys.iter().map(|&index| &self.keys[index]);
        keys.map(|key| KeyRef { shard: self, key })
    }
}
