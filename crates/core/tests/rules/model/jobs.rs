//! Jobs in the model, which only forgets a success if an operator says so (R2 to R5).

use std::sync::Arc;

use ticketlock_core::command::LockRequest;
use ticketlock_core::job::{Forget, Job};
use ticketlock_core::types::RefusedReason;

use super::{Model, ModelEvent, ModelTicket};

const SKIPS_PER_KEY_MAX: usize = 10;

pub struct ModelSuccess {
    key: Arc<str>,
    owner: Arc<str>,
    requested: Arc<Job>,
    /// The conditions after all corrections.
    job: Job,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ModelSkip {
    pub key: Arc<str>,
    pub owner: Arc<str>,
    /// The owner of the request or the run that has won.
    pub winner: Arc<str>,
    pub is_done: bool,
}

impl Model {
    pub(super) fn record_success(&mut self, ticket: &ModelTicket) {
        if let Some(job) = &ticket.job {
            self.successes.push(ModelSuccess {
                key: ticket.key.clone(),
                owner: ticket.owner.clone(),
                requested: job.clone(),
                job: Job::clone(job),
            });
        }
    }

    fn successes_of(&self, key: &str) -> impl Iterator<Item = &ModelSuccess> {
        self.successes.iter().filter(move |success| *success.key == *key)
    }

    fn highest_success(&self, key: &str) -> Option<&ModelSuccess> {
        self.successes_of(key).max_by_key(|success| success.job.sequence)
    }

    /// Returns the owner that has done this job.
    fn done_by(&self, key: &str, job: &Job) -> Option<Arc<str>> {
        job.once.as_ref()?;
        let success = self.successes_of(key).find(|success| success.job.once == job.once)?;
        Some(success.owner.clone())
    }

    /// Returns the owner of a higher number: that of a success, or else of a waiter, or else of the holder.
    fn outdated_by(&self, key: &str, job: &Job) -> Option<Arc<str>> {
        job.sequence?;
        if let Some(highest) = self.highest_success(key)
            && highest.job.sequence > job.sequence
        {
            return Some(highest.owner.clone());
        }
        let is_higher = |ticket: &&ModelTicket| ticket.job.as_ref().is_some_and(|other| other.sequence > job.sequence);
        let rivals = self.queue(key).into_iter().chain(self.holders(key));
        let rival = rivals.map(|index| &self.tickets[index]).find(is_higher)?;
        Some(rival.owner.clone())
    }

    /// Records the skip of a new request that must not run, and returns its last event.
    pub(super) fn skip_new_job(&mut self, request: &LockRequest) -> Option<ModelEvent> {
        let key = &request.spec.key;
        let job = request.options.job.as_deref()?;
        let done_by = self.done_by(key, job);
        let is_done = done_by.is_some();
        let winner = done_by.or_else(|| self.outdated_by(key, job))?;
        self.skips.push(ModelSkip {
            key: key.clone(),
            owner: request.spec.owner.clone(),
            winner,
            is_done,
        });
        if is_done {
            return Some(ModelEvent::AlreadyDone);
        }
        Some(ModelEvent::Refused(RefusedReason::Skipped))
    }

    /// Ends a wait in favour of a newer request (Q6).
    pub(super) fn replace_waiter(&mut self, index: usize, winner: &Arc<str>) {
        let ticket = &self.tickets[index];
        if ticket.job.is_some() {
            self.skips.push(ModelSkip {
                key: ticket.key.clone(),
                owner: ticket.owner.clone(),
                winner: winner.clone(),
                is_done: false,
            });
        }
        self.end_wait(index, RefusedReason::Skipped);
    }

    pub(super) fn is_done_waiter(&self, index: usize) -> bool {
        let ticket = &self.tickets[index];
        let is_done = |job: &Arc<Job>| self.done_by(&ticket.key, job).is_some();
        ticket.hold.is_none() && ticket.job.as_ref().is_some_and(is_done)
    }

    pub(super) fn end_done_wait(&mut self, index: usize) {
        let ticket = self.tickets.remove(index);
        self.skips.push(ModelSkip {
            key: ticket.key.clone(),
            owner: ticket.owner.clone(),
            winner: self.done_by(&ticket.key, ticket.job.as_ref().unwrap()).unwrap(),
            is_done: true,
        });
        self.push_to_claims(&ticket, &ModelEvent::AlreadyDone);
        self.delete_outcome_if_queue_is_empty(&ticket.key);
        self.grant_waiters(&ticket.key, None);
    }

    pub fn latest_skips(&self, key: &str) -> Vec<ModelSkip> {
        let mut skips = Vec::from_iter(self.skips.iter().filter(|skip| *skip.key == *key).cloned());
        skips.split_off(skips.len().saturating_sub(SKIPS_PER_KEY_MAX))
    }

    /// Returns true if this call or an earlier one has corrected a success as requested.
    pub(super) fn forget(&mut self, key: &str, what: &Forget) -> bool {
        for success in self.successes.iter_mut().filter(|success| *success.key == *key) {
            let job = &mut success.job;
            match what {
                Forget::Once(id) if job.once.as_ref() == Some(id) => job.once = None,
                Forget::Above(number) => job.sequence = job.sequence.min(Some(*number)),
                _ => {}
            }
        }
        match what {
            Forget::Once(id) => self
                .successes_of(key)
                .any(|success| success.requested.once.as_ref() == Some(id)),
            Forget::Above(number) => self.highest_success(key).is_some_and(|highest| {
                highest.job.sequence == Some(*number) && highest.requested.sequence != Some(*number)
            }),
        }
    }
}
