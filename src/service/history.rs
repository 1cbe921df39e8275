//! The history of finished holds and waits. It merges the store's short list of recently finished tickets with the
//! recorded runs and skips of jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::cause::Cause;
use ticketlock_core::job::{PackedRun, Run, UnrunJob};
use ticketlock_core::types::{EndReason, LostReason, Outcome, OutcomeStatus, RefusedReason, TicketEnd, TicketId};

use super::Service;
use super::shard::Priority;
use crate::status::ApiError;
use crate::store::{HistoryQuery, PastTicket};
use crate::system::clock::unix_seconds;

pub(crate) struct HistoryFilter {
    /// Selects a single key. If `None`, selects all keys under `prefix`.
    pub key: Option<Arc<str>>,
    pub prefix: Arc<str>,
    pub limit: usize,
    pub only_failures: bool,
    pub only_runs: bool,
}

impl HistoryFilter {
    /// Returns a shard's runs for the selected keys, one slice per key.
    fn runs_in<'a>(&'a self, rules: &'a Shard) -> Vec<&'a [Arc<PackedRun>]> {
        match &self.key {
            Some(key) => vec![rules.jobs().runs_of(key)],
            None => rules.jobs().runs_below(&self.prefix).collect(),
        }
    }

    /// Returns the skips and misses of the selected keys of a shard.
    fn skips_in<'a>(&'a self, rules: &'a Shard) -> Vec<&'a Arc<UnrunJob>> {
        let prefix = &self.prefix;
        match &self.key {
            Some(key) => rules
                .jobs()
                .skips()
                .of_key(key)
                .iter()
                .chain(rules.jobs().misses().of_key(key))
                .collect(),
            None => rules
                .jobs()
                .skips()
                .with_prefix(prefix)
                .chain(rules.jobs().misses().with_prefix(prefix))
                .collect(),
        }
    }

    fn selects_skips(&self) -> bool {
        !self.only_runs && !self.only_failures
    }
}

/// A hold or a wait that has ended.
pub(crate) struct HistoryEvent {
    pub past: PastTicket,

    /// The job record, or `None` if the request was not a job.
    pub recorded: Option<Recorded>,
}

/// The state machine's record of a job.
#[derive(Clone)]
pub(crate) enum Recorded {
    Run(Arc<PackedRun>),
    /// A skip or a miss.
    Unrun(Arc<UnrunJob>),
}

#[derive(Default)]
pub(crate) struct History {
    /// Newest first.
    pub events: Vec<HistoryEvent>,
    /// True if older events were omitted because of the limit.
    pub has_more: bool,
    /// Where the history may be incomplete. Only `full_history` sets this.
    pub gaps: Option<HistoryGaps>,
}

/// For each kind of event, the Unix time up to which the history may be incomplete.
#[derive(Clone, Copy, Default)]
pub(crate) struct HistoryGaps {
    pub runs: Option<u64>,
    /// Skipped and missed jobs.
    pub skips: Option<u64>,
    /// Holds and waits that are not jobs.
    pub others: Option<u64>,
}

impl HistoryGaps {
    fn merge(self, other: Self) -> Self {
        Self {
            runs: self.runs.max(other.runs),
            skips: self.skips.max(other.skips),
            others: self.others.max(other.others),
        }
    }
}

impl Service {
    /// Returns the most recently finished holds and waits of `key` or, if it is `None`, of all keys under `prefix`.
    pub(crate) async fn recent_ends(
        &self,
        key: Option<Arc<str>>,
        prefix: Arc<str>,
        limit: usize,
    ) -> Result<Vec<PastTicket>, ApiError> {
        self.require_active()?;
        let query = self.history_query(key, prefix, limit);
        let found = self.store().history(query).await;
        let found = found.map_err(|error| ApiError::from(&error))?.tickets;
        self.pace_reads(found.len()).await;
        Ok(found)
    }

