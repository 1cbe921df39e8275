//! The freezes of a shard, in a form that shows quickly if a key is frozen.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::control::{ActiveFreeze, Scope};
use crate::types::Time;

#[derive(Debug, Default)]
pub(crate) struct Freezes {
    /// Each with the number of its record.
    pub all: BTreeMap<Scope, (u64, ActiveFreeze)>,
    /// The scopes that no other one contains, in their order. So one binary search shows if a key is frozen.
    outermost: Vec<Scope>,
    /// The earliest end.
    pub next_end: Option<Time>,
}

impl Freezes {
    #[inline]
    pub(crate) fn contains(&self, key: &str) -> bool {
        !self.outermost.is_empty() && self.outermost_of(key).is_some()
    }

    pub(crate) fn outermost_of(&self, key: &str) -> Option<&Scope> {
        let after = self.outermost.partition_point(|it| *it.prefix <= *key);
        self.outermost.get(after.checked_sub(1)?).filter(|it| it.contains(key))
    }

    pub(crate) fn restore(&mut self, number: u64, active: ActiveFreeze) {
        self.all.insert(active.freeze.scope.clone(), (number, active));
    }

    pub(crate) fn update_index(&mut self) {
        self.outermost.clear();
        for scope in self.all.keys() {
            if self.outermost.last().is_none_or(|it| !it.contains(&scope.prefix)) {
                self.outermost.push(scope.clone());
            }
        }
        self.next_end = self.all.values().map(|it| it.1.end).min();
    }
}
