//! The lease that a recovery would give a hold, and the renewals that it covers without a commit (rules G8, T10).
//!
//! Invariant: a lease is only confirmed if a recovery keeps the hold for at least as long, whichever of the pending
//! steps the store has by then. `docs/decisions/one-sync-for-a-hand-over.md` has the reasons.

use core::time::Duration;

use crate::command::Renew;
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::Time;

impl Shard {
    /// Stores further grants of short leases as acknowledged, so that their acknowledgements change no record (G8).
    #[doc(hidden)]
    pub fn presume_acks(&mut self) {
        self.presumes_acks = true;
    }

    /// Renews a lease without a step, and returns its length, which may be sent at once (T10). After `None`, nothing
    /// has changed, and the renewal needs a command. `pending` must contain all steps that are not released yet.
    ///
    /// Do not call this if another server can take over, because its recovery may have begun already.
    #[doc(hidden)]
    pub fn renew_at_once(&mut self, renew: &Renew, now: Time, pending: &Step) -> Option<Duration> {
        let index = self.find_covered_hold(renew, now, pending)?;
        // Order: a client that has repeated its request gets the grant before this reply.
        if self.tickets[index].hold().unsent_grants > 0 {
            return None;
        }
        self.restart_lease(index, now)
    }

    /// As [`Shard::renew_at_once`], for one hold of a heartbeat.
    #[doc(hidden)]
    pub fn heartbeat_at_once(&mut self, renew: &Renew, now: Time, pending: &Step) -> Option<Duration> {
        let index = self.find_covered_hold(renew, now, pending)?;
        // A heartbeat does not show that the client knows of the grant (G3).
        if self.tickets[index].hold().ack.is_pending() {
            return None;
        }
        self.restart_lease(index, now)
    }

    /// Returns the holder that a renewal names, if its committed record covers the new lease.
    fn find_covered_hold(&self, renew: &Renew, now: Time, pending: &Step) -> Option<TicketIndex> {
        let index = self.find_hold(&renew.key, renew.token)?;
        let ticket = &self.tickets[index];
        let is_held = ticket.is_owned_by(&renew.owner) && ticket.lost_reason(now).is_none();
        let keeps_ttl = renew.ttl.is_none_or(|ttl| ttl == ticket.ttl);

        // If the numbers have wrapped around, a released step can look pending for a moment, but never the reverse.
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

    /// As `mark_dirty`, for a change that can lengthen the lease after a recovery. The ticket is not renewed at once
    /// until the current step is released.
    #[inline]
    pub(crate) fn mark_lease_dirty(&mut self, index: TicketIndex, step: &Step) {
        let earlier_steps = u32::try_from(step.lengths.len()).unwrap_or(u32::MAX);
        self.tickets[index].lease_step = self.oldest_pending_step.wrapping_add(earlier_steps);
        self.mark_dirty(index);
    }
}