    fn history_query(&self, key: Option<Arc<str>>, prefix: Arc<str>, limit: usize) -> HistoryQuery {
        let shard = key.as_deref().map(|key| self.shards.count().shard_of(key));
        HistoryQuery {
            shard,
            key,
            prefix,
            limit,
        }
    }

    /// Like [`recent_ends`](Self::recent_ends), but also includes recorded runs and skips.
    pub(crate) async fn full_history(&self, filter: &HistoryFilter) -> Result<History, ApiError> {
        let mut recent = Vec::new();
        if !filter.only_runs {
            // The store cannot filter by failure, so fetch everything in that case. Otherwise, fetch one extra event to
            // detect whether there are older ones.
            let limit = if filter.only_failures {
                usize::MAX
            } else {
                filter.limit + 1
            };
            recent = self
                .recent_ends(filter.key.clone(), Arc::clone(&filter.prefix), limit)
                .await?;
        }

        let recent_tickets = BTreeSet::from_iter(recent.iter().map(|past| past.ticket));
        let find = |rules: &Shard| self.find_records(rules, filter, &recent_tickets);
        let found = match &filter.key {
            Some(key) => vec![self.read(key, Priority::High, |rules, _| find(rules)).await?],
            None => self.read_shards(|_, rules, _| find(rules)).await?,
        };
        let of_store = self.gaps_of_store(filter).await?;
        let gaps = found.iter().fold(of_store, |gaps, of_shard| gaps.merge(of_shard.gaps));
        let work = found.iter().map(|of_shard| of_shard.searched / 16).sum();
        self.pace_reads(work).await;

        // Each shard has returned enough records for a whole page. Drop the surplus before converting them to events.
        let mut records = Vec::from_iter(found.into_iter().flat_map(|of_shard| of_shard.records));
        if let Some(oldest) = position_of_nth_latest(&records, filter.limit) {
            records.retain(|record| record.position() >= oldest || recent_tickets.contains(&record.ticket()));
        }

        let mut events = self.merge(recent, records);
        events.retain(|event| event.is_failure() || !filter.only_failures);
        let has_more = events.len() > filter.limit;
        events.truncate(filter.limit);
        Ok(History {
            events,
            has_more,
            gaps: Some(gaps),
        })
    }

