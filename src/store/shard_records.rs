//! An in-memory copy of one shard's current records.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use foldhash::fast::FixedState;
use ticketlock_core::cause::Cause;
use ticketlock_core::record::{
    Change, DelayRecord, EndRecord, Extra, HolderState, OutcomeRecord, Records, TicketEnd, TicketExtras, TicketRecord,
};
use ticketlock_core::types::{TicketId, Token};

use super::stored_extra::StoredExtra;
use super::types::{HistoryQuery, PastTicket, StoredHistory};

/// Bound: how many ended tickets a shard keeps as history. A higher limit would slow down all locks, because the
/// tickets would be evicted from the CPU caches before they are freed.
const PAST_TICKETS_MAX: usize = 128;

/// Store-specific metadata that is attached to each record.
pub(super) trait RecordTag: Clone + Default {
    /// Returns the ticket extras that were committed with the record.
    fn extras(&self) -> Option<&TicketExtras>;

    fn cause(&self) -> Option<Arc<Cause>> {
        self.extras()?.cause.clone()
    }
}

impl RecordTag for Option<Arc<TicketExtras>> {
    fn extras(&self) -> Option<&TicketExtras> {
        self.as_deref()
    }
}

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
    /// The extras that are stored as separate records, keyed by record number.
    extras: BTreeMap<u64, Tagged<StoredExtra, Tag>>,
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
    Extra(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordChange {
    Plain(Change),
    /// Never `Extra::Ticket`, because a ticket's extras are stored in its tag.
    Extra(Extra),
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

impl<Tag: RecordTag> ShardRecords<Tag> {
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
            extras: BTreeMap::new(),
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

    pub(super) fn delay_tags(&self) -> impl Iterator<Item = (&DelayRecord, &Tag)> {
        self.delays.values().map(|stored| (&stored.record, &stored.tag))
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

    pub(super) fn extras(&self) -> impl Iterator<Item = Extra> {
        self.extras.values().map(|stored| stored.record.to_extra())
    }

    /// Returns the record number and cause of each `EndRecord` that has a cause.
    pub(super) fn causes_of_ends(&self) -> Vec<(u64, Arc<Cause>)> {
        let ends = self.ends.iter();
        ends.filter_map(|(number, stored)| Some((*number, stored.tag.cause()?)))
            .collect()
    }

    /// Writes or deletes an extra that is stored as a separate record, such as a run, a freeze or a pool.
    pub(super) fn apply_extra(&mut self, record: Extra, tag: Tag) -> Applied<Tag> {
        // Order: a commit applies its extras after its changes, so a run's ticket has already moved to `past`. Copy the
        // run's details there, because the history item can outlive the run record.
        if let Extra::PutRun(run) = &record
            && (run.is_stopped || run.revoked.is_some())
            && let Some(ended) = self.past.iter_mut().rfind(|ended| ended.ticket == run.ticket)
        {
            ended.is_stopped = run.is_stopped;
            ended.revoked.clone_from(&run.revoked);
        }

        let inserted_number = record.inserted_number();
        let earlier = match (inserted_number, record) {
            (Some(number), extra) => {
                let record = StoredExtra::new(extra);
                self.extras.insert(number, Tagged { record, tag })
            }
            (None, Extra::Delete(number)) => self.extras.remove(&number),
            (None, extra) => unreachable!("internal error: cannot store {extra:?} as a separate record"),
        };

        match inserted_number {
            Some(number) => Applied::put(RecordKey::Extra(number), earlier),
            None => Applied::deleted(earlier),
        }
    }

    pub(super) fn ticket_tags(&self) -> impl Iterator<Item = (TicketId, &Tag)> {
        self.tickets.iter().map(|(ticket, stored)| (*ticket, &stored.tag))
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
            Change::DeleteTicket(ticket, end) => {
                let cause = tag.cause();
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
    pub(super) fn get(&self, key: &RecordKey) -> Option<(&Tag, RecordChange)> {
        let (tag, change) = match key {
            RecordKey::Extra(key) => {
                let stored = self.extras.get(key)?;
                return Some((&stored.tag, RecordChange::Extra(stored.record.to_extra())));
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
        };
        Some((tag, RecordChange::Plain(change)))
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
            .chain(self.extras.keys().copied().map(RecordKey::Extra))
    }

    /// Returns a copy of all records, for the recovery of the shard.
    pub(super) fn to_records(&self) -> Records {
        let mut tickets: Vec<_> = self.tickets.values().map(|stored| (*stored.record).clone()).collect();
        tickets.sort_unstable_by_key(|record| record.ticket);
        Records {
            mark: self.mark.record,
            base: self.base,
            tickets,
            ends: self.ends.values().map(|stored| stored.record.clone()).collect(),
            outcomes: self.outcomes.values().map(|stored| stored.record.clone()).collect(),
            delays: self.delays.values().map(|stored| stored.record.clone()).collect(),
            periods: Vec::new(),
        }
    }
}

/// Shrinks a mostly empty map, to free the memory left over from a burst.
pub(crate) fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V, FixedState>) {
    if map.capacity() > 512 + 8 * map.len() {
        map.shrink_to_fit();
    }
}

/// Returns the ticket extras for the change at `index`, and advances `extras` past that change.
#[inline]
pub(super) fn take_ticket_extras(extras: &mut &[(usize, Extra)], index: usize) -> Option<Arc<TicketExtras>> {
    let mut of_ticket = None;
    while let Some(((change_index, extra), later)) = extras.split_first()
        && *change_index <= index
    {
        if let Extra::Ticket(own) = extra {
            of_ticket = Some(own);
        }
        *extras = later;
    }
    of_ticket.map(share)
}

/// Returns the extras of a commit that are stored as separate records rather than with a ticket.
#[inline]
pub(super) fn extra_records(extras: &[(usize, Extra)]) -> impl Iterator<Item = &Extra> {
    let all = extras.iter().map(|(_, extra)| extra);
    all.filter(|extra| !matches!(extra, Extra::Ticket(_)))
}

/// Copies `extras` into an `Arc` for a store to keep. To save memory, all plain locks from the client libraries share
/// one allocation.
pub(super) fn share(extras: &TicketExtras) -> Arc<TicketExtras> {
    static OF_PLAIN_LOCK: LazyLock<Arc<TicketExtras>> = LazyLock::new(|| {
        let mut extras = TicketExtras::default();
        extras.holder_states.push(HolderState::AtWork);
        Arc::new(extras)
    });

    let usual: &Arc<TicketExtras> = &OF_PLAIN_LOCK;
    if *extras == **usual {
        Arc::clone(usual)
    } else {
        Arc::new(extras.clone())
    }
}
