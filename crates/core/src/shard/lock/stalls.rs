//! Extends the leases that ran out while the server was stalled (rule T1).

use crate::shard::Shard;
use crate::shard::lock::indexes::timer_heap::Timer;
use crate::shard::lock::state::TicketIndex;
use crate::types::{OnDisconnect, Time};

impl Shard {
    /// Detects a server stall and extends the affected leases (T1).
    ///
    /// A timer that is long overdue means that the server was stalled, so clients could not renew. Leases that expired
    /// in the meantime get another half TTL, which lets the server first process the messages that have already
    /// arrived.
    pub(crate) fn extend_after_stall(&mut self, now: Time) {
        let Some(first) = self.timers.first() else {
            return;
        };
        // Overdue timers may be left over from a stall that was already handled. Do not extend their leases again.
        if now.since(first.at) <= self.config.stall_threshold || first.at <= self.stall_handled_until {
            return;
        }

        self.stall_handled_until = now;
        for position in 0..self.timers.entries.len() {
            let entry = self.timers.entries[position];
            if let Timer::Ticket(_, index) = entry.timer
                && entry.at <= now
            {
                self.extend_lease(index, now);
            }
        }
    }

    /// After a stall, gives a holder another half TTL if its lease has expired, and a full `ack_timeout` if its ack is
    /// still pending.
    fn extend_lease(&mut self, index: TicketIndex, now: Time) {
        let ticket = &mut self.tickets[index];
        let extended_end = now.after(ticket.ttl / 2);
        let is_over = ticket.hold.is_some() && ticket.hold_end(now).lease <= now;
        let Some(hold) = &mut ticket.hold else { return };

        if is_over {
            hold.lease_end = hold.lease_end.max(extended_end);
            for claim in &mut ticket.claims {
                if claim.stream.is_none() && claim.spec.on_disconnect != OnDisconnect::Lease {
                    claim.kept_until = claim.kept_until.max(extended_end);
                }
            }
        }

        hold.ack.extend_deadline(now.after(self.config.ack_timeout));
    }
}
