//! A hash table that stores only handles, such as slab indexes, so that lookup keys are not stored twice.

use hashbrown::HashTable;

/// Maps hashes to handles. The caller owns the data that the handles refer to, and computes the hashes.
#[derive(Debug, Default)]
pub(crate) struct HashIndex<T> {
    table: HashTable<Entry<T>>,
}

/// A handle with its cached hash, which lets the table resize without access to the underlying data.
#[derive(Debug, PartialEq)]
struct Entry<T> {
    hash: u64,
    value: T,
}

impl<T: Copy + PartialEq> HashIndex<T> {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns a value with this hash for which `matches` is true. Hashes can collide, so `matches` must compare the
    /// underlying data.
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
