//! What a shard remembers about its jobs (rules R1 to R4, R6 to R8).
//!
//! Invariant: a run has a record for as long as it is in `recent` or `ids`, and both hold the same version of it. When
//! it leaves `recent`, its record is replaced by one without details.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::cause::{Cause, Winner};
use crate::command::{CommandError, LockRequest};
use crate::config::Config;
use crate::job::{
    Eviction, ForgottenId, HistoryLimits, IdsElsewhere, Job, PackedRun, Run, ShardCensus, UnrunJob, short_time,
};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::counter::Counter;
use crate::shard::jobs::id_index::IdIndex;
use crate::shard::jobs::recent_runs::RecentRuns;
use crate::shard::jobs::unrun_jobs::UnrunJobs;
use crate::types::LockSpec;

/// Bound: how many records one step evicts for each of the limits. Trimming continues in later steps.
const EVICTIONS_MAX: usize = 256;

/// The runs, skips and misses of a shard's jobs.
#[derive(Debug)]
pub struct JobHistory {
    pub(super) limits: HistoryLimits,
    pub(super) recent: RecentRuns,
    pub(super) ids: IdIndex,
    pub(super) skips: UnrunJobs,
    pub(super) misses: UnrunJobs,
    elsewhere: IdsElsewhere,
    /// The numbers of recovered records that are in neither `recent` nor `ids`.
    unneeded: Vec<u64>,
}

impl JobHistory {
    /// Rebuilds the history from its records, which can be in any order. Evicts nothing.
    pub(crate) fn recover(
        config: &Config,
        runs: &[Arc<PackedRun>],
        unrun: Vec<Arc<UnrunJob>>,
        unix_seconds: u64,
    ) -> Self {
        let limits = config.history;
        let recent = RecentRuns::restore(limits, runs);
        let (mut ids, mut unneeded) = IdIndex::restore(config, runs, short_time(unix_seconds));
        unneeded.retain(|run| !run.has_details);
        for latest in recent.with_prefix("").filter_map(<[_]>::last) {
            ids.note_use(latest.key(), short_time(latest.unix_seconds));
        }

        let (misses, skips) = unrun.into_iter().partition(|job| job.is_miss());
        Self {
            limits,
            recent,
            ids,
            skips: UnrunJobs::restore(skips),
            misses: UnrunJobs::restore(misses),
            elsewhere: IdsElsewhere::default(),
            unneeded: unneeded.iter().map(|run| run.number).collect(),
        }
    }

    /// Decides about a new job. Returns the cause if it is skipped (R2, R3), and fails if there is no room for its ID
    /// (R8). `rival` is a waiter or holder with a higher `sequence`.
    pub(super) fn admit(
        &mut self,
        request: &LockRequest,
        job: &Arc<Job>,
        rival: Option<Winner>,
        counter: &mut Counter,
        step: &mut Step,
    ) -> Result<Option<Arc<Cause>>, CommandError> {
        let spec = &request.spec;
        let clock = short_time(step.unix_seconds());
        self.ids.set_clock(clock);
        let winner = self.find_winner(&spec.key, job).cloned();
        let from_history = winner.as_ref().map(|winner| skip_cause(job, winner));
        let Some(cause) = from_history.or(rival.map(Cause::Replaced)).map(Arc::new) else {
            if !request.attach_only {
                self.check_room(spec, job, clock, step)?;
            }
            return Ok(None);
        };

        if !self.has_record_of(spec) {
            let skip = UnrunJob::new(Arc::clone(spec), Arc::clone(job), Arc::clone(&cause));
            self.record_unrun(skip, counter, step);
        }
        if let Some(winner) = winner {
            self.renew_protection(&winner, clock, step);
        }
        Ok(Some(cause))
    }

    /// Returns the cause for skipping a waiting job, if a success has made it obsolete.
    pub(super) fn check_waiter(&self, key: &str, job: &Job) -> Option<Cause> {
        Some(skip_cause(job, self.find_winner(key, job)?))
    }

    /// Records the end of a job's hold, and returns the run with its number, time and days of use.
    pub(super) fn record_run(&mut self, mut run: Run, counter: &mut Counter, step: &mut Step) -> Run {
        let key = &*run.spec.key;
        run.number = counter.next(step);
        run.unix_seconds = step.unix_seconds();
        run.follows_gap = match self.recent.of_key(key) {
            [] => self.recent.is_full(),
            earlier => earlier.iter().any(|run| run.follows_gap),
        };
        let clock = short_time(run.unix_seconds);
        self.ids.set_clock(clock);
        if run.is_success() && run.job.once.is_some() {
            run.days = self.ids.days(key).with_use_at(clock);
        } else {
            // A failure keeps the key from being idle, but starts no day. It can abort a pass before the other IDs are
            // requested.
            self.ids.note_use(key, clock);
        }

        self.put(PackedRun::new(&run), step);
        self.trim_details(key, step);
        run
    }