    /// Merges the store's recently finished tickets (newest first) with the job records. A job that is in both appears
    /// only once.
    fn merge(&self, recent: Vec<PastTicket>, records: Vec<Recorded>) -> Vec<HistoryEvent> {
        let mut events = Vec::new();
        let mut by_ticket = BTreeMap::new();
        for recorded in records {
            // A request that was skipped immediately never had a ticket, so it cannot be in `recent`.
            if recorded.ticket() == TicketId::default() {
                events.push((recorded.position(), HistoryEvent::from(recorded)));
            } else {
                by_ticket.insert((recorded.ticket(), Arc::from(recorded.key())), recorded);
            }
        }

        // Order: the store lists each shard's tickets in the order in which they finished. To preserve that order,
        // positions never decrease within a shard.
        let mut latest_positions: HashMap<u32, Position> = HashMap::new();
        for past in recent.into_iter().rev() {
            let mut event = HistoryEvent { past, recorded: None };
            let key = &event.past.spec.key;
            let latest = latest_positions.entry(self.shards().shard_of(key)).or_default();
            let mut position = Position {
                unix_seconds: event.past.unix_seconds,
                number: event.past.ticket.0,
            };
            if let Some(recorded) = by_ticket.remove(&(event.past.ticket, Arc::clone(key))) {
                // Prefer the job record's time, which is the one that rejections report. The store has the commit time,
                // which can be a second later.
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

    /// Returns a shard's runs and skips that match the filter, in any order: the latest `filter.limit + 1` of each
    /// kind, plus those of the `recent` tickets.
    fn find_records(&self, rules: &Shard, filter: &HistoryFilter, recent: &BTreeSet<TicketId>) -> FoundRecords {
        let count = filter.limit + 1;
        let of_keys = self.own_runs(filter.runs_in(rules).into_iter());
        let mut runs = Vec::from_iter(of_keys.flatten().filter(|run| run.is_failure || !filter.only_failures));
        let mut skips = filter.skips_in(rules);
        let searched = runs.len() + skips.len();

        skips.retain(|skip| filter.selects_skips() && self.owns_key(&skip.spec.key));
        let mut records = Vec::new();
        move_latest_to_front(&mut runs, count, |run| Position::of_run(run));
        for (index, run) in runs.into_iter().enumerate() {
            if index < count || (!recent.is_empty() && recent.contains(&run.head().ticket)) {
                records.push(Recorded::Run(Arc::clone(run)));
            }
        }
        move_latest_to_front(&mut skips, count, |skip| Position::of_skip(skip));
        for (index, skip) in skips.into_iter().enumerate() {
            if index < count || recent.contains(&skip.ticket) {
                records.push(Recorded::Unrun(Arc::clone(skip)));
            }
        }
        FoundRecords {
            records,
            searched,
            gaps: self.gaps_of_jobs(rules, filter),
        }
    }

    /// Returns the gap in the store's list of recently finished tickets.
    async fn gaps_of_store(&self, filter: &HistoryFilter) -> Result<HistoryGaps, ApiError> {
        let mut gaps = HistoryGaps::default();
        if !filter.only_runs {
            let query = self.history_query(filter.key.clone(), Arc::clone(&filter.prefix), 0);
            let history = self.store().history(query).await;
            let until = history.map_err(|error| ApiError::from(&error))?.gap;
            gaps.others = until.map(|until| until.min(unix_seconds()));
        }
        Ok(gaps)
    }

    /// Returns the gaps in the runs, skips and misses of one shard.
    fn gaps_of_jobs(&self, rules: &Shard, filter: &HistoryFilter) -> HistoryGaps {
        let mut gaps = HistoryGaps::default();
        let mut has_runs = false;
        for runs in self.own_runs(filter.runs_in(rules).into_iter()) {
            has_runs = true;
            gaps.runs = gaps.runs.max(rules.jobs().runs_forgotten_until(runs));
        }
        let is_known_key = filter.key.is_some() && has_runs;
        if !is_known_key && rules.jobs().may_have_forgotten_keys() {
            gaps.runs = Some(unix_seconds());
        }

        if filter.selects_skips() {
            let skips = filter.skips_in(rules).into_iter();
            let own = skips.filter(|skip| self.owns_key(&skip.spec.key));
            gaps.skips = rules.jobs().skips_forgotten_until(own);
        }
        gaps
    }

    /// Returns false if the key belongs to another partition.
    pub(super) fn owns_key(&self, key: &str) -> bool {
        let partition = self.store().info().partition();
        partition.is_none_or(|partition| partition.known().assignment.owns(partition.name(), key))
    }

    /// Returns true if the key has moved to this partition but its runs have not been copied yet.
    pub(super) fn lacks_runs(&self, key: &str) -> bool {
        let partition = self.store().info().partition();
        partition.is_some_and(|partition| partition.known().assignment.lacks_runs(partition.name(), key))
    }

    /// Filters out the runs of keys that belong to another partition. Each item is one key's runs.
    ///
    /// This is needed because a partition keeps the runs of keys that it has handed over until they are evicted.
    pub(super) fn own_runs<'a>(
        &'a self,
        keys: impl Iterator<Item = &'a [Arc<PackedRun>]>,
    ) -> impl Iterator<Item = &'a [Arc<PackedRun>]> {
        keys.filter(|runs| runs.first().is_some_and(|run| self.owns_key(run.key())))
    }
}

/// Partially sorts `items` so that the latest `count` come first, in any order.
fn move_latest_to_front<T>(items: &mut [T], count: usize, position: impl Fn(&T) -> Position) {
    if items.len() > count {
        items.select_nth_unstable_by_key(count, |item| Reverse(position(item)));
    }
}

/// Returns the position of the record that has `index` later ones, or `None` if there are too few.
fn position_of_nth_latest(records: &[Recorded], index: usize) -> Option<Position> {
    if index >= records.len() {
        return None;
    }
    let mut positions = Vec::from_iter(records.iter().map(Recorded::position));
    let (_, nth, _) = positions.select_nth_unstable_by_key(index, |position| Reverse(*position));
    Some(*nth)
}

/// The runs and skips that were found in one shard.
struct FoundRecords {
    records: Vec<Recorded>,
    /// The number of records that were compared with the filter.
    searched: usize,
    gaps: HistoryGaps,
}

/// The sort key of a history event.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    unix_seconds: u64,
    /// Breaks ties within a second. The shard assigned this number when the event happened, or earlier.
    number: u64,
}

