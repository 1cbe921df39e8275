//! The holds and waits that have ended: the few latest ones of the store, together with the recorded runs and skips of
//! jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use ticketlock_core::Shard as Rules;
use ticketlock_core::job::{Run, Skip};
use ticketlock_core::record::{EndReason, TicketEnd};
use ticketlock_core::types::{LostReason, Outcome, OutcomeStatus, RefusedReason, TicketId};

use super::shard::Priority;
use super::{EndDetails, Service};
use crate::status::ApiError;
use crate::store::{ExplainedTicket, HistoryQuery, PastTicket};

pub(crate) struct HistoryFilter {
    /// Only this key, or `None` for all keys that begin with `prefix`.
    pub key: Option<Arc<str>>,
    pub prefix: Arc<str>,
    pub limit: usize,
    pub only_failures: bool,
    pub only_runs: bool,
}

/// A hold or a wait that has ended.
pub(crate) struct HistoryEvent {
    pub past: PastTicket,
    pub details: EndDetails,
    /// Only jobs have a record.
    pub recorded: Option<Recorded>,
}

/// What the rules have recorded of a job.
#[derive(Clone)]
pub(crate) enum Recorded {
    Run(Arc<Run>),
    Skip(Arc<Skip>),
}

#[derive(Default)]
pub(crate) struct History {
    /// The latest first.
    pub events: Vec<HistoryEvent>,
    /// True if the limit has cut off older events.
    pub has_more: bool,
    /// True if runs that match may have been dropped for lack of room.
    pub may_lack_runs: bool,
}

impl Service {
    /// Returns the latest holds and waits of a key that have ended, or of all keys that begin with `prefix`.
    pub(crate) async fn recent_ends(
        &self,
        key: Option<Arc<str>>,
        prefix: Arc<str>,
        limit: usize,
    ) -> Result<Vec<ExplainedTicket>, ApiError> {
        self.require_active()?;
        let context = &self.shards.context;
        let shard = key.as_deref().map(|key| self.shards.count().shard_of(key));
        let query = HistoryQuery {
            shard,
            key,
            prefix,
            limit,
        };
        let found = context.store.explained_history(query).await;
        let found = found.map_err(|error| ApiError::from(&error))?;
        self.pace_reads(found.len()).await;
        Ok(found)
    }

    /// As [`recent_ends`](Self::recent_ends), together with the runs and skips.
    pub(crate) async fn full_history(&self, filter: &HistoryFilter) -> Result<History, ApiError> {
        let mut recent = Vec::new();
        if !filter.only_runs {
            // The store cannot select failures. Otherwise, one more than the limit shows if there are older events.
            let limit = if filter.only_failures {
                usize::MAX
            } else {
                filter.limit + 1
            };
            recent = self
                .recent_ends(filter.key.clone(), Arc::clone(&filter.prefix), limit)
                .await?;
        }

        let recent_tickets = BTreeSet::from_iter(recent.iter().map(|ended| ended.past.ticket));
        let find = |rules: &Rules| self.find_records(rules, filter, &recent_tickets);
        let found = match &filter.key {
            Some(key) => vec![self.read(key, Priority::High, |rules, _| find(rules)).await?],
            None => self.read_shards(|_, rules, _| find(rules)).await?,
        };
        let may_lack_runs = found.iter().any(|of_shard| of_shard.may_lack_runs);
        let work = found.iter().map(|of_shard| of_shard.searched / 16).sum();
        self.pace_reads(work).await;

        let records = found.into_iter().flat_map(|of_shard| of_shard.records);
        let mut events = self.merge(recent, records);
        events.retain(|event| event.is_failure() || !filter.only_failures);
        let has_more = events.len() > filter.limit;
        events.truncate(filter.limit);
        Ok(History {
            events,
            has_more,
            may_lack_runs,
        })
    }

