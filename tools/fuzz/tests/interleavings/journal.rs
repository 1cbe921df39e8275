//! A journal in memory, which can fail.

use std::collections::BTreeMap;

use ticketlock::internals::store::journal::{
    DriverError, EntryHeader, EntryId, JournalDriver, StoreIdentity, first_entry,
};
use ticketlock::internals::sync::Mutex;
use ticketlock_core::sharding::ShardCount;

pub struct MemoryJournal {
    entries: Mutex<BTreeMap<u64, Vec<u8>>>,
    /// The number of entries that can still be written.
    entries_left: Mutex<u64>,
}

impl MemoryJournal {
    /// Creates a journal for two shards. After `entries_max` entries, writing fails.
    pub fn new(entries_max: u64) -> Self {
        let identity = StoreIdentity {
            store_id: [1; 16],
            shards: ShardCount::new(2).expect("a power of two"),
            base: 1_000,
        };
        Self {
            entries: Mutex::new(BTreeMap::from([(0, first_entry(identity, &[]))])),
            entries_left: Mutex::new(entries_max),
        }
    }
}

impl JournalDriver for MemoryJournal {
    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        let entries = self.entries.lock();
        let (_, newest) = entries.last_key_value().expect("the first entry");
        Ok(EntryHeader::decode(newest)?.0)
    }

    async fn append(&self, id: EntryId, entry: &[u8], _after: EntryId) -> Result<(), DriverError> {
        let mut left = self.entries_left.lock();
        *left = left
            .checked_sub(1)
            .ok_or_else(|| DriverError::Failed("simulated failure".to_owned()))?;
        self.entries.lock().insert(id.number, entry.to_vec());
        Ok(())
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        Ok(self
            .entries
            .lock()
            .range(from..)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn trim(&self, low: u64, _because: EntryId) {
        let mut entries = self.entries.lock();
        *entries = entries.split_off(&low);
    }
}