impl Position {
    fn of_run(run: &PackedRun) -> Self {
        // Earlier releases renumbered a corrected run, so use its token to keep it near its original position.
        let number = if run.is_corrected { run.token.0 } else { run.number };
        Self {
            unix_seconds: run.unix_seconds,
            number,
        }
    }

    fn of_skip(skip: &UnrunJob) -> Self {
        Self {
            unix_seconds: skip.unix_seconds,
            number: skip.number,
        }
    }
}

impl Recorded {
    fn key(&self) -> &str {
        match self {
            Self::Run(run) => run.key(),
            Self::Unrun(skip) => &skip.spec.key,
        }
    }

    fn ticket(&self) -> TicketId {
        match self {
            Self::Run(run) => run.head().ticket,
            Self::Unrun(skip) => skip.ticket,
        }
    }

    fn position(&self) -> Position {
        match self {
            Self::Run(run) => Position::of_run(run),
            Self::Unrun(skip) => Position::of_skip(skip),
        }
    }
}

impl HistoryEvent {
    /// Returns true if the holder lost its lock, or reported a failure without having been stopped. A grant that was
    /// never acknowledged does not count.
    pub(crate) fn is_failure(&self) -> bool {
        let end = &self.past.end;
        match &end.reason {
            None => end.outcome.status == OutcomeStatus::Failure && !self.past.is_stopped,
            Some(EndReason::Lost(reason)) => *reason != LostReason::NotAcked,
            Some(EndReason::Refused(_)) => false,
        }
    }
}

impl From<Recorded> for HistoryEvent {
    fn from(recorded: Recorded) -> Self {
        let past = match &recorded {
            Recorded::Run(run) => ticket_of_run(run.unpack()),
            Recorded::Unrun(skip) => ticket_of_skip(skip),
        };
        Self {
            past,
            recorded: Some(recorded),
        }
    }
}

fn ticket_of_run(run: Run) -> PastTicket {
    PastTicket {
        unix_seconds: run.unix_seconds,
        ticket: run.ticket,
        token: Some(run.token),
        spec: run.spec,
        end: run.end,
        cause: None,
        is_stopped: run.is_stopped,
        revoked: run.revoked,
    }
}

fn ticket_of_skip(skip: &UnrunJob) -> PastTicket {
    let (reason, token, cause) = match &*skip.cause {
        Cause::Missed(miss) => (miss.reason.clone(), miss.token, miss.cause.clone()),
        _ => (
            EndReason::Refused(RefusedReason::Skipped),
            None,
            Some(Arc::clone(&skip.cause)),
        ),
    };
    PastTicket {
        unix_seconds: skip.unix_seconds,
        ticket: skip.ticket,
        token,
        spec: Arc::clone(&skip.spec),
        end: TicketEnd {
            lasted: skip.waited,
            reason: Some(reason),
            outcome: Outcome::default(),
        },
        cause,
        is_stopped: false,
        revoked: None,
    }
}
