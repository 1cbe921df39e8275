//! The holds and waits that have ended: the few latest ones of the store, together with the recorded runs of jobs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ticketlock_core::Shard as Rules;
use ticketlock_core::job::{Job, Run};
use ticketlock_core::record::{EndReason, TicketEnd};
use ticketlock_core::types::{LostReason, OutcomeStatus, Token};

use super::shard::Priority;
use super::{Service, ServiceError};
use crate::store::{HistoryQuery, PastTicket};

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
    /// Only a recorded run has a job.
    pub job: Option<Arc<Job>>,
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
    pub async fn history(
        &self,
        key: Option<Arc<str>>,
        prefix: Arc<str>,
        limit: usize,
    ) -> Result<Vec<PastTicket>, ServiceError> {
        self.check_active()?;
        let context = &self.shards.context;
        let shard = key.as_deref().map(|key| self.shards.count().shard_of(key));
        let query = HistoryQuery {
            shard,
            key,
            prefix,
            limit,
        };
        let found = context.store.history(query).await;
        let found = found.map_err(|error| ServiceError::from(&error))?;
        self.pace_reads(found.len()).await;
        Ok(found)
    }

    /// As [`history`](Self::history), together with the runs.
    pub(crate) async fn full_history(&self, filter: &HistoryFilter) -> Result<History, ServiceError> {
        let mut recent = Vec::new();
        if !filter.only_runs {
            // The store cannot select failures. Otherwise, one more than the limit shows if there are older events.
            let limit = if filter.only_failures {
                usize::MAX
            } else {
                filter.limit + 1
            };
            recent = self
                .history(filter.key.clone(), Arc::clone(&filter.prefix), limit)
                .await?;
        }
        let found = match &filter.key {
            Some(key) => {
                let read = self.read(key, Priority::High, |rules, _| self.find_runs(rules, filter));
                vec![read.await?]
            }
            None => self.read_shards(|_, rules, _| self.find_runs(rules, filter)).await?,
        };
        let may_lack_runs = found.iter().any(|of_shard| of_shard.may_lack_runs);
        let work = found.iter().map(|of_shard| of_shard.searched / 16).sum();
        self.pace_reads(work).await;
        let mut runs = BTreeMap::new();
        for run in found.into_iter().flat_map(|of_shard| of_shard.runs) {
            runs.insert((run.ticket, Arc::clone(&run.spec.key)), run);
        }
        // A recent hold that is also a recorded run appears only once.
        let mut events = Vec::new();
        for past in recent.into_iter().filter(|past| filter.matches(&past.end)) {
            let run = runs.remove(&(past.ticket, Arc::clone(&past.spec.key)));
            let job = run.map(|run| Arc::clone(&run.job));
            events.push(HistoryEvent { past, job });
        }
        for run in runs.values().rev() {
            events.push(event_of_run(run));
        }
        events.sort_by_key(|event| Reverse(event.past.unix_seconds));
        let has_more = events.len() > filter.limit;
        events.truncate(filter.limit);
        Ok(History {
            events,
            has_more,
            may_lack_runs,
        })
    }

    /// Returns the first `limit` keys with recorded runs, and the number of all of them. Those whose latest run has failed come first, then
    /// those with an earlier failure, and within each group the latest. Each has up to `runs_max` runs, the latest first.
    pub(crate) async fn jobs(
        &self,
        prefix: &str,
        limit: usize,
        runs_max: usize,
    ) -> Result<(Vec<History>, usize), ServiceError> {
        let found = self.read_shards(|_, rules, _| self.find_jobs(rules, prefix, limit, runs_max));
        let mut jobs = Vec::new();
        let mut total = 0;
        for of_shard in found.await? {
            jobs.extend(of_shard.first);
            total += of_shard.total;
        }
        self.pace_reads(total / 8).await;
        jobs.sort_by_key(|job| job.rank);
        let histories = jobs.iter().take(limit).map(|job| History {
            events: job.latest_runs.iter().map(|run| event_of_run(run)).collect(),
            ..History::default()
        });
        Ok((histories.collect(), total))
    }

    /// Returns the part of one shard in the result of [`jobs`](Self::jobs).
    fn find_jobs(&self, rules: &Rules, prefix: &str, limit: usize, runs_max: usize) -> FoundJobs {
        let keys = self.own_runs(rules.runs_below(prefix));
        let mut ranked: Vec<_> = keys.map(|runs| (JobRank::of(runs, runs_max), runs)).collect();
        let total = ranked.len();
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        let first = ranked.into_iter().take(limit).map(|(rank, runs)| RankedJob {
            rank,
            latest_runs: runs.iter().rev().take(runs_max).cloned().collect(),
        });
        FoundJobs {
            first: first.collect(),
            total,
        }
    }

    /// Leaves out the keys that belong to another partition. Each item has the runs of one key.
    ///
    /// A partition keeps the runs of keys that it has handed over, until others push them out.
    fn own_runs<'a>(&self, keys: impl Iterator<Item = &'a [Arc<Run>]>) -> impl Iterator<Item = &'a [Arc<Run>]> {
        let partition = self
            .store()
            .partition()
            .map(|partition| (partition.name(), partition.known()));
        let is_own = move |run: &Arc<Run>| match &partition {
            Some((name, known)) => known.assignment.owns(name, &run.spec.key),
            None => true,
        };
        keys.filter(move |runs| runs.first().is_some_and(&is_own))
    }

    /// Returns the latest runs of one shard that match the filter, in any order. It returns one more than the limit if there are so many.
    fn find_runs(&self, rules: &Rules, filter: &HistoryFilter) -> FoundRuns {
        let of_keys = match &filter.key {
            Some(key) => vec![rules.runs_of(key)],
            None => rules.runs_below(&filter.prefix).collect(),
        };
        let mut runs = Vec::from_iter(self.own_runs(of_keys.into_iter()).flatten());
        let searched = runs.len();
        let is_known_key = filter.key.is_some() && !runs.is_empty();
        let has_gap = runs.iter().any(|run| run.follows_gap);
        let may_lack_runs = has_gap || (!is_known_key && rules.may_have_forgotten_keys());
        runs.retain(|run| filter.matches(&run.end));
        if runs.len() > filter.limit {
            // Moves the latest runs to the front.
            runs.select_nth_unstable_by_key(filter.limit, |run| Reverse((run.unix_seconds, run.token)));
        }
        FoundRuns {
            runs: runs.into_iter().take(filter.limit + 1).cloned().collect(),
            searched,
            may_lack_runs,
        }
    }
}

