//! Records how a job ended: as a run, a skip or a miss (rules R1, R4, R6).

use alloc::boxed::Box;
use alloc::sync::Arc;

use crate::cause::{Cause, Miss};
use crate::command::{LockRequest, Unlock};
use crate::control::Notice;
use crate::job::{Interruption, Job, Run, UnrunJob};
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{EndReason, Outcome, OutcomeStatus, RefusedReason, TicketEnd};

impl Shard {
    /// Records the hold that is ending as a run, and returns it. Returns `None` if the ticket is not a job.
    #[inline]
    pub(crate) fn record_run(
        &mut self,
        index: TicketIndex,
        end: &TicketEnd,
        interruption: Interruption,
        step: &mut Step,
    ) -> Option<Arc<Run>> {
        let job = self.tickets[index].job.clone()?;
        Some(self.record_run_of(job, index, end, interruption, step))
    }

    // Out of line, so that a plain lock does not pay for this function's stack frame.
    #[inline(never)]
    fn record_run_of(
        &mut self,
        job: Arc<Job>,
        index: TicketIndex,
        end: &TicketEnd,
        interruption: Interruption,
        step: &mut Step,
    ) -> Arc<Run> {
        let ticket = &self.tickets[index];
        let hold = ticket.hold();
        let run = Run {
            ticket: ticket.id,
            token: hold.token,
            is_stopped: interruption.is_stopped,
            revoked: interruption.revoked,
            members: self.members_of(&ticket.spec.key, hold.token, hold.permit_slot),
            ..Run::new(Arc::clone(&ticket.spec), job, end.clone())
        };

        let run = self.jobs.record_run(run, &mut self.counter, step);
        if run.is_success() && run.job.has_conditions() {
            self.dismiss_waiters_after(&run.job, self.tickets[index].key, step.now);
        }
        Arc::new(run)
    }

    /// Records a job whose ticket ends without a run: as a skip if another request or run made it unnecessary, and
    /// otherwise as a miss. Does nothing if the ticket is not a job.
    pub(crate) fn record_end_without_run(
        &mut self,
        index: TicketIndex,
        end: &TicketEnd,
        cause: Option<&Arc<Cause>>,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let (Some(job), Some(reason)) = (&ticket.job, &end.reason) else {
            return;
        };

        let cause = match cause {
            Some(cause) if cause.winner().is_some() => Arc::clone(cause),
            _ => Arc::new(Cause::Missed(Miss {
                reason: reason.clone(),
                cause: cause.cloned(),
                token: ticket.hold.as_ref().map(|hold| hold.token),
            })),
        };
        let unrun = UnrunJob {
            ticket: ticket.id,
            waited: end.lasted,
            ..UnrunJob::new(Arc::clone(&ticket.spec), Arc::clone(job), cause)
        };
        self.jobs.record_unrun(unrun, &mut self.counter, step);
    }

    /// Records a miss for a job that is rejected because it would have to wait. Does nothing if the request is not a
    /// job.
    pub(crate) fn record_busy(&mut self, request: &LockRequest, step: &mut Step) {
        let Some(job) = &request.options.job else { return };
        let spec = &request.spec;
        let cause = Cause::Missed(Miss {
            cause: self.busy_cause(&spec.key),
            ..Miss::new(EndReason::Refused(RefusedReason::WouldWait))
        });

        let earlier = self.jobs.misses.of_request(spec);
        let is_retry = earlier.is_some_and(|earlier| *earlier.cause == cause && earlier.job == *job);
        if !is_retry {
            let miss = UnrunJob::new(Arc::clone(spec), Arc::clone(job), Arc::new(cause));
            self.jobs.record_unrun(miss, &mut self.counter, step);
        }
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
}