    /// Combines the recent ends of the store, which come latest first, with the records of jobs. A job that is in both
    /// appears once.
    fn merge(&self, recent: Vec<ExplainedTicket>, records: impl Iterator<Item = Recorded>) -> Vec<HistoryEvent> {
        let mut events = Vec::new();
        let mut by_ticket = BTreeMap::new();
        for recorded in records {
            // The store does not know a request that was skipped at once, because it had no ticket.
            if recorded.ticket() == TicketId::default() {
                events.push((recorded.position(), HistoryEvent::from(recorded)));
            } else {
                by_ticket.insert((recorded.ticket(), Arc::clone(recorded.key())), recorded);
            }
        }

        // Order: the store has the ends of a shard in their true order, so none gets a position before that of an
        // earlier one.
        let mut latest_positions: HashMap<u32, Position> = HashMap::new();
        for ended in recent.into_iter().rev() {
            let mut event = HistoryEvent::from(ended);
            let key = &event.past.spec.key;
            let latest = latest_positions.entry(self.shards().shard_of(key)).or_default();
            let mut position = Position {
                unix_seconds: event.past.unix_seconds,
                number: event.past.ticket.0,
            };
            if let Some(recorded) = by_ticket.remove(&(event.past.ticket, Arc::clone(key))) {
                // The store has the time of the commit, which can be a second later than the one that refusals name.
                position = recorded.position();
                event = HistoryEvent::from(recorded);
            }
            *latest = position.max(*latest);
            events.push((*latest, event));
        }

        for recorded in by_ticket.into_values() {
            events.push((recorded.position(), HistoryEvent::from(recorded)));
        }
        events.sort_by_key(|(position, _)| *position);
        events.into_iter().rev().map(|(_, event)| event).collect()
    }

    /// Returns the runs and skips of one shard that match the filter, in any order: the latest ones, and those of the
    /// `recent` tickets. It returns one more than the limit if there are so many.
    fn find_records(&self, rules: &Rules, filter: &HistoryFilter, recent: &BTreeSet<TicketId>) -> FoundRecords {
        let (of_keys, mut skips) = match &filter.key {
            Some(key) => (vec![rules.runs_of(key)], Vec::from_iter(rules.skips_of(key))),
            None => (
                rules.runs_below(&filter.prefix).collect(),
                rules.skips_below(&filter.prefix).collect(),
            ),
        };
        let mut runs = Vec::from_iter(self.own_runs(of_keys.into_iter()).flatten());
        let searched = runs.len() + skips.len();
        let is_known_key = filter.key.is_some() && !runs.is_empty();
        let has_gap = runs.iter().any(|run| run.follows_gap);
        let may_lack_runs = has_gap || (!is_known_key && rules.may_have_forgotten_keys());

        runs.retain(|run| run.is_failure() || !filter.only_failures);
        skips.retain(|skip| !filter.only_runs && !filter.only_failures && self.owns_key(&skip.spec.key));
        let count = filter.limit + 1;
        let mut records = Vec::new();
        move_latest_to_front(&mut runs, count, |run| Position::of_run(run));
        for (index, run) in runs.into_iter().enumerate() {
            if index < count || recent.contains(&run.ticket) {
                records.push(Recorded::Run(Arc::clone(run)));
            }
        }
        move_latest_to_front(&mut skips, count, |skip| Position::of_skip(skip));
        for (index, skip) in skips.into_iter().enumerate() {
            if index < count || recent.contains(&skip.ticket) {
                records.push(Recorded::Skip(Arc::clone(skip)));
            }
        }
        FoundRecords {
            records,
            searched,
            may_lack_runs,
        }
    }

    /// Returns false if the key belongs to another partition.
    pub(super) fn owns_key(&self, key: &str) -> bool {
        let partition = self.store().partition();
        partition.is_none_or(|partition| partition.known().assignment.owns(partition.name(), key))
    }

    /// Returns true if the key has moved here, and its runs have not been copied yet.
    pub(super) fn lacks_runs(&self, key: &str) -> bool {
        let partition = self.store().partition();
        partition.is_some_and(|partition| partition.known().assignment.lacks_runs(partition.name(), key))
    }

