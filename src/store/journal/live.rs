//! The current records of all shards, and the entries that contain them.
//!
//! An entry is needed as long as it contains the latest version of a record. If the journal becomes much larger than the current
//! records, each new entry also repeats records of the oldest entries, which can then be deleted.

use std::collections::VecDeque;

use ticketlock_core::record::{Change, Records};

use super::encode::encode_change;
use super::entry::{EntryHeader, check_entry};
use super::record_format::{Unreadable, decode_change};
use crate::store::shard_records::{RecordKey, ShardRecords};
use crate::store::{HistoryQuery, PastTicket};

/// The journal may be this much larger than twice the current records.
const GARBAGE_BYTES_MAX: u64 = 1024 * 1024;
/// The minimum amount of work per entry, in bytes, while the journal is too large.
const REWRITE_BYTES_MIN: u64 = 64 * 1024;
/// The amount of work that counts for each outdated version of a record.
const OUTDATED_BYTES: u64 = 16;

/// The entry that contains the latest version of a record, and its size there.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Location {
    entry: u64,
    bytes: u32,
}

/// The records that an entry has written. Some of them may have newer versions.
struct EntryContent {
    number: u64,
    bytes: u64,
    records: Vec<(u32, RecordKey)>,
}

pub(super) struct LiveRecords {
    shards: Vec<ShardRecords<Location>>,
    /// All entries that are needed to load the journal, in their order.
    entries: VecDeque<EntryContent>,
    /// The size of `entries`.
    journal_bytes: u64,
    /// The size of the latest versions of all records.
    live_bytes: u64,
    /// The time of the current entry.
    unix_seconds: u64,
}

impl LiveRecords {
    pub(super) fn holders(&self) -> usize {
        self.shards.iter().map(ShardRecords::holders).sum()
    }

    /// Returns the state of an empty journal.
    pub(super) fn new(header: &EntryHeader) -> Self {
        Self {
            shards: (0..header.store.shards.get())
                .map(|_| ShardRecords::new(header.store.base))
                .collect(),
            entries: VecDeque::new(),
            journal_bytes: 0,
            live_bytes: 0,
            unix_seconds: 0,
        }
    }

    /// Adds an entry that was read from the journal.
    pub(super) fn load_entry(&mut self, entry: &[u8]) -> Result<EntryHeader, Unreadable> {
        let (header, mut changes) = check_entry(entry)?;
        self.start_entry(header.id.number, header.unix_seconds);
        while !changes.is_empty() {
            let before = changes.len();
            let (shard, change) = decode_change(&mut changes)?;
            self.apply(shard, change, before - changes.len());
        }
        self.finish_entry(entry.len());
        Ok(header)
    }

    /// Starts an entry. The following changes belong to it.
    pub(super) fn start_entry(&mut self, number: u64, unix_seconds: u64) {
        self.unix_seconds = unix_seconds;
        self.entries.push_back(EntryContent {
            number,
            bytes: 0,
            records: Vec::new(),
        });
    }

    /// Applies changes of the current entry, which contains them as `encoded`.
    pub(super) fn add(&mut self, shard: u32, changes: Vec<Change>, mut encoded: &[u8]) {
        for change in changes {
            let length = prost::decode_length_delimiter(encoded).unwrap_or_default();
            let bytes = prost::length_delimiter_len(length) + length;
            encoded = encoded.get(bytes..).unwrap_or_default();
            self.apply(shard, change, bytes);
        }
    }

    fn apply(&mut self, shard: u32, change: Change, bytes: usize) {
        let Some(content) = self.entries.back_mut() else { return };
        let Some(records) = usize::try_from(shard).ok().and_then(|it| self.shards.get_mut(it)) else {
            return;
        };
        let location = Location {
            entry: content.number,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
        };
        let (written, earlier) = records.apply(change, location, || self.unix_seconds);
        self.live_bytes -= earlier.map_or(0, |earlier| u64::from(earlier.bytes));
        if let Some(key) = written {
            self.live_bytes += u64::from(location.bytes);
            content.records.push((shard, key));
        }
    }

    /// Repeats records of the oldest entries in the current one if the journal is too large. `added` is the size of the entry so far.
    ///
    /// Bound: the work is proportional to `added`, so that no entry takes much longer than others.
    pub(super) fn compact(&mut self, entry: &mut Vec<u8>) {
        let work_max = REWRITE_BYTES_MIN.max(2 * entry.len() as u64);
        let mut work = 0;
        while work < work_max && self.entries.len() > 1 && self.journal_bytes > 2 * self.live_bytes + GARBAGE_BYTES_MAX
        {
            let Some(oldest) = self.entries.front_mut() else { return };
            let Some((shard, key)) = oldest.records.pop() else {
                self.journal_bytes -= oldest.bytes;
                self.entries.pop_front();
                continue;
            };
            let number = oldest.number;
            let records = usize::try_from(shard).ok().and_then(|it| self.shards.get(it));
            work += OUTDATED_BYTES;
            if let Some((location, change)) = records.and_then(|it| it.get(&key))
                && location.entry == number
            {
                work += u64::from(location.bytes);
                let bytes = encode_change(shard, &change, entry);
                self.apply(shard, change, bytes);
            }
        }
    }

    /// Removes the current entry, to which nothing was written.
    pub(super) fn cancel_entry(&mut self) {
        self.entries.pop_back();
    }

    /// Ends the current entry, whose total size is now known.
    pub(super) fn finish_entry(&mut self, bytes: usize) {
        if let Some(entry) = self.entries.back_mut() {
            entry.bytes = bytes as u64;
            self.journal_bytes += entry.bytes;
        }
    }

    /// Returns the size of all entries that are still needed.
    pub(super) fn journal_bytes(&self) -> u64 {
        self.journal_bytes
    }

    /// Returns the number of the oldest entry that is still needed.
    pub(super) fn low(&self) -> u64 {
        self.entries.front().map_or(0, |entry| entry.number)
    }

    /// Raises the counters of all shards to the value that `next_mark` returns for the current one.
    pub(super) fn raise_marks(&mut self, mut next_mark: impl FnMut(u64) -> u64) {
        self.shards
            .iter_mut()
            .for_each(|shard| shard.raise_mark(&mut next_mark));
    }

    /// Writes all records into one entry, for a backup.
    pub(super) fn encode_all(&self) -> Vec<u8> {
        let mut changes = Vec::new();
        for (shard, records) in (0..).zip(&self.shards) {
            for (_, change) in records.keys().filter_map(|key| records.get(&key)) {
                encode_change(shard, &change, &mut changes);
            }
        }
        changes
    }

    /// Returns the latest holds and waits that have ended.
    pub(super) fn history(&self, query: &HistoryQuery) -> Vec<PastTicket> {
        let shards = (0..)
            .zip(&self.shards)
            .filter(|(shard, _)| query.shard.is_none_or(|it| it == *shard));
        query.merge(shards.flat_map(|(_, records)| records.history(query)).collect())
    }

    /// Returns a copy of the records of a shard.
    pub(super) fn records(&self, shard: u32) -> Option<Records> {
        let records = self.shards.get(usize::try_from(shard).ok()?)?;
        Some(records.to_records())
    }
}
