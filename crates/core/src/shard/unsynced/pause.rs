//! Pauses grants after the store may have lost locks, and tracks the recovered tickets that are in doubt (rules S2, S3).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::cause::Cause;
use crate::command::LockRequest;
use crate::output::Step;
use crate::recovery::{GrantPause, Loss};
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{Outcome, SameOwner, Time, Token};

impl Shard {
    /// Pauses grants after a recovery from a store that may have lost locks (S2). All records must be restored by now.
    pub(crate) fn start_pause(&mut self, pause: GrantPause) {
        self.pause_end = Some(pause.end);
        if pause.loss == Loss::Restore {
            return;
        }
        self.loss = Some(pause.loss);

        let in_doubt = Vec::from_iter(self.tickets_in_doubt());
        for index in in_doubt {
            // The store may have lost the client's ack, and the client would not resend it.
            if let Some(hold) = &mut self.tickets[index].hold {
                hold.ack.acknowledge();
            }
        }

        for (_, key) in &mut self.keys {
            // The outcome may be stale, because the store may have lost a later hold.
            if let Some(pending) = &mut key.outcome {
                pending.outcome = Outcome::default();
            }
        }
    }

    /// Ends the grant pause early, once no holder of a lost grant is still at work. Tickets remain in doubt (S3).
    /// Appends a step like [`Shard::apply`].
    pub fn end_pause(&mut self, now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, _| shard.resume_grants());
    }

    /// Returns true while grants are paused or any ticket is still in doubt (S3).
    #[must_use]
    pub fn has_doubts(&self) -> bool {
        self.pause_end.is_some() || self.tickets_in_doubt().next().is_some()
    }

    fn tickets_in_doubt(&self) -> impl Iterator<Item = TicketIndex> {
        let all = self.tickets.iter().map(|(index, _)| index);
        all.filter(|index| self.is_in_doubt(*index))
    }

    /// Returns true if answering this request would confirm a hold that is in doubt (S3). The caller must reject the
    /// request until the doubt is resolved.
    #[must_use]
    #[inline]
    pub fn would_confirm_doubt(&self, request: &LockRequest) -> bool {
        if self.loss.is_none() || request.attach_only {
            return false;
        }
        let spec = &request.spec;
        let ticket = match self.find_request(self.identity_of(spec)) {
            Some((index, _)) => Some(index),
            None if spec.same_owner != SameOwner::Wait => self.find_holder(&spec.key, &spec.owner),
            None => None,
        };
        ticket.is_some_and(|index| self.tickets[index].hold.is_some() && self.is_in_doubt(index))
    }

    /// Returns true if the hold with this token is in doubt, because the store may have lost its unlock (S3).
    #[must_use]
    pub fn is_token_in_doubt(&self, key: &str, token: Token) -> bool {
        self.find_hold(key, token).is_some_and(|index| self.is_in_doubt(index))
    }

    /// Returns true if the store may have lost this holder's unlock or this waiter's grant.
    #[inline]
    pub(crate) fn is_in_doubt(&self, index: TicketIndex) -> bool {
        let Some(loss) = self.loss else {
            return false;
        };
        let ticket = &self.tickets[index];
        // A manual hold is never in doubt, because it has no client that could resolve the doubt.
        if ticket.seen_in == self.period || ticket.spec.is_manual {
            return false;
        }
        match loss {
            Loss::Restore => false,
            Loss::Unsynced { lease_max } => self.is_safe_to_lose(index, lease_max),
            Loss::Rollback => true,
        }
    }

    /// Returns the time left in the grant pause, or `None` if grants are not paused.
    #[inline]
    pub(crate) fn pause_left(&self, now: Time) -> Option<Duration> {
        self.pause_end.map(|end| end.since(now))
    }

    pub(crate) fn end_due_pause(&mut self, now: Time) {
        if self.pause_end.is_some_and(|end| end <= now) {
            self.resume_grants();
        }
    }

    fn resume_grants(&mut self) {
        if self.pause_end.take().is_some() {
            self.revisit_contended_keys(|_| true);
        }
    }

    /// Returns the freeze or grant pause that would block a new request for this key, if any.
    pub(crate) fn busy_cause(&self, key: &str) -> Option<Arc<Cause>> {
        self.frozen_cause(key).or_else(|| self.paused_cause())
    }

    pub(crate) fn paused_cause(&self) -> Option<Arc<Cause>> {
        self.pause_end.map(|_| Arc::new(Cause::Paused))
    }
}
