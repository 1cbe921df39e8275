//! A shard's freezes, sorted by scope so that binary searches find those of a key.

use alloc::vec::Vec;

use crate::control::{ActiveFreeze, Scope};
use crate::types::Time;

#[derive(Debug)]
pub(crate) struct StoredFreeze {
    /// The freeze's record number.
    pub number: u64,
    pub active: ActiveFreeze,
}

impl StoredFreeze {
    pub(crate) fn scope(&self) -> &Scope {
        &self.active.freeze.scope
    }
}

#[derive(Debug, Default)]
pub(crate) struct Freezes {
    /// Invariant: sorted by scope.
    all: Vec<StoredFreeze>,
    /// When the next freeze expires.
    pub next_end: Option<Time>,
}

impl Freezes {
    /// Indexes recovered freezes, which can be in any order.
    pub(crate) fn new(mut all: Vec<StoredFreeze>) -> Self {
        all.sort_by(|one, other| one.scope().cmp(other.scope()));
        let next_end = all.iter().map(|stored| stored.active.end).min();
        Self { all, next_end }
    }

    /// Returns all freezes, sorted by scope.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &ActiveFreeze> {
        self.all.iter().map(|stored| &stored.active)
    }

    /// Returns true if the key is frozen.
    #[inline]
    pub(crate) fn contains(&self, key: &str) -> bool {
        !self.all.is_empty() && self.of_key(key).next().is_some()
    }

    /// Returns the freezes that apply to the key, narrowest scope first.
    pub(crate) fn of_key(&self, key: &str) -> impl Iterator<Item = &ActiveFreeze> {
        let mut candidates = self.all.as_slice();
        // The longest prefix that a remaining match can have.
        let mut longest = key.as_bytes();
        core::iter::from_fn(move || {
            loop {
                let end = candidates.partition_point(|stored| stored.scope().prefix.as_bytes() <= longest);
                let (last, earlier) = candidates[..end].split_last()?;
                candidates = earlier;
                if last.scope().contains(key) {
                    return Some(&last.active);
                }

                // A match that sorts before this scope is also a prefix of it, so skip to their common prefix.
                let pairs = key.bytes().zip(last.scope().prefix.bytes());
                let common = pairs.take_while(|(one, other)| one == other).count();
                longest = &key.as_bytes()[..common];
            }
        })
    }

    /// Adds a freeze for a scope that has none.
    pub(crate) fn insert(&mut self, added: StoredFreeze) {
        let end = added.active.end;
        self.next_end = Some(self.next_end.map_or(end, |next_end| next_end.min(end)));
        let position = self.all.partition_point(|stored| stored.scope() < added.scope());
        self.all.insert(position, added);
    }

    /// Visits the freezes in order, and removes and returns those for which `is_over` returns true. `is_over` must not
    /// change a freeze's scope or expiry.
    pub(crate) fn remove_if(&mut self, mut is_over: impl FnMut(&mut ActiveFreeze) -> bool) -> Vec<StoredFreeze> {
        let removed = Vec::from_iter(self.all.extract_if(.., |stored| is_over(&mut stored.active)));
        if removed.iter().any(|stored| Some(stored.active.end) == self.next_end) {
            self.next_end = self.iter().map(|active| active.end).min();
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;

    use super::*;
    use crate::control::Freeze;

    const NAMES: [&str; 9] = ["", "a", "a/", "a/b", "a/b/c", "a/c", "a/è", "a/é", "b"];

    fn stored(scope: Scope) -> StoredFreeze {
        let freeze = Freeze {
            scope,
            ..Freeze::default()
        };
        let active = ActiveFreeze {
            freeze: Arc::new(freeze),
            end: Time::NEVER,
        };
        StoredFreeze { number: 0, active }
    }

    /// Goal: a lookup finds exactly the freezes that contain the key, whichever others sort between them.
    #[test]
    fn a_key_is_found_by_all_its_freezes() {
        for selection in 0..1 << NAMES.len() {
            for kinds in [&[false][..], &[true], &[true, false]] {
                let mut freezes = Freezes::default();
                for (index, name) in NAMES.into_iter().enumerate().rev() {
                    for &is_exact in kinds.iter().filter(|_| selection & (1 << index) != 0) {
                        freezes.insert(stored(Scope::new(name, is_exact)));
                    }
                }

                for key in NAMES.into_iter().chain(["a/b/d", "a/d", "a/éx", "a/ê", "ab", "c"]) {
                    let mut expected = Vec::from_iter(freezes.iter().filter(|it| it.freeze.scope.contains(key)));
                    expected.reverse();
                    assert_eq!(Vec::from_iter(freezes.of_key(key)), expected, "{key}");
                }
            }
        }
    }
}
