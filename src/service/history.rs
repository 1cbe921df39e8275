//! The holds and waits that have ended: the few latest ones of the store, together with the recorded runs of jobs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ticketlock_core::Shard as Rules;
use ticketlock_core::job::{Job, Run};
use ticketlock_core::record::{EndReason, TicketEnd};
use ticketlock_core::types::{LostReason, OutcomeStatus};

use super::{Service, ServiceError, shard};
use crate::store::{HistoryQuery, PastTicket};

pub(crate) struct HistoryFilter {
    /// Only this key, or `None` for all keys that begin with `prefix`.
    pub key: Option<Arc<str>>,
    pub prefix: Arc<str>,
    pub limit: usize,
    pub only_failures: bool,
    pub only_runs: bool,
}

#[derive(Default)]
pub(crate) struct History {
    /// The latest first. Recorded runs have their job.
    pub events: Vec<(PastTicket, Option<Arc<Job>>)>,
    /// True if the limit has cut off older events.
    pub has_more: bool,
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
                let read = self.read(key, shard::RESERVED_STEPS, |rules, _| self.find_runs(rules, filter));
                vec![read.await?]
            }
            None => self.read_shards(|_, rules, _| self.find_runs(rules, filter)).await?,
        };
        let may_lack_runs = found.iter().any(|it| it.may_lack_runs);
        self.pace_reads(found.iter().map(|it| it.searched / 16).sum()).await;
        let runs = found.into_iter().flat_map(|it| it.runs);
        let mut runs = BTreeMap::from_iter(runs.map(|run| ((run.ticket, Arc::clone(&run.spec.key)), run)));
        let mut events = Vec::new();
        for past in recent.into_iter().filter(|it| filter.matches(&it.end)) {
            let run = runs.remove(&(past.ticket, Arc::clone(&past.spec.key)));
            events.push((past, run.map(|it| Arc::clone(&it.job))));
        }
        events.extend(
            runs.values()
                .rev()
                .map(|run| (past_ticket(run), Some(Arc::clone(&run.job)))),
        );
        events.sort_by_key(|(past, _)| Reverse(past.unix_seconds));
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
        let found = self.read_shards(|_, rules, _| {
            let rank = |runs: &[Arc<Run>]| {
                let failure = runs.iter().rev().take(runs_max).position(|it| is_failure(&it.end));
                let latest = runs.last().map(|it| (it.unix_seconds, it.token));
                (failure.map_or(2, |at| at.min(1)), Reverse(latest))
            };
            let mut keys = Vec::from_iter(self.own_runs(rules.runs_below(prefix)).map(|it| (rank(it), it)));
            let total = keys.len();
            keys.sort_unstable_by_key(|it| it.0);
            let latest = |runs: &[Arc<Run>]| Vec::from_iter(runs.iter().rev().take(runs_max).cloned());
            (
                Vec::from_iter(keys.iter().take(limit).map(|it| (it.0, latest(it.1)))),
                total,
            )
        });
        let (keys, totals): (Vec<_>, Vec<usize>) = found.await?.into_iter().unzip();
        let (mut keys, total) = (Vec::from_iter(keys.into_iter().flatten()), totals.iter().sum::<usize>());
        self.pace_reads(total / 8).await;
        keys.sort_by_key(|it| it.0);
        let jobs = keys.iter().take(limit).map(|(_, runs)| History {
            events: runs
                .iter()
                .map(|run| (past_ticket(run), Some(Arc::clone(&run.job))))
                .collect(),
            ..History::default()
        });
        Ok((jobs.collect(), total))
    }

    /// A partition keeps the runs of keys that it has handed over, until others push them out.
    fn own_runs<'a>(&self, keys: impl Iterator<Item = &'a [Arc<Run>]>) -> impl Iterator<Item = &'a [Arc<Run>]> {
        let partition = self.store().partition().map(|it| (it.name(), it.known()));
        let is_own = move |run: &Arc<Run>| {
            partition
                .as_ref()
                .is_none_or(|(name, it)| it.assignment.owns(name, &run.spec.key))
        };
        keys.filter(move |runs| runs.first().is_some_and(&is_own))
    }

    /// Returns one run more than the limit, if there are so many.
    fn find_runs(&self, rules: &Rules, filter: &HistoryFilter) -> FoundRuns {
        let of_keys = match &filter.key {
            Some(key) => vec![rules.runs_of(key)],
            None => rules.runs_below(&filter.prefix).collect(),
        };
        let mut runs = Vec::from_iter(self.own_runs(of_keys.into_iter()).flatten());
        let (searched, is_known_key) = (runs.len(), filter.key.is_some() && !runs.is_empty());
        let may_lack_runs = runs.iter().any(|it| it.follows_gap) || !is_known_key && rules.may_have_forgotten_keys();
        runs.retain(|it| filter.matches(&it.end));
        if runs.len() > filter.limit {
            runs.select_nth_unstable_by_key(filter.limit, |it| Reverse((it.unix_seconds, it.token)));
        }
        FoundRuns {
            runs: runs.into_iter().take(filter.limit + 1).cloned().collect(),
            searched,
            may_lack_runs,
        }
    }
}

struct FoundRuns {
    runs: Vec<Arc<Run>>,
    searched: usize,
    may_lack_runs: bool,
}

impl HistoryFilter {
    fn matches(&self, end: &TicketEnd) -> bool {
        is_failure(end) || !self.only_failures
    }
}

pub(crate) fn is_failure(end: &TicketEnd) -> bool {
    match &end.reason {
        None => end.outcome.status == OutcomeStatus::Failure,
        Some(EndReason::Lost(reason)) => *reason != LostReason::NotAcked,
        Some(EndReason::Refused(_)) => false,
    }
}

fn past_ticket(run: &Run) -> PastTicket {
    PastTicket {
        unix_seconds: run.unix_seconds,
        ticket: run.ticket,
        token: Some(run.token),
        spec: Arc::clone(&run.spec),
        end: run.end.clone(),
    }
}
