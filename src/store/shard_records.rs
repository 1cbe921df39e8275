//! An in-memory copy of one shard's current records.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::FixedState;
use ticketlock_core::record::{
    Change, DelayRecord, EndRecord, LoadedDelay, LoadedTicket, NumberedRecord, OutcomeRecord, Records, TicketRecord,
};
use ticketlock_core::types::{TicketEnd, TicketId, Token};

use super::types::{HistoryQuery, PastTicket, StoredHistory};

/// Bound: how many ended tickets a shard keeps as history. A higher limit would slow down all locks, because the
/// tickets would be evicted from the CPU caches before they are freed.
const PAST_TICKETS_MAX: usize = 128;

/// A record with its store-specific metadata, such as its position in the journal.
#[derive(Clone, Debug)]
struct Tagged<Record, Tag> {
    record: Record,
    tag: Tag,
}

/// The records of a shard. All maps iterate in a deterministic order, so that tests are reproducible.
#[derive(Clone, Debug)]
pub(super) struct ShardRecords<Tag> {
    mark: Tagged<u64, Tag>,
    base: u64,
    tickets: HashMap<TicketId, Tagged<Box<TicketRecord>, Tag>, FixedState>,
    ends: BTreeMap<u64, Tagged<EndRecord, Tag>>,
    outcomes: BTreeMap<Arc<str>, Tagged<OutcomeRecord, Tag>>,
    delays: BTreeMap<Token, Tagged<DelayRecord, Tag>>,
    /// The `lock_delay` that applied when each delay's hold ended, or zero if the hold was released normally. Present
    /// only if the ticket's deletion was applied to these records.
    applied_lock_delays: BTreeMap<Token, Duration>,
    numbered: BTreeMap<u64, Tagged<NumberedRecord, Tag>>,
    /// The most recently ended tickets, oldest first.
    past: VecDeque<PastTicket>,
    /// When the latest ticket that is missing from `past` ended, as Unix time in seconds.
    history_gap: Option<u64>,
}

/// Identifies a record within a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordKey {
    Mark,
    Ticket(TicketId),
    End(u64),
    Outcome(Arc<str>),
    Delay(Token),
    Numbered(u64),
}

pub(super) struct Applied<Tag> {
    /// The key of the record that was written, or `None` if the change deletes one.
    pub(super) written: Option<RecordKey>,
    /// The tag of the record that was replaced or deleted, if there was one.
    pub(super) earlier: Option<Tag>,
}

impl<Tag> Applied<Tag> {
    fn put<Record>(key: RecordKey, earlier: Option<Tagged<Record, Tag>>) -> Self {
        Self {
            written: Some(key),
            earlier: earlier.map(|earlier| earlier.tag),
        }
    }

    fn deleted<Record>(earlier: Option<Tagged<Record, Tag>>) -> Self {
        Self {
            written: None,
            earlier: earlier.map(|earlier| earlier.tag),
        }
    }
}

impl<Tag: Default> ShardRecords<Tag> {
    /// Creates a shard whose counter starts at `base`.
    pub(super) fn new(base: u64) -> Self {
        Self {
            mark: Tagged {
                record: base,
                tag: Tag::default(),
            },
            base,
            tickets: HashMap::default(),
            ends: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            delays: BTreeMap::new(),
            applied_lock_delays: BTreeMap::new(),
            numbered: BTreeMap::new(),
            past: VecDeque::new(),
            history_gap: None,
        }
    }

    pub(super) fn holders(&self) -> usize {
        self.tickets
            .values()
            .filter(|stored| stored.record.hold.is_some())
            .count()
    }

    pub(super) fn record_count(&self) -> usize {
        self.tickets.len() + self.ends.len() + self.outcomes.len() + self.delays.len() + self.numbered.len()
    }

    pub(super) fn mark(&self) -> u64 {
        self.mark.record
    }

    /// Returns the key of each ticket and lock delay.
    pub(super) fn keys_in_use(&self) -> impl Iterator<Item = &Arc<str>> {
        let of_tickets = self.tickets.values().map(|stored| &stored.record.spec.key);
        of_tickets.chain(self.delays.values().map(|stored| &stored.record.key))
    }

    /// Returns the stored ticket's tag if `newer` continues the same hold or the same wait.
    pub(super) fn tag_of_same_phase(&self, newer: &TicketRecord) -> Option<&Tag> {
        let token = |record: &TicketRecord| record.hold.as_ref().map(|hold| hold.token);
        let earlier = self.tickets.get(&newer.ticket)?;
        (token(&earlier.record) == token(newer)).then_some(&earlier.tag)
    }

