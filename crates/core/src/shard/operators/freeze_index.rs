//! A shard's freezes, sorted by scope so that binary searches find those of a key.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::{ActiveFreeze, FreezeRecord, Scope};
use crate::types::Time;

#[derive(Debug, Default)]
pub(crate) struct Freezes {
    /// Invariant: sorted by `Freeze::sort_key`.
    all: Vec<ActiveFreeze>,
    /// The number of each frozen scope's record.
    pub record_numbers: BTreeMap<Scope, u64>,
    /// When the next freeze expires.
    pub next_end: Option<Time>,
}

impl Freezes {
    /// Returns all freezes, sorted by scope.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &ActiveFreeze> {
        self.all.iter()
    }

    /// Returns the record that persists the freezes of exactly this scope, or `None` if it has none.
    pub(crate) fn record_of(&self, scope: &Scope) -> Option<FreezeRecord> {
        let start = self.all.partition_point(|active| active.freeze.scope < *scope);
        let freezes = self.all[start..].iter().map(|active| &active.freeze);
        let mut of_scope = freezes.take_while(|freeze| freeze.scope == *scope).map(Arc::clone);
        Some(FreezeRecord {
            longest: of_scope.next()?,
            others: of_scope.collect(),
        })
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
                let end = candidates.partition_point(|active| active.freeze.scope.prefix.as_bytes() <= longest);
                let (last, earlier) = candidates[..end].split_last()?;
                candidates = earlier;
                if last.freeze.scope.contains(key) {
                    return Some(last);
                }

                // A match that sorts before this scope is also a prefix of it, so skip to their common prefix.
                let pairs = key.bytes().zip(last.freeze.scope.prefix.bytes());
                let common = pairs.take_while(|(one, other)| one == other).count();
                longest = &key.as_bytes()[..common];
            }
        })
    }

    pub(crate) fn insert(&mut self, added: ActiveFreeze) {
        self.next_end = Some(self.next_end.map_or(added.end, |next_end| next_end.min(added.end)));
        let position = self
            .all
            .partition_point(|active| active.freeze.sort_key() < added.freeze.sort_key());
        self.all.insert(position, added);
    }

    /// Visits the freezes in order, removes those for which `is_over` returns true, and returns their scopes. `is_over`
    /// must not change a freeze's value.
    pub(crate) fn remove_if(&mut self, is_over: impl FnMut(&mut ActiveFreeze) -> bool) -> Vec<Scope> {
        let removed = Vec::from_iter(self.all.extract_if(.., is_over));
        if removed.iter().any(|active| Some(active.end) == self.next_end) {
            self.next_end = self.iter().map(|active| active.end).min();
        }
        removed.iter().map(|active| active.freeze.scope.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::Freeze;

    const NAMES: [&str; 9] = ["", "a", "a/", "a/b", "a/b/c", "a/c", "a/è", "a/é", "b"];

    fn active(scope: Scope) -> ActiveFreeze {
        let freeze = Freeze {
            scope,
            ..Freeze::default()
        };
        ActiveFreeze {
            freeze: Arc::new(freeze),
            end: Time::NEVER,
        }
    }

    /// Goal: a lookup finds exactly the freezes that contain the key, whichever others sort between them.
    #[test]
    fn a_key_is_found_by_all_its_freezes() {
        for selection in 0..1 << NAMES.len() {
            for kinds in [&[false][..], &[true], &[true, false], &[false, true, false]] {
                let mut freezes = Freezes::default();
                for (index, name) in NAMES.into_iter().enumerate().rev() {
                    for &is_exact in kinds.iter().filter(|_| selection & (1 << index) != 0) {
                        freezes.insert(active(Scope::new(name, is_exact)));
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
