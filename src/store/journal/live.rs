//! The current records of all shards, and the entries that contain them.
//!
//! An entry is needed as long as it contains the latest version of a record. If the journal becomes much larger than the current
//! records, each new entry also repeats records of the oldest entries, which can then be deleted.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{Change, Records, TicketExtras};
use ticketlock_core::types::TicketId;

use super::encode::{EncodedChanges, encode_change};
use super::entry::{EntryHeader, check_entry};
use super::record_format::{TicketNotes, Unreadable, decode_change};
use crate::store::shard_records::{RecordKey, ShardRecords};
use crate::store::types::{HistoryQuery, PastTicket};

/// The journal may be this much larger than twice the current records.
const GARBAGE_BYTES_MAX: u64 = 1024 * 1024;
/// The minimum amount of work per entry, in bytes, while the journal is too large.
const REWRITE_BYTES_MIN: u64 = 64 * 1024;
/// The amount of work that counts for each outdated version of a record.
const OUTDATED_BYTES: u64 = 16;

/// The entry that contains the latest version of a record, and its size there.
#[derive(Clone, Debug, Default)]
pub(super) struct Location {
    entry: u64,
    bytes: u32,
    notes: TicketNotes,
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
            let (shard, change, mut notes) = decode_change(&mut changes)?;
            if notes.since == 0 {
                notes.since = self.start_of(shard, &change);
            }
            self.apply(shard, change, notes, before - changes.len());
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

    /// Applies the changes of a commit, and adds them to the current entry.
    pub(super) fn add(&mut self, shard: u32, commit: EncodedChanges, entry: &mut Vec<u8>) {
        let (mut encoded, mut extras) = (commit.bytes.as_slice(), commit.extras.into_iter().peekable());
        for (index, change) in commit.changes.into_iter().enumerate() {
            let length = prost::decode_length_delimiter(encoded).unwrap_or_default();
            let (own, rest) = encoded.split_at(prost::length_delimiter_len(length) + length);
            encoded = rest;
            let notes = TicketNotes {
                since: self.start_of(shard, &change),
                extras: extras.next_if(|it| it.0 == index).map(|it| Box::new(it.1)),
            };
            // An earlier start has to be repeated, because the entry with the earlier version will be deleted.
            let is_start_implied = notes.since == 0 || u64::from(notes.since) == self.unix_seconds;
            let bytes = if is_start_implied && notes.extras.is_none() {
                entry.extend_from_slice(own);
                own.len()
            } else {
                encode_change(shard, &change, &notes, entry)
            };
            self.apply(shard, change, notes, bytes);
        }
    }

    /// Returns the start of the hold or wait that a change of the current entry begins or continues, and zero for other changes.
    fn start_of(&self, shard: u32, change: &Change) -> u32 {
        let Change::PutTicket(record) = change else { return 0 };
        let earlier = self
            .shards
            .get(shard as usize)
            .and_then(|it| it.tag_of_same_phase(record));
        earlier.map_or(u32::try_from(self.unix_seconds).unwrap_or(0), |it| it.notes.since)
    }

