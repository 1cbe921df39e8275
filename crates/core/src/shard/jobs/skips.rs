//! Skips jobs that another request or an earlier run has made obsolete, and records the skips (rules R2 to R4).

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::cause::{Cause, Winner, WinnerState};
use crate::command::{CommandError, LockRequest};
use crate::job::{Job, Run, UnrunJob};
use crate::output::{Refused, Step};
use crate::record::NumberedRecord;
use crate::shard::Shard;
use crate::shard::lock::state::{KeyIndex, TicketIndex};
use crate::types::{LockSpec, RefusedReason, Time};

/// Bound: how many waiters are checked after a successful run. The rest are checked when they reach the head of the
/// queue.
const WAITERS_CHECKED_MAX: usize = 1_000;
/// Bound: how many old skips a new one can evict. More than one, so that the history shrinks after its limit is
/// lowered.
const EVICTIONS_PER_INSERT_MAX: usize = 2;

impl Shard {
    /// Returns a key's recently skipped jobs, oldest first.
    #[must_use]
    pub fn skips_of(&self, key: &str) -> &[Arc<UnrunJob>] {
        self.skips.of_key(key)
    }

    /// Returns the recently skipped jobs of all keys with this prefix.
    pub fn skips_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<UnrunJob>> {
        self.skips.with_prefix(prefix)
    }

