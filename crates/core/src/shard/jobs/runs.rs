//! Records each job's hold as a run, and evicts runs that exceed the limits (rule R1).

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::Unlock;
use crate::control::Notice;
use crate::job::{Interruption, Job, JobRecord, Run};
use crate::output::{Effect, FinishedRun, Step};
use crate::record::{NumberedRecord, TicketEnd};
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{Outcome, OutcomeStatus};

/// Bound: how many runs, `once` IDs and keys a new run can evict. It is more than one of each, so that the history
/// gradually shrinks after a limit is lowered.
const EVICTIONS_PER_INSERT_MAX: usize = 2;

impl Shard {
    /// Returns true if any waiter or holder is a job.
    #[must_use]
    #[inline]
    pub fn has_jobs(&self) -> bool {
        self.job_tickets > 0
    }

    /// Returns a key's retained runs, oldest first.
    #[must_use]
    pub fn runs_of(&self, key: &str) -> &[Arc<Run>] {
        self.runs.of_key(key).all()
    }

    /// Returns a key's retained runs that failed, oldest first.
    pub fn failures_of(&self, key: &str) -> impl DoubleEndedIterator<Item = &Arc<Run>> {
        self.runs.of_key(key).failures()
    }

    /// Like [`Shard::runs_of`], but yields the runs of each key with this prefix.
    pub fn runs_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<Run>]> {
        self.runs.with_prefix(prefix)
    }

    /// Returns true if the run history has reached its key limit, so entire keys may have been evicted.
    #[must_use]
    pub fn may_have_forgotten_keys(&self) -> bool {
        self.runs.is_full()
    }

    /// Given a key's retained runs, returns the Unix time in seconds up to which its history may have gaps from
    /// eviction, or `None` if it has none.
    #[must_use]
    pub fn runs_forgotten_until(&self, runs: &[Arc<Run>]) -> Option<u64> {
        // The most recent runs are retained regardless of their result, so there are no gaps among them.
        let first_of_latest = runs.get(runs.len().saturating_sub(self.runs.limits().runs_per_key_max))?;
        let has_gap = self.runs.of_key(&first_of_latest.spec.key).has_gap();
        has_gap.then_some(first_of_latest.unix_seconds)
    }

    /// Returns a summary of a key's job history.
    #[must_use]
    pub fn job_record(&self, key: &str) -> JobRecord {
        let runs = self.runs.of_key(key);
        let skips = self.skips_of(key);
        JobRecord {
            latest_success: runs.latest_success().cloned(),
            highest: runs.highest_success().cloned(),
            ids: runs.id_count(),
            latest_skip: skips.last().cloned(),
            skips: skips.len(),
            monitoring: None,
        }
    }

    /// Attaches `job` to a ticket that is not a job yet. Returns true if the ticket changed.
    pub(crate) fn adopt_job(&mut self, index: TicketIndex, job: Option<&Arc<Job>>) -> bool {
        let is_new = job.is_some() && self.tickets[index].job.is_none();
        if is_new {
            self.tickets[index].job = job.cloned();
            self.job_tickets += 1;
        }
        is_new
    }

    /// Saves the outcome of the job's own claim when that claim ends while re-entries keep the hold. Until it ends, the
    /// job's own claim is at index 0.
    pub(crate) fn keep_job_outcome(&mut self, index: TicketIndex, claim_index: usize, outcome: Outcome) {
        let ticket = &mut *self.tickets[index];
        if let Some(hold) = &mut ticket.hold
            && ticket.job.is_some()
            && claim_index == 0
            && hold.job_outcome.is_none()
        {
            hold.job_outcome = Some(Box::new(outcome));
        }
    }

    /// Returns the outcome of a hold whose last claim reported `last`. A re-entry can turn a job's result into a
    /// failure, but cannot overwrite a failure.
    #[inline]
    pub(crate) fn outcome_of_hold(&self, index: TicketIndex, last: Outcome) -> Outcome {
        match self.tickets[index].hold().job_outcome.as_deref() {
            Some(own) if own.status == OutcomeStatus::Failure => own.clone(),
            Some(own) if last.status == OutcomeStatus::Unspecified => own.clone(),
            _ => last,
        }
    }

    /// Determines whether a job that unlocks with this `status` was interrupted by a deliberate stop or an operator's
    /// revoke.
    #[inline]
    pub(crate) fn interruption_of(&self, index: TicketIndex, unlock: &Unlock, status: OutcomeStatus) -> Interruption {
        let ticket = &self.tickets[index];
        let Some(job) = &ticket.job else {
            return Interruption::default();
        };
        let is_success = status == OutcomeStatus::Success;
        // A success that causes later jobs to be skipped must not be reported as interrupted.
        if self.has_job_failed(index) || (is_success && job.has_conditions()) {
            return Interruption::default();
        }

        let mut revoked = None;
        if let Some(pending) = self.revokes.get(&ticket.hold().token)
            && unlock.is_stopped_by_revoke.unwrap_or(!is_success || unlock.is_stopped)
        {
            let notice = Notice::new(Arc::clone(&pending.revoke.by), Arc::clone(&pending.revoke.message));
            revoked = Some(Arc::new(notice));
        }
        Interruption {
            is_stopped: unlock.is_stopped && !job.has_conditions(),
            revoked,
        }
    }

    /// Returns true if the job's own claim ended with a failure. Stopping a re-entry later must not mask that failure.
    fn has_job_failed(&self, index: TicketIndex) -> bool {
        let own = self.tickets[index].hold().job_outcome.as_deref();
        own.is_some_and(|own| own.status == OutcomeStatus::Failure)
    }

    /// Records a job's hold as a run. Call this immediately after publishing the end of the hold, because the run is
    /// attached to that event.
    pub(crate) fn record_run(
        &mut self,
        index: TicketIndex,
        job: Arc<Job>,
        end: &TicketEnd,
        interruption: Interruption,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let key = Arc::clone(&ticket.spec.key);
        let earlier = self.runs.of_key(&key);
        let mut run = Run {
            ticket: ticket.id,
            token: ticket.hold().token,
            unix_seconds: step.unix_seconds(),
            follows_gap: match earlier.all() {
                [] => self.runs.is_full(),
                _ => earlier.has_gap(),
            },
            is_stopped: interruption.is_stopped,
            revoked: interruption.revoked,
            members: self.members_of(&key, ticket.hold().token, ticket.hold().permit_slot),
            ..Run::new(Arc::clone(&ticket.spec), job, end.clone())
        };
        // A failure does not count as use of the key. It can abort a pass before the other IDs are requested (R7).
        if run.has_id() {
            run.days = earlier.days().with_use_at(step.unix_seconds());
        }
        let run = self.put_run(run, step);

        let mut finished = FinishedRun {
            run: Arc::clone(&run),
            forgotten_keys: Vec::new(),
            forgotten_ids: Vec::new(),
        };
        for _ in 0..EVICTIONS_PER_INSERT_MAX {
            self.evict_excess(&key, &mut finished, step);
        }

        if run.is_binding() {
            self.dismiss_waiters_after(&run, self.tickets[index].key, step.now);
        }

        // `mark_gap` may have replaced the record.
        let stored = self.runs_of(&key).last().filter(|latest| latest.token == run.token);
        finished.run = stored.cloned().unwrap_or(run);
        if let Some(Effect::Publish(end_of_hold)) = step.effects.back_mut() {
            end_of_hold.finished = Some(Arc::new(finished));
        }
    }

    /// Persists a run under a new record number, replacing any run with the same token.
    pub(crate) fn put_run(&mut self, mut run: Run, step: &mut Step) -> Arc<Run> {
        run.number = self.counter.next(step);
        let run = Arc::new(run);
        if let Some(replaced) = self.runs.insert(Arc::clone(&run), step.unix_seconds()) {
            step.delete_record(replaced.number);
        }
        step.put_record(NumberedRecord::Run(Arc::clone(&run)));
        run
    }

    /// Evicts at most one run of `key`, one `once` ID and one other key, each only if its limit is exceeded. Reports
    /// the evicted IDs, and an evicted key that had a binding run, in `finished`.
    fn evict_excess(&mut self, key: &Arc<str>, finished: &mut FinishedRun, step: &mut Step) {
        let mut forgotten = Vec::new();
        forgotten.extend(self.runs.remove_excess_run(key));
        forgotten.extend(self.runs.remove_excess_id());
        for run in &forgotten {
            self.mark_gap(&run.spec.key, step);
            if run.has_id() {
                finished.forgotten_ids.push(Arc::clone(run));
            }
        }

        if let Some(runs) = self.runs.remove_excess_key(key) {
            if let Some(binding) = runs.iter().find(|run| run.is_binding()) {
                finished.forgotten_keys.push(Arc::clone(&binding.spec.key));
            }
            forgotten.extend(runs);
        }

        for run in forgotten {
            step.delete_record(run.number);
        }
    }

    /// Flags a key's latest run to show that earlier runs have been evicted.
    fn mark_gap(&mut self, key: &str, step: &mut Step) {
        if let Some(latest) = self.runs_of(key).last()
            && !latest.follows_gap
        {
            let mut marked = Run::clone(latest);
            marked.follows_gap = true;
            self.put_run(marked, step);
        }
    }
}
