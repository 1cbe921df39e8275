//! The renewal fast path: renews a lease without a commit if the committed record already covers it (rules G8, T10).
//!
//! Invariant: the server confirms a lease only if a recovery would keep the hold at least as long, no matter which of
//! the pending steps are committed by then. See `design/one-sync-for-a-hand-over.md` for the rationale.

use core::time::Duration;

use crate::command::Renew;
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::Time;

impl Shard {
    /// Renews a lease without producing a step, and returns the remaining lease, which can be sent to the client
    /// immediately (T10). If it returns `None`, nothing has changed, and the renewal must be applied as a command.
    /// `pending` must contain all unreleased steps.
    ///
    /// Do not call this if failover is possible, because another server may already have started its recovery.
    pub fn renew_at_once(&mut self, renew: &Renew, now: Time, pending: &Step) -> Option<Duration> {
        let index = self.find_covered_hold(renew, now, pending)?;
        // Order: a client that has retried its lock request must receive the grant before this reply.
        if self.tickets[index].hold().unsent_grants > 0 {
            return None;
        }
        self.restart_lease(index, now)
    }

    /// Like [`Shard::renew_at_once`], but for one of the holds that a heartbeat renews.
    pub fn heartbeat_at_once(&mut self, renew: &Renew, now: Time, pending: &Step) -> Option<Duration> {
        let index = self.find_covered_hold(renew, now, pending)?;
        // A heartbeat does not prove that the client has received the grant (G3).
        if self.tickets[index].hold().ack.is_pending() {
            return None;
        }
        self.restart_lease(index, now)
    }

    /// Returns the holder to renew, provided that a recovery from its committed record would cover the new lease.
    fn find_covered_hold(&self, renew: &Renew, now: Time, pending: &Step) -> Option<TicketIndex> {
        let index = self.find_hold(&renew.key, renew.token)?;
        let ticket = &self.tickets[index];
        let is_held = ticket.is_owned_by(&renew.owner) && ticket.lost_reason(now).is_none();
        let keeps_ttl = renew.ttl.is_none_or(|ttl| ttl == ticket.ttl);

        // After the step numbers wrap around, a released step can briefly look pending, but never the reverse.
        let position = ticket.lease_step.wrapping_sub(self.oldest_pending_step) as usize;
        let is_committed = position >= pending.lengths.len();
        (is_held && keeps_ttl && is_committed && self.is_lease_recorded(index, ticket.ttl)).then_some(index)
    }

    /// Returns true if a recovery from the latest record of this holder would give it at least `ttl` (T4).
    pub(crate) fn is_lease_recorded(&self, index: TicketIndex, ttl: Duration) -> bool {
        let ticket = &self.tickets[index];
        let hold = ticket.hold();
        ticket.seen_in == self.period && !hold.ack.is_stored_as_unacked() && ttl <= ticket.ttl.max(hold.longest_lease)
    }

    /// Like `mark_dirty`, but for a change that can lengthen the lease that a recovery would give. Renewals of the
    /// ticket cannot take the fast path until the current step is released.
    #[inline]
    pub(crate) fn mark_lease_dirty(&mut self, index: TicketIndex, step: &Step) {
        let earlier_steps = u32::try_from(step.lengths.len()).unwrap_or(u32::MAX);
        self.tickets[index].lease_step = self.oldest_pending_step.wrapping_add(earlier_steps);
        self.mark_dirty(index);
    }
}