    fn apply(&mut self, shard: u32, change: Change, notes: TicketNotes, bytes: usize) {
        let Some(content) = self.entries.back_mut() else { return };
        let Some(records) = usize::try_from(shard).ok().and_then(|it| self.shards.get_mut(it)) else {
            return;
        };
        let (entry, bytes) = (content.number, u32::try_from(bytes).unwrap_or(u32::MAX));
        let location = Location { entry, bytes, notes };
        let (written, earlier) = records.apply(change, location, || self.unix_seconds);
        self.live_bytes -= earlier.map_or(0, |earlier| u64::from(earlier.bytes));
        if let Some(key) = written {
            self.live_bytes += u64::from(bytes);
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
                let bytes = encode_change(shard, &change, &location.notes, entry);
                self.apply(shard, change, location.notes.clone(), bytes);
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
            for (location, change) in records.keys().filter_map(|key| records.get(&key)) {
                encode_change(shard, &change, &location.notes, &mut changes);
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

    /// Returns the ages of the tickets of a shard at the time of the current entry.
    pub(super) fn ages(&self, shard: u32) -> Vec<(TicketId, Duration)> {
        let known = self.notes(shard).filter(|(_, notes)| notes.since > 0);
        let age = |since: u32| Duration::from_secs(self.unix_seconds.saturating_sub(since.into()));
        known.map(|(ticket, notes)| (ticket, age(notes.since))).collect()
    }

    pub(super) fn extras(&self, shard: u32) -> Vec<(TicketId, TicketExtras)> {
        let extras = |(ticket, notes): (_, &TicketNotes)| Some((ticket, notes.extras.as_deref()?.clone()));
        self.notes(shard).filter_map(extras).collect()
    }

    fn notes(&self, shard: u32) -> impl Iterator<Item = (TicketId, &TicketNotes)> {
        let records = self.shards.get(shard as usize).into_iter();
        records
            .flat_map(ShardRecords::ticket_tags)
            .map(|(ticket, it)| (ticket, &it.notes))
    }

    /// No ticket or token in the journal is greater than this number.
    pub(super) fn highest_mark(&self) -> u64 {
        self.shards.iter().map(ShardRecords::mark).max().unwrap_or(0)
    }

    /// Returns the keys that have a holder, a waiter or a lock delay.
    pub(super) fn keys_in_use(&self) -> BTreeSet<Arc<str>> {
        self.shards
            .iter()
            .flat_map(ShardRecords::keys_in_use)
            .cloned()
            .collect()
    }

    /// Returns a copy of the records of a shard.
    pub(super) fn records(&self, shard: u32) -> Option<Records> {
        let records = self.shards.get(usize::try_from(shard).ok()?)?;
        Some(records.to_records())
    }
}

#[cfg(test)]
mod tests {
    use ticketlock_core::record::{ActivePeriod, ClaimRecord, TicketRecord};
    use ticketlock_core::sharding::ShardCount;
    use ticketlock_core::types::LockSpec;

    use super::super::entry::{EntryId, StoreIdentity};
    use super::*;

    fn put(ticket: u64) -> Change {
        let (spec, ttl) = (
            Arc::new(LockSpec::exclusive("k".repeat(100_000), "ann")),
            Duration::from_secs(30),
        );
        Change::PutTicket(Box::new(TicketRecord {
            ticket: TicketId(ticket),
            order: ticket,
            spec: Arc::clone(&spec),
            ttl,
            claims: [ClaimRecord {
                spec,
                attach_number: 0,
                ttl,
            }]
            .into(),
            hold: None,
            seen_in: ActivePeriod::default(),
        }))
    }

    /// Goal: the start of a wait and the extras outlive the entry that has recorded them, whether a change or the compaction writes the ticket again.
    #[test]
    fn ages_survive_the_deletion_of_old_entries() -> Result<(), Box<dyn std::error::Error>> {
        let mut header = EntryHeader {
            id: EntryId::default(),
            low: 0,
            store: StoreIdentity {
                store_id: [0; 16],
                shards: ShardCount::new(1).ok_or("invalid number of shards")?,
                base: 0,
            },
            address: String::new(),
            is_shutdown: false,
            active_time: Duration::ZERO,
            periods: Vec::new(),
            unix_seconds: 0,
        };
        let (mut live, mut journal) = (LiveRecords::new(&header), Vec::new());
        let mut extras = TicketExtras::default();
        extras.outcome_last_ticket = Some(7);
        for number in 0..=40 {
            (header.id.number, header.unix_seconds) = (number, 1_000 + number);
            live.start_entry(number, header.unix_seconds);
            let change = put(if number == 0 { 1 } else { 2 });
            let (mut changes, mut entry) = Default::default();
            let of_first = (number == 0).then(|| (0, extras.clone()));
            live.add(
                0,
                EncodedChanges::new(0, vec![change], Vec::from_iter(of_first)),
                &mut changes,
            );
            live.compact(&mut changes);
            header.encode(&changes, &mut entry);
            live.finish_entry(entry.len());
            journal.push(entry);
        }
        assert!(live.low() > 1, "the first entries are still needed");
        let mut loaded = LiveRecords::new(&header);
        for entry in journal.iter().skip(live.low() as usize) {
            assert!(loaded.load_entry(entry).is_ok());
        }
        assert_eq!(loaded.extras(0), [(TicketId(1), extras)]);
        let mut ages = loaded.ages(0);
        ages.sort_unstable();
        assert_eq!(
            ages,
            [(1, 40), (2, 39)].map(|(ticket, age)| (TicketId(ticket), Duration::from_secs(age)))
        );
        Ok(())
    }
}
