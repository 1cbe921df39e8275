//! The steps that a store may forget in a power loss, and the pause that makes this safe (rules S1 to S3).
//!
//! The lists in this file name what may be forgotten. So an option or a record that is added later waits for its sync.

use alloc::vec::Vec;
use core::time::Duration;

use crate::command::LockRequest;
use crate::options::RequestOptions;
use crate::record::{Change, EndReason, Extra, TicketExtras};
use crate::shard::state::{Claim, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, OnDisconnect, Outcome, RefusedReason, SameOwner, Time, Token};

impl Shard {
    /// Lets [`Step::needs_sync`] tell which steps must not be forgotten, if leases up to `bound` may be (S1).
    pub fn set_unsynced_lease_max(&mut self, bound: Duration) {
        self.unsynced_lease_max = Some(bound);
    }

    /// Call this after a recovery from a store that may have forgotten steps, and after [`Shard::restore_extras`].
    /// `bound` is the one with which that store was written. Nothing is granted before `until`, which must be at least
    /// `bound` after the loss (S2).
    pub fn pause_after_loss(&mut self, bound: Duration, until: Time) {
        self.lost_lease_max = Some(bound);
        self.pause_end = Some(until);

        let in_doubt = Vec::from_iter(self.tickets_in_doubt());
        for index in in_doubt {
            // The client may have acknowledged its grant, and would not do that again.
            if let Some(hold) = &mut self.tickets[index].hold {
                hold.ack.acknowledge();
            }
        }

        for (_, key) in &mut self.keys {
            // A forgotten holder may have come in between.
            if let Some(pending) = &mut key.outcome {
                pending.outcome = Outcome::default();
            }
        }
    }

    /// As [`Shard::pause_after_loss`], for a store that has lost steps of any kind. All forgotten leases must have
    /// ended at `until`.
    #[doc(hidden)]
    pub fn pause_after_rollback(&mut self, until: Time) {
        self.is_rolled_back = true;
        self.pause_after_loss(Duration::MAX, until);
    }

