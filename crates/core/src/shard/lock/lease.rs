//! Starts a lease when its grant is sent, and extends it on renewals and heartbeats (rules T1, T2). `timers` handles
//! expiry.

use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Renew;
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{TicketId, Time};

#[derive(Clone, Copy, PartialEq, Eq)]
enum RenewedBy {
    /// An explicit renewal. It includes the token, so it also acknowledges the grant (G3).
    Token,
    /// A heartbeat. It includes no token, so it does not renew an unacknowledged grant.
    Heartbeat,
}

impl Shard {
    /// Returns the time left until `max_hold` is reached, or `None` if the ticket is not a holder or has no `max_hold`.
    pub(crate) fn max_hold_left(&self, ticket: TicketId, now: Time) -> Option<Duration> {
        let index = *self.tickets_by_number.get(&ticket.0)?;
        let hold = self.tickets[index].hold.as_ref()?;
        (hold.max_hold_end != Time::NEVER).then(|| hold.max_hold_end.since(now))
    }

    /// Starts the lease of a grant that was just sent, or extends the lease if the grant was resent.
    pub(crate) fn start_lease(&mut self, ticket: TicketId, ttl: Duration, now: Time) {
        // The hold may have ended during the commit.
        let Some(&index) = self.tickets_by_number.get(&ticket.0) else {
            return;
        };
        let ack_deadline = now.after(self.config.ack_timeout);
        let Some(hold) = self.tickets[index].hold.as_deref_mut() else {
            return;
        };

        hold.is_unannounced = false;
        hold.ack.extend_deadline(ack_deadline);
        if hold.unsent_grants > 0 {
            hold.unsent_grants -= 1;
            hold.max_hold_end = hold.max_hold_end.max(now.after(ttl));
            hold.lease_end = hold.lease_end.max(now.after(ttl));
            self.arm_ticket_timer(index, now);
        }
    }

    /// Extends a lease and acknowledges its grant (G3). Returns the remaining lease, or `None` if the owner does not
    /// hold the lock with this token.
    pub(crate) fn renew(&mut self, renew: &Renew, step: &mut Step) -> Option<Duration> {
        self.renew_hold(renew, RenewedBy::Token, step)
    }

    /// Like `renew` for each hold, except that an unacknowledged grant is not renewed and yields `None` (G3).
    pub(crate) fn heartbeat(&mut self, holds: &[Renew], step: &mut Step) -> Vec<Option<Duration>> {
        holds
            .iter()
            .map(|renew| self.renew_hold(renew, RenewedBy::Heartbeat, step))
            .collect()
    }

    fn renew_hold(&mut self, renew: &Renew, by: RenewedBy, step: &mut Step) -> Option<Duration> {
        let index = self.find_hold(&renew.key, renew.token)?;
        if !self.tickets[index].is_owned_by(&renew.owner) || self.end_if_due(index, step) {
            return None;
        }
        if by == RenewedBy::Heartbeat && self.tickets[index].hold().ack.is_pending() {
            return None;
        }

        let ticket = &mut self.tickets[index];
        let new_ttl = renew.ttl.filter(|ttl| *ttl != ticket.ttl);
        if let Some(ttl) = new_ttl {
            ticket.set_ttl(ttl);
            if let [claim] = ticket.claims.as_mut_slice() {
                claim.ttl = ttl;
            }
        }

        let is_ack_to_store = ticket.hold().ack.is_stored_as_unacked();
        let is_first_in_period = ticket.seen_in != self.period;
        ticket.seen_in = self.period;
        // Most renewals change nothing in the record, and so need no commit.
        if new_ttl.is_some() || is_ack_to_store || is_first_in_period {
            self.mark_lease_dirty(index, step);
        }
        if new_ttl.is_some() || is_first_in_period {
            // Without an fsync, a recovery after a power loss could end the hold before this lease expires (T4).
            self.sync_step(step);
        }

        self.restart_lease(index, step.now)
    }

    /// Restarts a holder's lease from `now`, and marks its grant as acknowledged. Returns the remaining lease.
    pub(crate) fn restart_lease(&mut self, index: TicketIndex, now: Time) -> Option<Duration> {
        let ticket = &mut self.tickets[index];
        let ttl = ticket.ttl;
        let hold = ticket.hold.as_mut()?;
        // A lease's expiry never moves backward (T1). The client may rely on this reply, so `promised_end` must cover
        // the new lease (T2).
        hold.lease_end = hold.lease_end.max(now.after(ttl)).min(hold.max_hold_end);
        hold.promised_end = hold.promised_end.max(hold.lease_end);
        hold.ack.acknowledge();
        hold.is_expiring_sent = false;
        hold.recovered = false;
        hold.heard_at = now;
        let left = hold.lease_end.since(now);

        self.arm_ticket_timer(index, now);
        Some(left)
    }
}
