//! Tracks the live records of all shards and the journal entries that contain them, and compacts the journal.
//!
//! An entry is needed as long as it contains the latest version of a record. When the journal grows much larger than
//! the live records, compaction copies records from the oldest entries into each new entry, so that the old entries can
//! be deleted.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{ActivePeriod, Change, DelayRecord, NumberedRecord, Records, TicketRecord};
use ticketlock_core::types::TicketId;

use super::access_record::AccessRecord;
use super::decode::EntryPart;
use super::encode::{EncodedChanges, encode_change};
use super::entry::{DOUBT_ENDED, EntryHeader};
use super::job_list::JobList;
use super::key_record::KeyRecord;
use super::offload::offload;
use super::record_format::{StartTimes, period_to_wire};
use crate::store::settings::StoredAccess;
use crate::store::shard_records::{Applied, RecordKey, ShardRecords};
use crate::store::types::{HistoryQuery, StoredHistory};

/// Compaction starts when the journal exceeds twice the size of the live records by this many bytes.
const GARBAGE_BYTES_MAX: u64 = 1024 * 1024;
/// The minimum compaction budget per entry, in bytes.
const REWRITE_BYTES_MIN: u64 = 64 * 1024;
/// The fixed cost, in bytes of compaction budget, of examining a record version, even an outdated one.
const RECORD_SCAN_BYTES: u64 = 16;
/// The records of a smaller journal are freed within a few milliseconds.
const SLOW_TO_FREE_BYTES: u64 = 4 * 1024 * 1024;

/// Where the latest version of a record is stored: the entry number, the encoded size and the accompanying times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Location {
    entry: u64,
    bytes: u32,
    times: StartTimes,
}

/// The records written by one entry. Later entries may have superseded some of them.
#[derive(Debug, PartialEq)]
struct EntryContent {
    number: u64,
    bytes: u64,
    /// The shard and the key of each record.
    records: Vec<(u32, RecordKey)>,
}

