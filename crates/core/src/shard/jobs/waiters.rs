//! Admits new jobs, and skips waiting ones that another request or a success has made obsolete (rules Q6, R2 to R4).

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::cause::{Cause, Winner, WinnerState};
use crate::command::{CommandError, LockRequest};
use crate::job::Job;
use crate::output::{Refused, Step};
use crate::shard::Shard;
use crate::shard::lock::state::{KeyIndex, TicketIndex};
use crate::types::{LockSpec, RefusedReason, Time};

/// Bound: how many waiters are checked after a successful run. The rest are checked when they reach the head of the
/// queue.
const WAITERS_CHECKED_MAX: usize = 1_000;

impl Shard {
    /// Returns why a new request is skipped, if it is a job that must not run. Fails if there is no room for its ID.
    #[inline]
    pub(crate) fn admit_job(
        &mut self,
        request: &LockRequest,
        step: &mut Step,
    ) -> Result<Option<Refused>, CommandError> {
        match &request.options.job {
            Some(job) => self.check_new_job(request, job, step),
            None => Ok(None),
        }
    }

    // Out of line, so that a plain lock does not pay for this function's stack frame.
    #[inline(never)]
    fn check_new_job(
        &mut self,
        request: &LockRequest,
        job: &Arc<Job>,
        step: &mut Step,
    ) -> Result<Option<Refused>, CommandError> {
        let rival = self.find_higher_sequence(&request.spec.key, job);
        let cause = self.jobs.admit(request, job, rival, &mut self.counter, step)?;
        Ok(cause.map(|cause| Refused::because(RefusedReason::Skipped, Some(cause))))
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

    /// Makes a new ticket a job if its request is one. Its result will replace the miss of an earlier attempt (R6).
    #[inline]
    pub(crate) fn start_job(&mut self, index: TicketIndex, request: &LockRequest, step: &mut Step) {
        if self.adopt_job(index, request.options.job.as_ref()) {
            self.jobs.misses.remove_request(&request.spec, step);
        }
    }

    /// Returns the key's `newest` waiter or first holder if it has a higher `sequence` than `job` (R3).
    fn find_higher_sequence(&self, key: &str, job: &Job) -> Option<Winner> {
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
                return Some(Winner::of_request(&rival.spec, Arc::clone(rival_job), state));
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

    fn check_waiter(&self, index: TicketIndex) -> Option<Cause> {
        let ticket = &self.tickets[index];
        self.jobs.check_waiter(&ticket.spec.key, ticket.job.as_ref()?)
    }

    /// Dismisses the waiters whose jobs a success with these conditions has made obsolete.
    pub(super) fn dismiss_waiters_after(&mut self, success: &Job, key: KeyIndex, now: Time) {
        let is_obsolete = |job: &Arc<Job>| {
            let is_done = job.once.is_some() && job.once == success.once;
            is_done || (job.sequence.is_some() && job.sequence < success.sequence)
        };
        let waiters = self.keys[key].queue.iter(&self.tickets).take(WAITERS_CHECKED_MAX);
        let obsolete = waiters.filter(|(_, waiter)| waiter.job.as_ref().is_some_and(is_obsolete));
        for index in Vec::from_iter(obsolete.map(|(index, _)| index)) {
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
}