    /// Returns the Unix time, in seconds, up to which skips and misses may have been evicted. `kept` must yield the
    /// retained skips and misses of the keys being queried.
    pub fn skips_forgotten_until<'a>(&self, kept: impl Iterator<Item = &'a Arc<UnrunJob>>) -> Option<u64> {
        let mut oldest = Vec::new();
        for memory in [&self.skips, &self.misses] {
            oldest.extend(memory.oldest_if_full(self.runs.limits().keys_max));
        }
        for skip in kept.filter(|skip| skip.follows_gap) {
            let memory = if skip.is_miss() { &self.misses } else { &self.skips };
            oldest.extend(memory.of_key(&skip.spec.key).first());
        }
        oldest.iter().map(|skip| skip.unix_seconds).max()
    }

    /// Checks whether a new job must be skipped. If so, records the skip and returns the cause: an earlier run, or a
    /// waiter or holder with a higher `sequence`.
    pub(crate) fn skip_new_job(&mut self, spec: &Arc<LockSpec>, job: &Arc<Job>, step: &mut Step) -> Option<Arc<Cause>> {
        let runs = self.runs.of_key(&spec.key);
        let done = job.once.as_ref().and_then(|id| runs.success_of(id)).cloned();
        let from_runs = skip_cause(job, done.as_ref(), runs.highest_success());
        let cause = Arc::new(from_runs.or_else(|| self.find_higher_sequence(&spec.key, job))?);

        // Do not record a retry. Its first attempt was either already recorded as a skip, or is the successful run
        // itself.
        let skipped = self.skips_of(&spec.key).iter().map(|skip| &skip.spec);
        let recent = runs.recent(self.runs.limits().runs_per_key_max);
        let own_runs = recent.iter().chain(&done).chain(runs.highest_success());
        let mut earlier = skipped.chain(own_runs.map(|run| &run.spec));
        let is_same = |other: &Arc<LockSpec>| other.request_id == spec.request_id && other.owner == spec.owner;
        let is_retry = spec.request_id.is_some() && earlier.any(is_same);
        if !is_retry {
            let skip = UnrunJob::new(Arc::clone(spec), Arc::clone(job), Arc::clone(&cause));
            self.record_skip(skip, step);
        }
        if let Some(done) = &done {
            self.protect_requested_id(done, step);
        }
        Some(cause)
    }

    /// Returns the cause for skipping `job` if the key's `newest` waiter or first holder has a higher `sequence` (R3).
    fn find_higher_sequence(&self, key: &str, job: &Job) -> Option<Cause> {
        let sequence = job.sequence?;
        let key = &self.keys[self.find_key(key)?];

        for index in [key.queue.newest(), key.holders.head()].into_iter().flatten() {
            let rival = &self.tickets[index];
            if let Some(rival_job) = &rival.job
                && rival_job.sequence.is_some_and(|higher| higher > sequence)
            {
                let state = match rival.hold {
                    Some(_) => WinnerState::Running,
                    None => WinnerState::Waiting,
                };
                let winner = Winner::of_request(&rival.spec, Arc::clone(rival_job), state);
                return Some(Cause::Replaced(winner));
            }
        }
        None
    }

    /// Removes the key's `newest` waiter, if any, in favor of a newer request that also sets `newest` (Q6).
    pub(crate) fn replace_older(&mut self, newer: &LockSpec, job: Option<&Arc<Job>>, step: &mut Step) {
        let Some(index) = self.newest_waiter(&newer.key) else {
            return;
        };
        let older_sequence = self.tickets[index].job.as_ref().and_then(|older| older.sequence);
        // The cause includes the newer job's conditions only if both requests have a `sequence` and the newer one's is
        // higher. Otherwise, the newer request wins only because it arrived later.
        let higher = job.filter(|job| older_sequence.is_some() && job.sequence > older_sequence);
        let winner = Winner::of_request(newer, higher.cloned().unwrap_or_default(), WinnerState::Waiting);
        self.skip_waiter(index, Cause::Replaced(winner), step);
    }

    /// Returns the key's waiter that set `newest`, if any (Q6).
    pub(crate) fn newest_waiter(&self, key: &str) -> Option<TicketIndex> {
        let key = self.find_key(key)?;
        self.keys[key].queue.newest()
    }

    /// Returns the cause for skipping a waiting job, if a successful run on its key has made it obsolete.
    fn check_waiter(&self, index: TicketIndex) -> Option<Cause> {
        let ticket = &self.tickets[index];
        let job = ticket.job.as_ref()?;
        let runs = self.runs.of_key(&ticket.spec.key);
        let done = job.once.as_ref().and_then(|id| runs.success_of(id));
        skip_cause(job, done, runs.highest_success())
    }

    /// Dismisses the waiters whose jobs this successful run has made obsolete. Only the first `WAITERS_CHECKED_MAX` are
    /// checked.
    pub(crate) fn dismiss_waiters_after(&mut self, success: &Arc<Run>, key: KeyIndex, now: Time) {
        let mut obsolete = Vec::new();
        for (index, waiter) in self.keys[key].queue.iter(&self.tickets).take(WAITERS_CHECKED_MAX) {
            if let Some(job) = &waiter.job
                && skip_cause(job, Some(success), Some(success)).is_some()
            {
                obsolete.push(index);
            }
        }
        for index in obsolete {
            self.dismiss(index, now);
        }
    }

    /// Dismisses a waiter if its job is obsolete. Returns true in that case, and the waiter must not be granted.
    pub(crate) fn dismiss_if_obsolete(&mut self, index: TicketIndex, now: Time) -> bool {
        let is_obsolete = self.check_waiter(index).is_some();
        if is_obsolete {
            self.dismiss(index, now);
        }
        is_obsolete
    }

    /// Schedules a waiter for removal by making its timer due now. Deferring the removal keeps the current step
    /// bounded.
    pub(crate) fn dismiss(&mut self, index: TicketIndex, now: Time) {
        self.tickets[index].wait.is_dismissed = true;
        self.arm_ticket_timer(index, now);
    }

    /// Removes a waiter if its job is obsolete, and returns true if it did. A dismissed waiter is checked again,
    /// because the run that made it obsolete may have been evicted since.
    pub(crate) fn skip_if_obsolete(&mut self, index: TicketIndex, step: &mut Step) -> bool {
        self.tickets[index].wait.is_dismissed = false;
        let Some(cause) = self.check_waiter(index) else {
            return false;
        };
        self.skip_waiter(index, cause, step);
        true
    }

    /// Removes a waiter in favor of another request.
    fn skip_waiter(&mut self, index: TicketIndex, cause: Cause, step: &mut Step) {
        let refused = Refused::because(RefusedReason::Skipped, Some(Arc::new(cause)));
        self.end_wait_because(index, refused, step);
    }

    /// Records a skip or a miss. The shard retains up to `keys_max` of each kind, which is also its limit on keys with
    /// runs (R4, R6).
    pub(crate) fn record_skip(&mut self, mut skip: UnrunJob, step: &mut Step) {
        self.delete_earlier_miss(&skip.spec, step);
        skip.number = self.counter.next(step);
        skip.unix_seconds = step.unix_seconds();
        let key = Arc::clone(&skip.spec.key);
        let memory = if skip.is_miss() {
            &mut self.misses
        } else {
            &mut self.skips
        };
        skip.follows_gap = memory.is_key_full(&key);

        let skip = Arc::new(skip);
        memory.insert(Arc::clone(&skip));
        step.put_record(NumberedRecord::Unrun(skip));
        for _ in 0..EVICTIONS_PER_INSERT_MAX {
            if let Some(number) = memory.remove_excess(&key, self.runs.limits().keys_max) {
                step.delete_record(number);
            }
        }
    }

    /// Skips the request if it is a job that must not run, and returns why (R2 to R4).
    #[inline]
    pub(crate) fn check_job(&mut self, request: &LockRequest, step: &mut Step) -> Option<Refused> {
        let job = request.options.job.as_ref()?;
        let cause = self.skip_new_job(&request.spec, job, step)?;
        Some(Refused::because(RefusedReason::Skipped, Some(cause)))
    }

    /// Rejects the request if it is a job whose `once` ID cannot be retained (R7).
    #[inline]
    pub(crate) fn check_job_id(&mut self, request: &LockRequest, step: &mut Step) -> Result<(), CommandError> {
        match &request.options.job {
            Some(job) => self.check_room_for_id(&request.spec.key, job, step),
            None => Ok(()),
        }
    }
}

/// Returns the cause for skipping `job`, if the successful run `done` has its ID (R2), or the successful run `highest`
/// has a higher `sequence` (R3).
fn skip_cause(job: &Job, done: Option<&Arc<Run>>, highest: Option<&Arc<Run>>) -> Option<Cause> {
    if let Some(done) = done
        && job.once.is_some()
        && done.job.once == job.once
    {
        return Some(Cause::Done(Winner::of_run(done)));
    }
    let sequence = job.sequence?;
    let highest = highest?;
    if highest.job.sequence? <= sequence {
        return None;
    }
    Some(Cause::Replaced(Winner::of_run(highest)))
}
