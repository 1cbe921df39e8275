//! Decides which steps can be released before their fsync (rule S1).
//!
//! The checks in this file are allowlists of what is safe to lose, so any option or record type added later waits for
//! fsync by default.

use core::time::Duration;

use crate::options::LockOptions;
use crate::output::Step;
use crate::record::{Change, HoldRecord, TicketRecord};
use crate::shard::Shard;
use crate::shard::lock::state::{Claim, TicketIndex};
use crate::types::{EndReason, LockSpec, OnDisconnect, RefusedReason};

impl Shard {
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
    pub(super) fn is_safe_to_lose(&self, index: TicketIndex, bound: Duration) -> bool {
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
