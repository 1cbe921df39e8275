//! The freezes of a shard, in a form that shows quickly if a key is frozen.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::control::{ActiveFreeze, Scope};
use crate::types::Time;

#[derive(Debug)]
pub(crate) struct StoredFreeze {
    /// The number of its record.
    pub number: u64,
    pub active: ActiveFreeze,
}

#[derive(Debug, Default)]
pub(crate) struct Freezes {
    /// Call [`update_index`](Self::update_index) after a change.
    pub all: BTreeMap<Scope, StoredFreeze>,
    /// The scopes that no other one contains, in their order. So one binary search shows if a key is frozen.
    outermost: Vec<Scope>,
    /// The earliest end.
    pub next_end: Option<Time>,
}

impl Freezes {
    /// Returns true if the key is frozen.
    #[inline]
    pub(crate) fn contains(&self, key: &str) -> bool {
        !self.outermost.is_empty() && self.outermost_of(key).is_some()
    }

    /// Returns the widest frozen scope that contains the key.
    pub(crate) fn outermost_of(&self, key: &str) -> Option<&Scope> {
        // These scopes do not overlap, so only the last one that does not sort after the key can contain it.
        let after = self.outermost.partition_point(|scope| *scope.prefix <= *key);
        let candidate = self.outermost.get(after.checked_sub(1)?)?;
        candidate.contains(key).then_some(candidate)
    }

    /// Adds a freeze with the number of its record. It takes effect with [`update_index`](Self::update_index).
    pub(crate) fn insert(&mut self, number: u64, active: ActiveFreeze) {
        self.all
            .insert(active.freeze.scope.clone(), StoredFreeze { number, active });
    }

    /// Computes `outermost` and `next_end` from `all`.
    pub(crate) fn update_index(&mut self) {
        self.outermost.clear();
        for scope in self.all.keys() {
            let is_nested = self.outermost.last().is_some_and(|outer| outer.contains(&scope.prefix));
            if !is_nested {
                self.outermost.push(scope.clone());
            }
        }
        self.next_end = self.all.values().map(|stored| stored.active.end).min();
    }
}