    /// Leaves out the keys that belong to another partition. Each item has the runs of one key.
    ///
    /// A partition keeps the runs of keys that it has handed over, until others push them out.
    pub(super) fn own_runs<'a>(
        &'a self,
        keys: impl Iterator<Item = &'a [Arc<Run>]>,
    ) -> impl Iterator<Item = &'a [Arc<Run>]> {
        keys.filter(|runs| runs.first().is_some_and(|run| self.owns_key(&run.spec.key)))
    }
}

/// Lets the latest `count` items come first, in any order.
fn move_latest_to_front<T>(items: &mut [T], count: usize, position: impl Fn(&T) -> Position) {
    if items.len() > count {
        items.select_nth_unstable_by_key(count, |item| Reverse(position(item)));
    }
}

/// The runs and skips that were found in one shard.
struct FoundRecords {
    records: Vec<Recorded>,
    /// The number of records that were compared with the filter.
    searched: usize,
    may_lack_runs: bool,
}

/// Orders the events of the history.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    unix_seconds: u64,
    /// A number that the shard has assigned, at the latest when the event happened. It orders the events of one second.
    number: u64,
}

impl Position {
    fn of_run(run: &Run) -> Self {
        // A correction gives the run a new number.
        let number = if run.correction.is_some() {
            run.token.0
        } else {
            run.number
        };
        Self {
            unix_seconds: run.unix_seconds,
            number,
        }
    }

    fn of_skip(skip: &Skip) -> Self {
        Self {
            unix_seconds: skip.unix_seconds,
            number: skip.number,
        }
    }
}

impl Recorded {
    fn key(&self) -> &Arc<str> {
        match self {
            Self::Run(run) => &run.spec.key,
            Self::Skip(skip) => &skip.spec.key,
        }
    }

    fn ticket(&self) -> TicketId {
        match self {
            Self::Run(run) => run.ticket,
            Self::Skip(skip) => skip.ticket,
        }
    }

    fn position(&self) -> Position {
        match self {
            Self::Run(run) => Position::of_run(run),
            Self::Skip(skip) => Position::of_skip(skip),
        }
    }
}

impl HistoryEvent {
    /// Returns true if a holder has lost its lock, or has reported a failure without being stopped. A grant that was
    /// never acknowledged does not count.
    pub(crate) fn is_failure(&self) -> bool {
        let end = &self.past.end;
        match &end.reason {
            None => end.outcome.status == OutcomeStatus::Failure && !self.details.is_stopped,
            Some(EndReason::Lost(reason)) => *reason != LostReason::NotAcked,
            Some(EndReason::Refused(_)) => false,
        }
    }
}

impl From<ExplainedTicket> for HistoryEvent {
    fn from(ended: ExplainedTicket) -> Self {
        Self {
            past: ended.past,
            details: EndDetails {
                cause: ended.cause,
                is_stopped: ended.is_stopped,
            },
            recorded: None,
        }
    }
}

impl From<Recorded> for HistoryEvent {
    fn from(recorded: Recorded) -> Self {
        let mut details = EndDetails::default();
        let past = match &recorded {
            Recorded::Run(run) => {
                details.is_stopped = run.is_stopped;
                ticket_of_run(run)
            }
            Recorded::Skip(skip) => {
                details.cause = Some(Arc::clone(&skip.cause));
                ticket_of_skip(skip)
            }
        };
        Self {
            past,
            details,
            recorded: Some(recorded),
        }
    }
}

fn ticket_of_run(run: &Run) -> PastTicket {
    PastTicket {
        unix_seconds: run.unix_seconds,
        ticket: run.ticket,
        token: Some(run.token),
        spec: Arc::clone(&run.spec),
        end: run.end.clone(),
    }
}

fn ticket_of_skip(skip: &Skip) -> PastTicket {
    PastTicket {
        unix_seconds: skip.unix_seconds,
        ticket: skip.ticket,
        token: None,
        spec: Arc::clone(&skip.spec),
        end: TicketEnd {
            lasted: skip.waited,
            reason: Some(EndReason::Refused(RefusedReason::Replaced)),
            outcome: Outcome::default(),
        },
    }
}
