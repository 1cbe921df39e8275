//! Withdraws grants that were not acknowledged in time (rule G3).

use crate::output::{KeyEventKind, Step};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::state::{Claim, PendingOutcome, TicketIndex};
use crate::types::{LostReason, Time};

impl Shard {
    /// Withdraws a grant that was not acknowledged in time (G3). Its token is never reused, and it causes no lock
    /// delay. If the client is disconnected but still within its grace period, the ticket goes back into the queue.
    pub(crate) fn withdraw_grant(&mut self, index: TicketIndex, step: &mut Step) {
        self.sync_step(step);
        let ticket = &self.tickets[index];
        let key = ticket.key;
        assert!(
            ticket.claims.len() == 1,
            "internal error: tried to withdraw a grant that does not have exactly one claim"
        );
        ticket.note_missed_grant();

        // A `LEASE` hold without a stream is kept until its lease expires (`kept_until` is `NEVER`). That is not a
        // grace period in which the client could reconnect.
        let in_grace = |claim: &Claim| claim.kept_until > step.now && claim.kept_until != Time::NEVER;
        let is_replaced = ticket.spec.newest && self.newest_waiter(&ticket.spec.key).is_some();
        let may_return = !is_replaced && !ticket.is_connected() && ticket.claims.iter().any(in_grace);

        // Return the previous outcome to the key for the next holder, unless the key has a newer outcome.
        if let Some(last_ticket) = ticket.hold().outcome_last_ticket
            && self.keys[key].outcome.is_none()
        {
            let outcome = ticket.hold().previous_outcome.clone();
            self.set_outcome(key, Some(PendingOutcome { outcome, last_ticket }), step);
        }

        if !may_return {
            self.end_lost(index, LostReason::NotAcked, step);
            return;
        }

        self.publish(index, KeyEventKind::Withdrawn, step);
        let withdrawn_token = self.remove_hold(index, step).token;
        self.end_further_members(withdrawn_token, step);

        let wait = &mut self.tickets[index].wait;
        wait.withdrawn_token = withdrawn_token;
        wait.withdrawal_count += 1;
        if wait.withdrawal_count >= 2 {
            self.move_to_tail(index, step);
        } else {
            self.keys[key].queue.insert_by_place(&mut self.tickets, index);
            self.mark_dirty(index);
        }

        self.arm_ticket_timer(index, step.now);
        self.grant_waiters(key, GrantCause::Handoff, step);
    }
}
