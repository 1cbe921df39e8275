//! Jobs in the model, which never forgets a success (R2, R3).

use std::sync::Arc;

use ticketlock_core::job::Job;
use ticketlock_core::types::RefusedReason;

use super::{Model, ModelEvent};

impl Model {
    fn successes_of(&self, key: &str) -> impl Iterator<Item = &Arc<Job>> {
        self.successes.iter().filter(move |it| *it.0 == *key).map(|it| &it.1)
    }

    fn is_done(&self, key: &str, job: &Job) -> bool {
        job.once.is_some() && self.successes_of(key).any(|it| it.once == job.once)
    }

    /// Returns the last event of a new request that must not run.
    pub(super) fn refusal_of_job(&self, key: &str, job: Option<&Job>) -> Option<ModelEvent> {
        if self.is_done(key, job?) {
            return Some(ModelEvent::AlreadyDone);
        }
        let (sequence, tickets) = (job?.sequence?, self.tickets.iter().filter(|it| *it.key == *key));
        let mut others = tickets.filter_map(|it| it.job.as_ref()).chain(self.successes_of(key));
        let is_outdated = others.any(|it| it.sequence > Some(sequence));
        is_outdated.then_some(ModelEvent::Refused(RefusedReason::Replaced))
    }

    pub(super) fn is_done_waiter(&self, index: usize) -> bool {
        let ticket = &self.tickets[index];
        ticket.hold.is_none() && ticket.job.as_ref().is_some_and(|job| self.is_done(&ticket.key, job))
    }

    pub(super) fn end_done_wait(&mut self, index: usize) {
        let ticket = self.tickets.remove(index);
        self.push_to_claims(&ticket, &ModelEvent::AlreadyDone);
        self.delete_outcome_if_queue_is_empty(&ticket.key);
        self.grant_waiters(&ticket.key, None);
    }
}