    /// Returns the stored ticket's tag if `newer` continues its timers, such as the wait timeout or `max_hold`, instead
    /// of restarting them.
    pub(super) fn tag_of_same_timers(&self, newer: &TicketRecord) -> Option<&Tag> {
        let earlier = self.tickets.get(&newer.ticket)?;
        newer.continues_times_of(&earlier.record).then_some(&earlier.tag)
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = &TicketRecord> {
        self.tickets.values().map(|stored| &*stored.record)
    }

    pub(super) fn delays(&self) -> impl Iterator<Item = &DelayRecord> {
        self.delays.values().map(|stored| &stored.record)
    }

    /// Returns the part of a delay during which the holder that lost the lock may still be in its critical section. The
    /// remainder is due only to `min_hold` (T5). If it is unknown how the hold ended, as after a restore, returns the
    /// whole delay.
    pub(super) fn without_min_hold(&self, delay: &DelayRecord) -> Duration {
        let applied = self.applied_lock_delays.get(&delay.token);
        applied.map_or(delay.duration, |applied| delay.duration.min(*applied))
    }

    /// Records how much `lock_delay` applies to a hold that has just ended.
    ///
    /// Order: this relies on the state machine writing a hold's delay before it deletes the ticket.
    fn note_lock_delay(&mut self, ended: &TicketRecord, end: &TicketEnd) {
        if let Some(hold) = &ended.hold
            && self.delays.contains_key(&hold.token)
        {
            let is_lost = end.reason.is_some();
            let applied = if is_lost { ended.spec.lock_delay } else { Duration::ZERO };
            self.applied_lock_delays.insert(hold.token, applied);
        }
    }

    pub(super) fn numbered(&self) -> impl Iterator<Item = &NumberedRecord> {
        self.numbered.values().map(|stored| &stored.record)
    }

    /// Copies a run's details to its ticket in the history, which can outlive the run's record.
    ///
    /// Order: this relies on [`put_numbered_last`], so that the ticket has already moved to `past`.
    fn note_run(&mut self, record: &NumberedRecord) {
        if let NumberedRecord::Run(run) = record
            && (run.is_stopped || run.is_revoked)
            && let Some(ended) = self.past.iter_mut().rfind(|ended| ended.token == Some(run.token))
        {
            ended.is_stopped = run.is_stopped;
            ended.revoked = run.unpack().revoked;
        }
    }

    /// Applies a change that was committed at the time that `unix_seconds` returns.
    pub(super) fn apply(&mut self, change: Change, tag: Tag, unix_seconds: impl Fn() -> u64) -> Applied<Tag> {
        match change {
            Change::Mark(mark) => {
                let record = self.mark.record.max(mark);
                let earlier = std::mem::replace(&mut self.mark, Tagged { record, tag });
                Applied::put(RecordKey::Mark, Some(earlier))
            }
            Change::PutTicket(record) => {
                let key = record.ticket;
                let earlier = self.tickets.insert(key, Tagged { record, tag });
                Applied::put(RecordKey::Ticket(key), earlier)
            }
            Change::PutEnd(record) => {
                let key = record.number;
                let earlier = self.ends.insert(key, Tagged { record, tag });
                Applied::put(RecordKey::End(key), earlier)
            }
            Change::PutOutcome(record) => {
                let key = Arc::clone(&record.key);
                let earlier = self.outcomes.insert(Arc::clone(&key), Tagged { record, tag });
                Applied::put(RecordKey::Outcome(key), earlier)
            }
            Change::PutDelay(record) => {
                let key = record.token;
                let earlier = self.delays.insert(key, Tagged { record, tag });
                Applied::put(RecordKey::Delay(key), earlier)
            }
            Change::DeleteTicket { ticket, end, cause } => {
                let Some(Tagged { record, tag }) = self.tickets.remove(&ticket) else {
                    // The entry that wrote this ticket has been trimmed from the journal, so the ticket cannot be added
                    // to the history.
                    self.history_gap = Some(unix_seconds());
                    return Applied {
                        written: None,
                        earlier: None,
                    };
                };
                shrink_if_sparse(&mut self.tickets);
                self.note_lock_delay(&record, &end);

                if self.past.len() >= PAST_TICKETS_MAX {
                    let forgotten = self.past.pop_front().map(|ended| ended.unix_seconds);
                    self.history_gap = self.history_gap.max(forgotten);
                }
                self.past.push_back(PastTicket {
                    unix_seconds: unix_seconds(),
                    ticket,
                    token: record.hold.map(|hold| hold.token),
                    spec: record.spec,
                    end,

                    cause,
                    is_stopped: false,
                    revoked: None,
                });

                Applied {
                    written: None,
                    earlier: Some(tag),
                }
            }
            Change::PutNumbered(record) => {
                self.note_run(&record);
                let key = record.number();
                let earlier = self.numbered.insert(key, Tagged { record, tag });
                Applied::put(RecordKey::Numbered(key), earlier)
            }
            Change::DeleteNumbered(number) => Applied::deleted(self.numbered.remove(&number)),
            Change::DeleteEnd(number) => Applied::deleted(self.ends.remove(&number)),
            Change::DeleteOutcome(key) => Applied::deleted(self.outcomes.remove(&key)),
            Change::DeleteDelay(token) => {
                self.applied_lock_delays.remove(&token);
                Applied::deleted(self.delays.remove(&token))
            }
        }
    }

    /// Returns the most recently ended tickets that match the query, newest first.
    pub(super) fn history(&self, query: &HistoryQuery) -> StoredHistory {
        let latest_first = self.past.iter().rev();
        let matching = latest_first.filter(|ended| query.matches(&ended.spec.key));
        StoredHistory {
            tickets: matching.take(query.limit).cloned().collect(),
            gap: self.history_gap,
        }
    }

    /// Returns a record's tag, and a change that would rewrite the record.
    pub(super) fn get(&self, key: &RecordKey) -> Option<(&Tag, Change)> {
        Some(match key {
            RecordKey::Numbered(key) => {
                let stored = self.numbered.get(key)?;
                (&stored.tag, Change::PutNumbered(stored.record.clone()))
            }
            RecordKey::Mark => (&self.mark.tag, Change::Mark(self.mark.record)),
            RecordKey::Ticket(key) => {
                let stored = self.tickets.get(key)?;
                (&stored.tag, Change::PutTicket(stored.record.clone()))
            }
            RecordKey::End(key) => {
                let stored = self.ends.get(key)?;
                (&stored.tag, Change::PutEnd(stored.record.clone()))
            }
            RecordKey::Outcome(key) => {
                let stored = self.outcomes.get(key)?;
                (&stored.tag, Change::PutOutcome(stored.record.clone()))
            }
            RecordKey::Delay(key) => {
                let stored = self.delays.get(key)?;
                (&stored.tag, Change::PutDelay(stored.record.clone()))
            }
        })
    }

    /// Replaces the mark in memory only. The shard persists a new mark before it issues a higher number.
    pub(super) fn raise_mark(&mut self, next_mark: impl FnOnce(u64) -> u64) {
        self.mark.record = next_mark(self.mark.record);
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = RecordKey> {
        std::iter::once(RecordKey::Mark)
            .chain(self.tickets.keys().copied().map(RecordKey::Ticket))
            .chain(self.ends.keys().copied().map(RecordKey::End))
            .chain(self.outcomes.keys().cloned().map(RecordKey::Outcome))
            .chain(self.delays.keys().copied().map(RecordKey::Delay))
            .chain(self.numbered.keys().copied().map(RecordKey::Numbered))
    }

    /// Returns a copy of all records, for the recovery of the shard. `age` and `spent` derive the fields of
    /// [`LoadedTicket`] from a record's tag.
    pub(super) fn to_records(&self, age: impl Fn(&Tag) -> Duration, spent: impl Fn(&Tag) -> Duration) -> Records {
        let tickets = self.tickets.values().map(|Tagged { record, tag }| LoadedTicket {
            record: TicketRecord::clone(record),
            age: age(tag),
            spent: spent(tag),
        });
        let mut tickets = Vec::from_iter(tickets);
        tickets.sort_unstable_by_key(|loaded| loaded.record.ticket);
        let delays = self.delays.values().map(|Tagged { record, tag }| LoadedDelay {
            record: record.clone(),
            spent: spent(tag),
        });

        Records {
            mark: self.mark.record,
            base: self.base,
            tickets,
            ends: self.ends.values().map(|stored| stored.record.clone()).collect(),
            outcomes: self.outcomes.values().map(|stored| stored.record.clone()).collect(),
            delays: delays.collect(),
            numbered: self.numbered().cloned().collect(),
            periods: Vec::new(),
        }
    }
}

impl<Tag: Default + Debug> ShardRecords<Tag> {
    /// Describes the first difference from `cold`, which has applied only the latest of the same changes. The records and
    /// their tags must be equal, whereas this history may reach further back.
    pub(super) fn compare_with(&self, cold: &Self) -> Result<(), String> {
        for key in self.keys().chain(cold.keys()) {
            let own = format!("{:?}", self.get(&key));
            let expected = format!("{:?}", cold.get(&key));
            if own != expected {
                return Err(format!("{key:?} is {own:.500} instead of {expected:.500}"));
            }
        }

        // A full history may have evicted any ticket up to its gap.
        let is_full = self.past.len() >= PAST_TICKETS_MAX;
        let is_evicted = |ended: &PastTicket| is_full && Some(ended.unix_seconds) <= self.history_gap;
        let mut own = self.past.iter();
        for ended in cold.past.iter().filter(|ended| !is_evicted(ended)) {
            if !own.any(|found| found == ended) {
                return Err(format!("the history lacks {:?}", ended.ticket));
            }
        }
        Ok(())
    }
}

/// Shrinks a mostly empty map, to free the memory left over from a burst.
pub(crate) fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V, FixedState>) {
    if map.capacity() > 512 + 8 * map.len() {
        map.shrink_to_fit();
    }
}

/// Moves a commit's changes of numbered records behind its other changes, which is the order in which they are stored.
/// A run thereby follows the deletion of its ticket.
#[inline]
pub(super) fn put_numbered_last(changes: &mut [Change]) {
    let is_numbered = |change: &Change| matches!(change, Change::PutNumbered(_) | Change::DeleteNumbered(_));
    if changes.iter().any(is_numbered) {
        changes.sort_by_key(is_numbered);
    }
}