/// The runs that were found in one shard.
struct FoundRuns {
    runs: Vec<Arc<Run>>,
    /// The number of runs that were compared with the filter.
    searched: usize,
    may_lack_runs: bool,
}

/// The keys with recorded runs that were found in one shard.
struct FoundJobs {
    first: Vec<RankedJob>,
    /// The number of keys before the limit was applied.
    total: usize,
}

struct RankedJob {
    rank: JobRank,
    latest_runs: Vec<Arc<Run>>,
}

/// The position of a key in the list of jobs. The smallest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct JobRank {
    failure: JobFailure,
    /// The end of the latest run in seconds since 1970, and its token.
    latest: Reverse<Option<(u64, Token)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobFailure {
    InLatestRun,
    InEarlierRun,
    None,
}

impl JobRank {
    /// `runs` are those of one key, the oldest first. Only the latest `runs_max` count.
    fn of(runs: &[Arc<Run>], runs_max: usize) -> Self {
        let mut latest_first = runs.iter().rev().take(runs_max);
        let failure = match latest_first.position(|run| is_failure(&run.end)) {
            Some(0) => JobFailure::InLatestRun,
            Some(_) => JobFailure::InEarlierRun,
            None => JobFailure::None,
        };
        let latest = runs.last().map(|run| (run.unix_seconds, run.token));
        Self {
            failure,
            latest: Reverse(latest),
        }
    }
}

impl HistoryFilter {
    fn matches(&self, end: &TicketEnd) -> bool {
        is_failure(end) || !self.only_failures
    }
}

/// Returns true if a holder has reported a failure or has lost its lock. A grant that was never acknowledged does not count.
pub(crate) fn is_failure(end: &TicketEnd) -> bool {
    match &end.reason {
        None => end.outcome.status == OutcomeStatus::Failure,
        Some(EndReason::Lost(reason)) => *reason != LostReason::NotAcked,
        Some(EndReason::Refused(_)) => false,
    }
}

/// Converts a run into an item of [`History::events`].
fn event_of_run(run: &Run) -> HistoryEvent {
    let past = PastTicket {
        unix_seconds: run.unix_seconds,
        ticket: run.ticket,
        token: Some(run.token),
        spec: Arc::clone(&run.spec),
        end: run.end.clone(),
    };
    HistoryEvent {
        past,
        job: Some(Arc::clone(&run.job)),
    }
}