    /// Ends the pause now, because no forgotten holder is at work any more. Tickets stay in doubt (S3). The step is
    /// appended as by [`Shard::apply_into`].
    #[doc(hidden)]
    pub fn end_pause(&mut self, now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, _| shard.resume_grants());
    }

    /// Returns true until the pause is over, and each ticket in doubt has ended or was confirmed by its client.
    #[must_use]
    pub fn has_doubts(&self) -> bool {
        self.pause_end.is_some() || self.tickets_in_doubt().next().is_some()
    }

    fn tickets_in_doubt(&self) -> impl Iterator<Item = TicketIndex> {
        let all = self.tickets.iter().map(|(index, _)| index);
        all.filter(|index| self.is_in_doubt(*index))
    }

    /// Returns true if the answer to a request would confirm a hold that is in doubt (S3). The caller must refuse it
    /// for now.
    #[must_use]
    #[inline]
    pub fn would_confirm_doubt(&self, request: &LockRequest) -> bool {
        if self.lost_lease_max.is_none() || request.attach_only {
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

    /// Returns true if the hold with this token may have been released (S3).
    #[must_use]
    pub fn is_token_in_doubt(&self, key: &str, token: Token) -> bool {
        self.find_hold(key, token).is_some_and(|index| self.is_in_doubt(index))
    }

    /// Returns true if the store may have forgotten the release of this holder, or the grant of this waiter.
    #[inline]
    pub(crate) fn is_in_doubt(&self, index: TicketIndex) -> bool {
        let Some(bound) = self.lost_lease_max else {
            return false;
        };
        let ticket = &self.tickets[index];
        // A manual hold has no client that could end a doubt.
        if ticket.seen_in == self.period || ticket.is_manual {
            return false;
        }
        self.is_rolled_back || self.may_be_forgotten(index, bound)
    }

    /// Returns the rest of the pause, if there is one.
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

    /// Makes the current step wait for its sync, unless this ticket may be forgotten.
    #[inline]
    pub(crate) fn sync_if_lasting(&self, index: TicketIndex, step: &mut Step) {
        if let Some(bound) = self.unsynced_lease_max
            && !self.may_be_forgotten(index, bound)
        {
            step.needs_sync = true;
        }
    }

    /// Makes the current step wait for its sync, if the store syncs in the background.
    #[inline]
    pub(crate) fn sync_step(&self, step: &mut Step) {
        step.needs_sync = self.unsynced_lease_max.is_some();
    }

    /// Makes the current step wait for its sync, unless all its changes may be forgotten. They begin at the index
    /// `first`.
    #[inline]
    pub(crate) fn sync_lasting_changes(&self, first: usize, step: &mut Step) {
        if self.unsynced_lease_max.is_none() {
            return;
        }
        let mut extras = step.extras.iter().rev().take_while(|(index, _)| *index >= first);
        let has_lasting_extra = extras.any(|(_, extra)| !is_transient_extra(extra));
        if has_lasting_extra || !step.changes[first..].iter().all(is_transient_change) {
            step.needs_sync = true;
        }
    }

    /// Returns true if all effects of a ticket end within `bound` after the last message from the server. Revokes and
    /// promotions do not count, because they must not end a doubt. Their records are synced.
    fn may_be_forgotten(&self, index: TicketIndex, bound: Duration) -> bool {
        let ticket = &self.tickets[index];
        if ticket.hold.as_ref().is_some_and(|hold| hold.longest_lease > bound) {
            return false;
        }
        // A recovery keeps each request for `recovery_grace` anyway.
        let grace_max = bound.max(self.config.recovery_grace);
        let is_plain = ticket.job.is_none() && !ticket.is_manual;
        let is_short = ticket.ttl <= bound && is_transient_spec(&ticket.spec, grace_max);
        is_plain && is_short && ticket.claims.iter().all(|claim| is_transient_claim(claim, grace_max))
    }
}

fn is_transient_claim(claim: &Claim, grace_max: Duration) -> bool {
    let harmless = RequestOptions {
        kept_by: claim.options.kept_by,
        ack_patience: claim.options.ack_patience,
        queues_again: claim.options.queues_again,
        session: claim.options.session.clone(),
        reports_detach: claim.options.reports_detach,
        enclosing: claim.options.enclosing.clone(),
        ..RequestOptions::default()
    };
    // The client of a stream that the server renews has no timer.
    !claim.is_kept_by_stream() && claim.options == harmless && is_transient_spec(&claim.spec, grace_max)
}

fn is_transient_spec(spec: &LockSpec, grace_max: Duration) -> bool {
    // The pattern names each field, so that none is overlooked.
    let LockSpec {
        on_disconnect,
        lock_delay,
        min_hold,
        newest,
        key: _,
        owner: _,
        request_id: _,
        mode: _,
        wait_timeout: _,
        same_owner: _,
        max_hold: _,
        metadata: _,
        client: _,
    } = spec;

    let has_long_grace = matches!(on_disconnect, OnDisconnect::Grace(grace) if *grace > grace_max);
    !has_long_grace && lock_delay.is_zero() && min_hold.is_zero() && !newest
}

/// Tickets are checked where they change, because their records do not show their streams.
fn is_transient_change(change: &Change) -> bool {
    match change {
        Change::PutTicket(_) | Change::PutOutcome(_) | Change::DeleteOutcome(_) | Change::DeleteEnd(_) => true,
        Change::DeleteTicket(_, end) => end.reason.as_ref().is_none_or(is_transient_end),
        Change::PutEnd(record) => is_transient_end(&record.end),
        Change::Mark(_) | Change::PutDelay(_) | Change::DeleteDelay(_) => false,
    }
}

/// Returns true if a waiter has left by itself. If it returns to the queue, it only takes a place there.
fn is_transient_end(end: &EndReason) -> bool {
    matches!(
        end,
        EndReason::Refused(RefusedReason::Cancelled | RefusedReason::WaitTimeout | RefusedReason::Disconnected)
    )
}

fn is_transient_extra(extra: &Extra) -> bool {
    let Extra::Ticket(extras) = extra else { return false };
    let harmless = TicketExtras {
        outcome_last_ticket: extras.outcome_last_ticket,
        // The step that detaches a lock asks for its sync itself.
        holder_states: extras.holder_states.clone(),
        ..TicketExtras::default()
    };
    *extras == harmless
}
