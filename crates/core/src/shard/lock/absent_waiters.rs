//! Waits briefly for a disconnected waiter at the head of its queue, and then skips it (rule Q2).
//!
//! Once its `away_wait` has elapsed, a disconnected waiter is skipped even if its own request could not be granted yet.
//! Otherwise, a `TryLock` could succeed while a queued request still has to wait.

use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::Time;

impl Shard {
    /// Caps a ticket's `away_wait`, so that all tickets of a closed session share one `away_wait` per key (Q2).
    pub(crate) fn share_away_wait(&mut self, index: TicketIndex, now: Time) {
        let ticket = &mut *self.tickets[index];
        let Some(session) = ticket.claims.first().and_then(|claim| claim.options.session.as_ref()) else {
            return;
        };
        let end = self.keys[ticket.key]
            .queue
            .await_session(session, now.after(self.config.away_wait));
        ticket.wait.away_wait_left = ticket.wait.away_wait_left.min(end.since(now));
    }

    /// Records that the queue has skipped the ticket. On the second skip, the ticket moves to the tail (Q2).
    pub(crate) fn skip_ticket(&mut self, index: TicketIndex, step: &mut Step) {
        let ticket = &mut self.tickets[index];
        let key = ticket.key;
        ticket.wait.skip_count += 1;
        if ticket.wait.skip_count >= 2 {
            self.keys[key].queue.remove(&mut self.tickets, index);
            self.move_to_tail(index, step);
        }
    }

    /// Appends a ticket to the tail of the queue, and clears its promotion (Q7). The ticket must not be in the queue
    /// already.
    pub(crate) fn move_to_tail(&mut self, index: TicketIndex, step: &mut Step) {
        let order = self.counter.next(step);
        let ticket = &mut self.tickets[index];
        ticket.order = order;
        ticket.promotion = None;
        ticket.wait.skip_count = 0;
        ticket.wait.withdrawal_count = 0;
        ticket.wait.has_been_next = false;
        self.keys[ticket.key].queue.push_back(&mut self.tickets, index);
        self.mark_dirty(index);
    }
}
