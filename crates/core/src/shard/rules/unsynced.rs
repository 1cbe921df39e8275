//! Decides which steps can be released before their fsync, and pauses grants after a power loss that may have dropped
//! them (rules S1 to S3).
//!
//! The checks in this file are allowlists of what is safe to lose, so any option or record type added later waits for
//! fsync by default.

use alloc::vec::Vec;
use core::time::Duration;

use crate::command::LockRequest;
use crate::options::LockOptions;
use crate::record::{Change, EndReason, HoldRecord, TicketRecord};
use crate::recovery::{GrantPause, Loss};
use crate::shard::state::{Claim, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, OnDisconnect, Outcome, RefusedReason, SameOwner, Time, Token};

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

    /// Makes the current step wait for fsync, unless changes to this ticket are safe to lose.
    #[inline]
    pub(crate) fn sync_unless_safe_to_lose(&self, index: TicketIndex, step: &mut Step) {
        if let Some(bound) = self.config.unsynced_lease_max
            && !self.is_safe_to_lose(index, bound)
        {
            step.needs_sync = true;
        }
    }

    /// Makes the current step wait for fsync, if the store uses background fsync.
    #[inline]
    pub(crate) fn sync_step(&self, step: &mut Step) {
        step.needs_sync = self.config.unsynced_lease_max.is_some();
    }

    /// Makes the current step wait for fsync, unless all of its changes are safe to lose. `first` is the index of its
    /// first change in `step.changes`.
    #[inline]
    pub(crate) fn sync_unless_changes_safe_to_lose(&self, first: usize, step: &mut Step) {
        if self.config.unsynced_lease_max.is_some() && !step.changes[first..].iter().all(is_transient_change) {
            step.needs_sync = true;
        }
    }

    /// Returns true if changes to a ticket are safe to lose, because all of its effects expire within `bound` of the
    /// server's last message. Revokes and promotions are ignored here, because they must not take a ticket out of
    /// doubt. Their records always wait for fsync.
    fn is_safe_to_lose(&self, index: TicketIndex, bound: Duration) -> bool {
        let ticket = &self.tickets[index];
        if ticket.hold.as_ref().is_some_and(|hold| hold.longest_lease > bound) {
            return false;
        }
        // A recovery keeps every request for `recovery_grace` anyway.
        let grace_max = bound.max(self.config.recovery_grace);
        let is_plain = ticket.job.is_none();
        let is_short = ticket.ttl <= bound && is_transient_spec(&ticket.spec, grace_max);
        is_plain && is_short && ticket.claims.iter().all(|claim| is_transient_claim(claim, grace_max))
    }
}

fn is_transient_claim(claim: &Claim, grace_max: Duration) -> bool {
    // Destructure exhaustively, so that a new field cannot be overlooked.
    let LockOptions {
        job,
        kept_by: _,
        outlives_stream: _,
        leaves_queue_at: _,
        ack_patience: _,
        queues_again: _,
        session: _,
        enclosing: _,
        reports_detach: _,
    } = &claim.options;
    // If the server renews the lease itself, the client has no timer that would expire a lost grant.
    !claim.is_kept_by_stream() && job.is_none() && is_transient_spec(&claim.spec, grace_max)
}

fn is_transient_spec(spec: &LockSpec, grace_max: Duration) -> bool {
    // Destructure exhaustively, so that a new field cannot be overlooked.
    let LockSpec {
        on_disconnect,
        lock_delay,
        min_hold,
        newest,
        is_manual,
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
    !has_long_grace && lock_delay.is_zero() && min_hold.is_zero() && !newest && !is_manual
}

/// Returns true if a change is safe to lose. Tickets are also checked by `sync_unless_safe_to_lose`, because their
/// records contain no stream information.
fn is_transient_change(change: &Change) -> bool {
    match change {
        Change::PutOutcome(_) | Change::DeleteOutcome(_) | Change::DeleteEnd(_) => true,
        Change::PutTicket(record) => is_transient_record(record),
        Change::DeleteTicket { end, cause, .. } => cause.is_none() && end.reason.as_ref().is_none_or(is_transient_end),
        Change::PutEnd(record) => record.cause.is_none() && is_transient_end(&record.end),
        Change::Mark(_)
        | Change::PutDelay(_)
        | Change::DeleteDelay(_)
        | Change::PutNumbered(_)
        | Change::DeleteNumbered(_) => false,
    }
}

/// Returns true if a waiter left the queue by cancelling, timing out or disconnecting. That is safe to lose: if the
/// waiter reappears, it only takes up a queue position.
fn is_transient_end(end: &EndReason) -> bool {
    matches!(
        end,
        EndReason::Refused(RefusedReason::Cancelled | RefusedReason::WaitTimeout | RefusedReason::Disconnected)
    )
}

fn is_transient_record(record: &TicketRecord) -> bool {
    // Destructure exhaustively, so that a new field cannot be overlooked.
    let TicketRecord {
        job,
        promotion,
        hold,
        ticket: _,
        order: _,
        spec: _,
        ttl: _,
        // A detach forces its own fsync in `renew_and_detach`.
        claims: _,
        seen_in: _,
    } = record;
    job.is_none() && promotion.is_none() && hold.as_deref().is_none_or(is_transient_hold)
}

fn is_transient_hold(hold: &HoldRecord) -> bool {
    let HoldRecord {
        job_outcome,
        revoke,
        token: _,
        unacked: _,
        longest_lease: _,
        previous_outcome: _,
        permit_slot: _,
        outcome_last_ticket: _,
    } = hold;
    job_outcome.is_none() && revoke.is_none()
}
