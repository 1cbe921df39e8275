//! The web UI's list of jobs, with the most urgent first. Its cost depends on the limit on keys with job records, not
//! on the number of locks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard;
use ticketlock_core::cause::{Cause, WinnerState};
use ticketlock_core::job::PackedRun;
use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::Time;

use super::Search;
use crate::service::Service;
use crate::service::prefix_set::PrefixSet;
use crate::status::ApiError;

/// Bound: keys searched, across all shards, for jobs that have no record yet.
const SURVEYED_KEYS_MAX: usize = 2_048;

/// Where a job is listed. A job has the first state that applies to it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobState {
    /// The job is monitored, and had to succeed by this Unix time.
    Overdue {
        due: u64,
    },
    /// The job has been running for much longer than usual.
    Unusual,
    /// The latest run failed or lost its lock.
    Failed,
    /// A request has ended without the lock since the latest run.
    Missed,
    /// Since the latest run, a request was skipped because a higher sequence had succeeded, which may be a typo.
    SkippedAsTooLow,
    /// The latest run was stopped deliberately, and the key is not under `permanent-prefixes`.
    Stopped,
    /// The job has been running or waiting since this time.
    InUse {
        since: Time,
    },
    FailedEarlier,
    #[default]
    Idle,
}

impl JobState {
    pub(crate) fn is_problem(self) -> bool {
        self <= Self::Stopped
    }
}

/// What decides the position of a job in the list.
#[derive(Default)]
pub(crate) struct JobFacts {
    pub state: JobState,
    /// The Unix time of the latest run, skip or miss.
    pub last_recorded: Option<u64>,
    /// The Unix time at which the latest run ended.
    pub last_run: Option<u64>,
    /// When the key's first holder was granted the lock or, if it has none, its first waiter was queued.
    pub in_use_since: Option<Time>,
    /// The age of the key's oldest hold that is not manual.
    held: Option<Duration>,
}

impl JobFacts {
    /// Notes a state that applies to the job. The more urgent one is kept.
    fn add_state(&mut self, state: JobState) {
        self.state = self.state.min(state);
    }

    fn add_record(&mut self, unix_seconds: u64) {
        self.last_recorded = self.last_recorded.max(Some(unix_seconds));
    }
}

pub(crate) struct ListedJob {
    pub key: Arc<str>,
    pub facts: JobFacts,
}

type JobsByKey = BTreeMap<Arc<str>, JobFacts>;

impl Service {
    /// Returns the jobs whose keys match `search`: those that have a run, a skip or a miss on record, are running or
    /// waiting, or are monitored. They are sorted by state, and then by their latest record, newest first.
    ///
    /// A failure counts if it is among a key's latest `runs_max` runs. `is_unusual` judges the duration of a hold.
    pub(crate) async fn list_jobs(
        &self,
        prefixes: &PrefixSet,
        search: &Search,
        runs_max: usize,
        is_unusual: impl Fn(&str, Duration) -> bool,
    ) -> Result<Vec<ListedJob>, ApiError> {
        let found = self.read_shards(|_, rules, now| self.find_jobs(rules, prefixes, runs_max, now));
        let mut by_key = JobsByKey::from_iter(found.await?.into_iter().flatten());
        self.pace_reads(by_key.len() / 8).await;

        for monitored in self.monitored_jobs() {
            let facts = by_key.entry(monitored.key).or_default();
            if monitored.is_overdue {
                facts.add_state(JobState::Overdue { due: monitored.due });
            }
        }

        let mut jobs = Vec::new();
        for (key, mut facts) in by_key {
            if !prefixes.contains(&key) || !search.is_in(&key) || !self.owns_key(&key) {
                continue;
            }
            if facts.held.is_some_and(|held| is_unusual(&key, held)) {
                facts.add_state(JobState::Unusual);
            }
            jobs.push(ListedJob { key, facts });
        }
        // The sort is stable, so ties stay in key order and pages do not overlap.
        jobs.sort_by_key(|job| (job.facts.state, Reverse(job.facts.last_recorded)));
        Ok(jobs)
    }

    /// Returns the jobs of one shard.
    fn find_jobs(&self, rules: &Shard, prefixes: &PrefixSet, runs_max: usize, now: Time) -> JobsByKey {
        let mut jobs = JobsByKey::new();
        for runs in prefixes.runs_in(rules) {
            let Some(last) = runs.last() else { continue };
            let facts = jobs.entry(last.key().into()).or_default();
            facts.last_run = Some(last.unix_seconds);
            facts.add_record(last.unix_seconds);
            facts.add_state(self.state_after(last));
            if runs.iter().rev().take(runs_max).any(|run| run.is_failure) {
                facts.add_state(JobState::FailedEarlier);
            }
        }

        for skip in prefixes
            .iter()
            .flat_map(|prefix| rules.jobs().skips().with_prefix(prefix))
        {
            let facts = jobs.entry(Arc::clone(&skip.spec.key)).or_default();
            facts.add_record(skip.unix_seconds);
            let is_too_low = matches!(&*skip.cause, Cause::Replaced(winner) if winner.state == WinnerState::Succeeded);
            if is_too_low && facts.last_run <= Some(skip.unix_seconds) {
                facts.add_state(JobState::SkippedAsTooLow);
            }
        }

        for miss in prefixes
            .iter()
            .flat_map(|prefix| rules.jobs().misses().with_prefix(prefix))
        {
            let facts = jobs.entry(Arc::clone(&miss.spec.key)).or_default();
            facts.add_record(miss.unix_seconds);
            // Other hosts can time out while one of them runs the job.
            let is_running = rules.held_for(&miss.spec.key, now).is_some();
            if !is_running && facts.last_run < Some(miss.unix_seconds) {
                facts.add_state(JobState::Missed);
            }
        }

        let surveyed_max = SURVEYED_KEYS_MAX.div_ceil(self.shards().get() as usize);
        add_current_use(&mut jobs, rules, prefixes, surveyed_max, now);
        jobs
    }

    fn state_after(&self, latest: &PackedRun) -> JobState {
        if latest.is_failure {
            JobState::Failed
        } else if latest.is_stopped && !self.config().is_permanent(latest.key()) {
            JobState::Stopped
        } else {
            JobState::Idle
        }
    }
}

/// Notes which of a shard's jobs are running or waiting, and adds those that do so for the first time.
fn add_current_use(jobs: &mut JobsByKey, rules: &Shard, prefixes: &PrefixSet, surveyed_max: usize, now: Time) {
    if !rules.has_jobs() {
        return;
    }

    // A job has no record until its first request ends. To bound the cost, look for such jobs in surveys, which return
    // only the longest holds and waits.
    for survey in prefixes.surveys_in(rules, surveyed_max, surveyed_max, now) {
        for (_, name) in survey.holds.into_iter().chain(survey.waits) {
            if rules.scan_key(&name).is_some_and(has_command_metadata) {
                jobs.entry(name).or_default();
            }
        }
    }

    for (name, facts) in jobs {
        if let Some(key) = rules.scan_key(name)
            && let Some((_, since)) = key.holders().chain(key.waiters()).next()
        {
            facts.in_use_since = Some(since);
            facts.held = key.held_for(now);
            facts.add_state(JobState::InUse { since });
        }
    }
}

/// Returns true if the key's first holder or first waiter has `command` metadata, which `ticketlock lock` sets.
fn has_command_metadata(key: KeyRef<'_>) -> bool {
    let mut first = key.holders().take(1).chain(key.waiters().take(1));
    first.any(|(spec, _)| spec.metadata.iter().any(|(name, _)| name == "command"))
}