#[derive(Debug)]
pub(super) struct LiveRecords {
    /// Shared with each [`Snapshot`]. Changing a record while a snapshot exists would copy all records.
    shards: Arc<[ShardRecords<Location>]>,
    /// The entries that are needed to load the journal, oldest first.
    entries: VecDeque<EntryContent>,
    /// The total encoded size of `entries`.
    journal_bytes: u64,
    /// The total encoded size of the latest version of every record.
    live_bytes: u64,
    /// The timestamp of the current entry.
    unix_seconds: u64,
    /// The active time of the current entry in milliseconds.
    active_time: u64,
    /// The timestamp of the first loaded entry, if the history before that entry is missing.
    history_start: Option<u64>,
    /// The latest `pause_end` in the headers of the loaded entries.
    pause_end: Option<Duration>,
    /// The number of the entry that has set `pause_end`.
    pause_entry: u64,
    /// True if a restore is the only reason for `pause_end`.
    pub(super) is_restore_pause: bool,
    /// The shard and ticket of each grant since the last committed entry. No client knows about these grants yet.
    uncommitted_grants: Vec<(u32, TicketId)>,
    pub(super) jobs: JobList,
    pub(super) access: AccessRecord,
    pub(super) keys: KeyRecord,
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
            active_time: 0,
            history_start: None,
            pause_end: None,
            pause_entry: 0,
            is_restore_pause: false,
            uncommitted_grants: Vec::new(),
            jobs: JobList::default(),
            access: AccessRecord::default(),
            keys: KeyRecord::default(),
        }
    }

    /// Frees the records. If there are many, another thread does that, so that the writer is not delayed.
    pub(super) fn discard(self, may_use_thread: bool) {
        let uses_thread = may_use_thread && self.journal_bytes >= SLOW_TO_FREE_BYTES;
        drop(offload(uses_thread, move || drop(self)));
    }

    /// Replays the next part of an entry that was read from the journal.
    pub(super) fn load(&mut self, part: EntryPart) {
        match part {
            EntryPart::Start {
                number,
                unix_seconds,
                active_time,
                state,
                has_changes,
            } => {
                // Entry 0 only contains changes if the journal was created from another store, such as a backup.
                if self.entries.is_empty() && (number > 0 || has_changes) {
                    self.history_start = Some(unix_seconds);
                }
                if state.pause_end.is_some() {
                    self.pause_end = state.pause_end;
                    self.pause_entry = number;
                    self.is_restore_pause = state.is_restore_pause;
                }
                self.start_entry(number, unix_seconds, active_time);
            }
            EntryPart::Change {
                shard,
                change,
                mut times,
                bytes,
            } => {
                if times.since == 0 {
                    times.since = self.hold_or_wait_start(shard, &change);
                }
                times.times_since = times.times_since.or_else(|| self.timers_start(shard, &change));
                self.apply(shard, change, times, bytes);
            }
            EntryPart::Jobs(jobs) => self.jobs = jobs,
            EntryPart::Access(access) => self.access = access,
            EntryPart::Keys(keys) => self.keys = keys,
            EntryPart::End { bytes } => self.finish_entry(bytes),
        }
    }

    /// Forgets the entries below `low`, as if the replay had started there. Their writer has copied all live records into
    /// later entries, and may have deleted them. If this server's headers named them, the journal could not be loaded.
    pub(super) fn forget_entries_below(&mut self, low: u64) {
        while let Some(oldest) = self.entries.front()
            && oldest.number < low
        {
            self.journal_bytes -= oldest.bytes;
            self.entries.pop_front();
        }
        if self.pause_entry < low {
            self.pause_end = None;
            self.is_restore_pause = false;
        }
        if self.jobs.entry < low {
            self.jobs = JobList::default();
        }
        if self.access.entry < low {
            self.access = AccessRecord::default();
        }
        if self.keys.entry < low {
            self.keys = KeyRecord::default();
        }
    }

    /// Describes the first difference from `cold`, which has replayed only the entries from its `low` on.
    pub(super) fn compare_with(&self, cold: &Self) -> Result<(), String> {
        let summary = |live: &Self| {
            let sizes = (live.journal_bytes, live.live_bytes);
            let times = (live.unix_seconds, live.active_time);
            let pause = (live.pause_end, live.is_restore_pause);
            format!(
                "low {}, sizes {sizes:?}, times {times:?}, pause {pause:?}, {:?}, {:?}, {:?}",
                live.low(),
                live.jobs,
                live.access,
                live.keys
            )
        };
        for (shard, (own, cold)) in self.shards.iter().zip(cold.shards.iter()).enumerate() {
            own.compare_with(cold)
                .map_err(|difference| format!("shard {shard}: {difference}"))?;
        }
        if summary(self) != summary(cold) {
            return Err(format!("{} instead of {}", summary(self), summary(cold)));
        }
        if self.entries != cold.entries {
            return Err("the compaction order differs".to_owned());
        }
        Ok(())
    }

    /// Starts a new entry, to which subsequent changes belong.
    pub(super) fn start_entry(&mut self, number: u64, unix_seconds: u64, active_time: Duration) {
        self.unix_seconds = unix_seconds;
        self.active_time = period_to_wire(ActivePeriod(active_time));

        // Under load, an entry has about as many records as the one before it.
        let expected_records = self.entries.back().map_or(0, |earlier| earlier.records.len());
        self.entries.push_back(EntryContent {
            number,
            bytes: 0,
            records: Vec::with_capacity(expected_records),
        });
    }

    /// Applies a commit's changes to the live records, and appends their encoding to `entry`.
    pub(super) fn add(&mut self, shard: u32, commit: EncodedChanges, entry: &mut Vec<u8>) {
        let mut encoded = commit.bytes.as_slice();
        for change in commit.changes {
            let own = take_message(&mut encoded);
            self.note_grant(shard, &change);
            let times = StartTimes {
                since: self.hold_or_wait_start(shard, &change),
                times_since: self.timers_start(shard, &change),
            };

            // A start time from before this entry must be written explicitly, because the entry with the record's
            // previous version will eventually be deleted.
            let is_start_implied = (times.since == 0 || u64::from(times.since) == self.unix_seconds)
                && times.times_since.is_none_or(|start| start == self.active_time);
            let bytes = if is_start_implied {
                entry.extend_from_slice(own);
                own.len()
            } else {
                encode_change(shard, &change, times, entry)
            };
            self.apply(shard, change, times, bytes);
        }
    }

    /// If `change` is a new grant, adds it to `uncommitted_grants`.
    ///
    /// Order: call this before the change is applied.
    fn note_grant(&mut self, shard: u32, change: &Change) {
        if let Change::PutTicket(record) = change
            && record.hold.is_some()
            && let Some(records) = self.shards.get(shard as usize)
            && records.tag_of_same_phase(record).is_none()
        {
            self.uncommitted_grants.push((shard, record.ticket));
        }
    }

    /// Returns the number of grants since the last committed entry.
    pub(super) fn uncommitted_grants(&self) -> usize {
        self.uncommitted_grants.len()
    }

    /// Call this once the store has committed all entries so far.
    pub(super) fn note_grants_committed(&mut self) {
        self.uncommitted_grants.clear();
    }

    /// Returns the active time at which a record's timers, such as a wait timeout or a lock delay, started, or `None`
    /// if it has none. A recovery deducts the active time that has elapsed since then (T4). It never deducts too much,
    /// because an entry is written after the decisions that it records.
    fn timers_start(&self, shard: u32, change: &Change) -> Option<u64> {
        match change {
            Change::PutTicket(record) if record.has_running_time() => {
                let earlier = self.shards.get(shard as usize)?.tag_of_same_timers(record);
                let earlier_start = earlier.and_then(|location| location.times.times_since);
                Some(earlier_start.unwrap_or(self.active_time))
            }
            Change::PutDelay(_) => Some(self.active_time),
            _ => None,
        }
    }

    /// Returns the Unix time at which the hold or wait in `change` began, which is the current entry's timestamp if it
    /// is new. Returns zero unless the change is a `PutTicket`.
    fn hold_or_wait_start(&self, shard: u32, change: &Change) -> u32 {
        let Change::PutTicket(record) = change else { return 0 };
        let records = self.shards.get(shard as usize);
        match records.and_then(|records| records.tag_of_same_phase(record)) {
            Some(earlier) => earlier.times.since,
            None => u32::try_from(self.unix_seconds).unwrap_or(0),
        }
    }

    /// Applies a change to a shard's records, and tracks that it occupies `bytes` in the current entry.
    #[inline]
    fn apply(&mut self, shard: u32, change: Change, times: StartTimes, bytes: usize) {
        let Some(content) = self.entries.back_mut() else { return };
        let Some(records) = Arc::make_mut(&mut self.shards).get_mut(shard as usize) else {
            return;
        };

        let entry = content.number;
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let location = Location { entry, bytes, times };
        let Applied { written, earlier } = records.apply(change, location, || self.unix_seconds);

        if let Some(earlier) = earlier {
            self.live_bytes -= u64::from(earlier.bytes);
        }
        if let Some(key) = written {
            self.live_bytes += u64::from(bytes);
            content.records.push((shard, key));
        }
    }

    /// Copies live records from the oldest entries into the current entry if the journal is too large. Does nothing
    /// while a [`Snapshot`] exists.
    ///
    /// Bound: the work is proportional to the size of the entry so far, so that no entry takes much longer than others.
    pub(super) fn compact(&mut self, entry: &mut Vec<u8>) {
        let has_snapshot = Arc::strong_count(&self.shards) > 1;
        if has_snapshot {
            return;
        }

        let work_max = REWRITE_BYTES_MIN.max(2 * entry.len() as u64);
        let mut work = 0;
        while work < work_max && self.entries.len() > 1 && self.needs_compaction() {
            let Some(oldest) = self.entries.front_mut() else { return };
            let Some((shard, key)) = oldest.records.pop() else {
                self.journal_bytes -= oldest.bytes;
                self.entries.pop_front();
                continue;
            };

            let number = oldest.number;
            work += RECORD_SCAN_BYTES;
            // Copy the record only if no later entry has replaced or deleted it.
            if let Some(records) = self.shards.get(shard as usize)
                && let Some((location, change)) = records.get(&key)
                && location.entry == number
            {
                work += u64::from(location.bytes);
                let bytes = encode_change(shard, &change, location.times, entry);
                self.apply(shard, change, location.times, bytes);
            }
        }

        if !self.jobs.times.is_empty()
            && self.jobs.entry < self.low()
            && let Some(current) = self.entries.back()
        {
            self.jobs.write(current.number, entry);
        }
        if self.access.entry < self.low()
            && self.access.value.version > 0
            && let Some(current) = self.entries.back()
        {
            self.access.write(current.number, entry);
        }
        if self.keys.entry < self.low()
            && !self.keys.content.is_empty()
            && let Some(current) = self.entries.back()
        {
            self.keys.write(current.number, entry);
        }
    }

    fn needs_compaction(&self) -> bool {
        let settings_bytes = self.jobs.bytes + self.access.bytes + self.keys.bytes;
        self.journal_bytes > 2 * (self.live_bytes + settings_bytes) + GARBAGE_BYTES_MAX
    }

    /// Discards the current entry, which must be empty.
    pub(super) fn cancel_entry(&mut self) {
        self.entries.pop_back();
    }

    /// Completes the current entry, whose total size is now known.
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

    /// Raises each shard's ticket and token counter to `next_mark(current)`.
    pub(super) fn raise_marks(&mut self, mut next_mark: impl FnMut(u64) -> u64) {
        for shard in Arc::make_mut(&mut self.shards) {
            shard.raise_mark(&mut next_mark);
        }
    }

    /// Returns the current records without copying them.
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot {
            shards: Arc::clone(&self.shards),
            access: self.access.value.clone(),
        }
    }

    /// Returns the most recently ended holds and waits that match `query`.
    pub(super) fn history(&self, query: &HistoryQuery) -> StoredHistory {
        let selected = (0..)
            .zip(self.shards.iter())
            .filter(|(shard, _)| query.includes_shard(*shard));
        let mut history = query.merge(selected.map(|(_, records)| records.history(query)));
        history.gap = history.gap.max(self.history_start);
        history
    }

    /// Returns the numbered records of all shards. Freezes are replicated to every shard, so only the first shard's
    /// copies are returned.
    pub(super) fn numbered(&self) -> impl Iterator<Item = &NumberedRecord> {
        self.shards.iter().enumerate().flat_map(|(shard, records)| {
            let is_copy = move |record: &NumberedRecord| shard > 0 && matches!(record, NumberedRecord::Freeze(..));
            records.numbered().filter(move |record| !is_copy(record))
        })
    }

    /// Returns an upper bound on all ticket numbers and fencing tokens in the journal.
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

    /// Returns all tickets except those whose grant has not been committed yet.
    pub(super) fn committed_tickets(&self) -> Vec<&TicketRecord> {
        let uncommitted = BTreeSet::from_iter(self.uncommitted_grants.iter().copied());
        let mut tickets = Vec::new();
        for (shard, records) in (0..).zip(self.shards.iter()) {
            tickets.extend(
                records
                    .tickets()
                    .filter(|record| !uncommitted.contains(&(shard, record.ticket))),
            );
        }
        tickets
    }

    /// Returns each lock delay, with its duration [without `min_hold`](ShardRecords::without_min_hold).
    pub(super) fn delays(&self) -> impl Iterator<Item = (&DelayRecord, Duration)> {
        self.shards.iter().flat_map(|records| {
            let delays = records.delays();
            delays.map(|delay| (delay, records.without_min_hold(delay)))
        })
    }

    /// Returns how much of the grant pause remains as of entry `at`, or `None` if there was no pause or it is over
    /// with no ticket in doubt.
    pub(super) fn pause_left(&self, at: &EntryHeader) -> Option<Duration> {
        let end = self.pause_end.filter(|end| *end != DOUBT_ENDED)?;
        Some(end.saturating_sub(at.active_time))
    }

    pub(super) fn record_count(&self, shard: u32) -> usize {
        self.shards.get(shard as usize).map_or(0, ShardRecords::record_count)
    }

    /// Returns a copy of the records of a shard, with their elapsed times as of the current entry.
    pub(super) fn records(&self, shard: u32) -> Option<Records> {
        let age = |location: &Location| match location.times.since {
            0 => Duration::ZERO,
            since => Duration::from_secs(self.unix_seconds.saturating_sub(since.into())),
        };
        // Both active times were rounded down to milliseconds, so subtract 1 ms to avoid overestimating the difference.
        let spent = |location: &Location| {
            let start = location.times.times_since.unwrap_or(self.active_time);
            Duration::from_millis(self.active_time.saturating_sub(start).saturating_sub(1))
        };
        Some(self.shards.get(usize::try_from(shard).ok()?)?.to_records(age, spent))
    }
}

/// An immutable view of the live records, which another thread can encode for a backup.
pub(super) struct Snapshot {
    shards: Arc<[ShardRecords<Location>]>,
    access: StoredAccess,
}

impl Snapshot {
    /// Encodes all records as the changes of a single entry.
    pub(super) fn encode(self) -> Vec<u8> {
        let mut changes = AccessRecord::encode(&self.access);
        for (shard, records) in (0..).zip(self.shards.iter()) {
            for (location, change) in records.keys().filter_map(|key| records.get(&key)) {
                encode_change(shard, &change, location.times, &mut changes);
            }
        }
        changes
    }
}

/// Splits the first length-delimited message off `encoded`, and returns it including its length prefix.
fn take_message<'a>(encoded: &mut &'a [u8]) -> &'a [u8] {
    let length = prost::decode_length_delimiter(*encoded).unwrap_or_default();
    let (own, rest) = encoded.split_at(prost::length_delimiter_len(length) + length);
    *encoded = rest;
    own
}

#[cfg(test)]
mod tests;
