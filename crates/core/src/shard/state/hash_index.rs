//! A hash table whose values refer to their keys, so that no key is stored twice.

use hashbrown::HashTable;

/// Finds values by the hash of the data that they refer to.
#[derive(Debug, Default)]
pub(crate) struct HashIndex<T> {
    table: HashTable<Entry<T>>,
}

/// The hash is kept, so that the table can grow without the data that the value refers to.
#[derive(Debug, PartialEq)]
struct Entry<T> {
    hash: u64,
    value: T,
}

impl<T: Copy + PartialEq> HashIndex<T> {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns a value with this hash for which `matches` is true. Different data can have the same hash, so `matches`
    /// must compare it.
    pub(crate) fn find(&self, hash: u64, matches: impl Fn(T) -> bool) -> Option<T> {
        let entry = self
            .table
            .find(hash, |entry| entry.hash == hash && matches(entry.value))?;
        Some(entry.value)
    }

    pub(crate) fn insert(&mut self, hash: u64, value: T) {
        self.table
            .insert_unique(hash, Entry { hash, value }, |entry| entry.hash);
    }

    pub(crate) fn remove(&mut self, hash: u64, value: T) {
        let wanted = Entry { hash, value };
        if let Ok(entry) = self.table.find_entry(hash, |entry| *entry == wanted) {
            entry.remove();
        }
    }
}