    /// Records a skip or a miss, in place of the miss of an earlier attempt (R4, R6).
    pub(super) fn record_unrun(&mut self, mut job: UnrunJob, counter: &mut Counter, step: &mut Step) {
        self.misses.remove_request(&job.spec, step);
        job.number = counter.next(step);
        job.unix_seconds = step.unix_seconds();
        let jobs = if job.is_miss() {
            &mut self.misses
        } else {
            &mut self.skips
        };
        jobs.record(job, step);
        jobs.trim(self.limits.keys_max, EVICTIONS_MAX, step);
    }

    /// Returns the success that has the job's ID (R2), or else a higher `sequence` (R3).
    fn find_winner(&self, key: &str, job: &Job) -> Option<&Arc<PackedRun>> {
        let done = job
            .once
            .as_deref()
            .and_then(|id| self.successes_of(key, id).find(|run| !run.is_cleared));
        done.or_else(|| {
            let sequence = job.sequence?;
            self.highest_success(key)
                .filter(|run| run.head().sequence > Some(sequence))
        })
    }

    /// Returns the successes whose request had this ID, possibly twice. An evicted ID still counts for as long as its
    /// run has details.
    pub(super) fn successes_of<'a>(&'a self, key: &str, id: &str) -> impl Iterator<Item = &'a Arc<PackedRun>> {
        let recent = self.recent.of_key(key).iter().rev();
        let matching = recent.filter(move |run| run.is_success && run.head().id == Some(id));
        self.ids.requested_as(key, Some(id)).chain(matching)
    }

    pub(super) fn highest_success(&self, key: &str) -> Option<&Arc<PackedRun>> {
        let runs = self.recent.of_key(key).iter().chain(self.ids.highest(key));
        let ranked = runs.filter_map(|run| Some((run.sequence_rank()?, run)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, run)| run)
    }

    /// Returns true if an earlier attempt of this request was recorded as a skip or a run.
    fn has_record_of(&self, spec: &LockSpec) -> bool {
        let is_own = |run: &Arc<PackedRun>| {
            let head = run.head();
            spec.request_id.is_some() && head.request_id == spec.request_id && *head.owner == *spec.owner
        };
        self.skips.of_request(spec).is_some() || self.recent.of_key(&spec.key).iter().any(is_own)
    }

    /// Rejects a job whose success would add an ID that cannot be protected (R8).
    fn check_room(&mut self, spec: &LockSpec, job: &Job, clock: u32, step: &mut Step) -> Result<(), CommandError> {
        let key = &*spec.key;
        let adds_id = job.once.is_some() || (job.sequence.is_some() && self.ids.highest(key).is_none());
        if !adds_id || self.require_room(spec).is_ok() {
            return Ok(());
        }

        // A rejected request also counts as use of the key. Otherwise, a key that is full of IDs that nobody requests
        // anymore would reject every job until it has been idle for long enough.
        let latest = self.ids.of_key(key).next_back().cloned();
        if let Some(latest) = latest {
            self.renew_protection(&latest, clock, step);
        }
        self.require_room(spec)
    }

    fn require_room(&self, spec: &LockSpec) -> Result<(), CommandError> {
        let of_key = self.ids.protected_count(&spec.key);
        if let Some(limit) = self.limits.repeated_ids_per_key_max
            && of_key >= limit
        {
            let protected = self.ids.of_key(&spec.key).rev().take(of_key);
            if protected
                .filter(|run| u64::from(run.days.clock) > run.unix_seconds)
                .count()
                >= limit
            {
                return Err(CommandError::TooManyIdsOfKey { limit });
            }
        }

        let identity = self.limits.identity_of(&spec.owner);
        let is_largest = self
            .elsewhere
            .largest_identity
            .as_ref()
            .is_none_or(|largest| largest == identity);
        let ids = self.ids.counts() + self.elsewhere.ids;
        if self.limits.has_room(ids, of_key, is_largest) {
            return Ok(());
        }
        Err(CommandError::TooManyJobIds {
            of_key,
            of_server: self.limits.protected(ids),
            limit: self.limits.ids_max,
        })
    }

    /// Persists that this success was needed on the key's current day. Only requests for IDs start a day of the key.
    ///
    /// Bound: one write per ID and day. The record keeps its number, and so its position in the history.
    fn renew_protection(&mut self, run: &PackedRun, clock: u32, step: &mut Step) {
        let mut days = run.days;
        if run.head().id.is_some() {
            days = days.max(self.ids.days(run.key()));
        }
        days = days.with_use_at(clock);
        if days != run.days {
            let mut renewed = run.clone();
            renewed.days = days;
            self.put(renewed, step);
        }
        self.ids.note_use(run.key(), clock);
    }

    /// Persists a run, and puts it in place of its earlier version, which must have had the same record number or been
    /// deleted.
    pub(super) fn put(&mut self, run: PackedRun, step: &mut Step) {
        let run = Arc::new(run);
        step.put_record(NumberedRecord::Run(Arc::clone(&run)));
        if run.has_details {
            self.recent.put(&run);
        }
        if let Some(unneeded) = self.ids.put(run)
            && !unneeded.has_details
        {
            step.delete_record(unneeded.number);
        }
    }

    /// Evicts the details that exceed the limits, except that `spared` is not evicted as a whole (R1).
    pub(super) fn trim_details(&mut self, spared: &str, step: &mut Step) {
        let changes_end = step.changes.len() + EVICTIONS_MAX;
        while step.changes.len() < changes_end {
            if let Some(run) = self.recent.pop_excess_run() {
                self.drop_details(&run, step);
                self.mark_gap(run.key(), step);
            } else if let Some(runs) = self.recent.pop_excess_key(spared) {
                runs.iter().for_each(|run| self.drop_details(run, step));
            } else {
                return;
            }
        }
    }

    /// Reduces the record of a run that has left `recent` to its ID and sequence, or deletes it if `ids` has neither.
    fn drop_details(&mut self, run: &PackedRun, step: &mut Step) {
        if self.ids.version_of(run).is_none() {
            return step.delete_record(run.number);
        }
        let is_highest = self
            .ids
            .highest(run.key())
            .is_some_and(|highest| highest.token == run.token);
        let identity = self.limits.identity_of(run.head().owner);
        let mut minimal = run.unpack().without_details(identity);
        // A lower sequence skips nothing, and would only have to be rewritten when an operator lowers the highest.
        if !is_highest && !run.is_corrected {
            Arc::make_mut(&mut minimal.job).sequence = None;
        }
        self.put(PackedRun::new(&minimal), step);
    }

    /// Flags a key's latest run to show that earlier runs have been evicted.
    fn mark_gap(&mut self, key: &str, step: &mut Step) {
        if let Some(latest) = self.recent.of_key(key).last()
            && !latest.follows_gap
        {
            let mut marked = PackedRun::clone(latest);
            marked.follows_gap = true;
            self.put(marked, step);
        }
    }

    /// Returns this shard's part of a [`Census`](crate::job::Census) at this Unix time.
    pub fn census(&mut self, unix_seconds: u64) -> ShardCensus {
        self.ids.set_clock(short_time(unix_seconds));
        let has_excess_unrun = self.skips.len().max(self.misses.len()) > self.limits.keys_max;
        ShardCensus {
            has_excess_details: self.recent.has_excess() || has_excess_unrun || !self.unneeded.is_empty(),
            ..self.ids.census()
        }
    }

    pub fn set_ids_elsewhere(&mut self, elsewhere: IdsElsewhere) {
        self.elsewhere = elsewhere;
    }

    /// Implements [`Shard::trim_history`](crate::Shard::trim_history).
    pub(super) fn trim(&mut self, eviction: Eviction, step: &mut Step) -> Vec<ForgottenId> {
        let rest = self.unneeded.len().saturating_sub(EVICTIONS_MAX);
        self.unneeded
            .drain(rest..)
            .for_each(|number| step.delete_record(number));
        self.skips.trim(self.limits.keys_max, EVICTIONS_MAX, step);
        self.misses.trim(self.limits.keys_max, EVICTIONS_MAX, step);
        self.trim_details("", step);

        let evicted = core::iter::from_fn(|| self.ids.evict(eviction)).take(eviction.count_max.min(EVICTIONS_MAX));
        let forgotten = Vec::from_iter(evicted.filter(|id| !id.run.has_details));
        forgotten.iter().for_each(|id| step.delete_record(id.run.number));
        forgotten
    }

    /// Panics unless the indexes match the runs.
    pub(crate) fn check_invariants(&self) {
        self.recent.check_invariants();
        self.ids.check_invariants();
        for run in self.recent.with_prefix("").flatten() {
            assert!(self.ids.version_of(run).is_none_or(|entry| entry == run));
        }
    }
}

/// Returns the cause for skipping `job` in favor of this success.
fn skip_cause(job: &Job, success: &PackedRun) -> Cause {
    let winner = Winner::of_run(&success.unpack());
    if job.once.is_some() && winner.job.once == job.once {
        Cause::Done(winner)
    } else {
        Cause::Replaced(winner)
    }
}
