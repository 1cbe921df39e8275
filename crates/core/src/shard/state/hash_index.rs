//! A hash table whose values refer to their keys, so that no key is stored twice.

use hashbrown::HashTable;

/// Finds values by the hash of the data that they refer to.
#[derive(Debug, Default)]
pub(crate) struct HashIndex<T>(pub HashTable<(u64, T)>);

impl<T: Copy + PartialEq> HashIndex<T> {
    pub(crate) fn find(&self, hash: u64, matches: impl Fn(T) -> bool) -> Option<T> {
        self.0.find(hash, |it| it.0 == hash && matches(it.1)).map(|it| it.1)
    }

    pub(crate) fn insert(&mut self, hash: u64, value: T) {
        self.0.insert_unique(hash, (hash, value), |it| it.0);
    }

    pub(crate) fn remove(&mut self, hash: u64, value: T) {
        if let Ok(entry) = self.0.find_entry(hash, |it| *it == (hash, value)) {
            entry.remove();
        }
    }
}
