//! Tickets that an operator has moved to the front of their queue (rule Q7).

use alloc::sync::Arc;

use crate::control::{Notice, Promotion};
use crate::shard::rules::grant::GrantCause;
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::{TicketId, Time};

impl Shard {
    /// Moves a waiting ticket to the front of its queue, where no freeze applies to it. Returns its promotion, also if it holds the lock
    /// after an earlier one, and `None` if it does not wait for this key. The step is appended as by [`Shard::apply_into`].
    pub fn promote(
        &mut self,
        key: &str,
        ticket: TicketId,
        notice: Notice,
        now: Time,
        steps: &mut Step,
    ) -> Option<Arc<Promotion>> {
        self.add_step(now, steps, |shard, step| {
            let index = shard.find_ticket(key, ticket)?;
            if shard.tickets[index].hold.is_some() {
                return shard.tickets[index].promotion.clone();
            }
            let promotion = Arc::new(Promotion {
                number: shard.next_number(step),
                key: Arc::clone(&shard.tickets[index].spec.key),
                ticket,
                owner: Arc::clone(&shard.tickets[index].spec.owner),
                notice,
            });
            shard.set_promotion(index, Arc::clone(&promotion));
            shard.mark_dirty(index);
            shard.grant_waiters(shard.tickets[index].key, GrantCause::Other, step);
            Some(promotion)
        })
    }

    /// Returns true if this ticket waits for the key.
    #[must_use]
    pub fn is_waiting(&self, key: &str, ticket: TicketId) -> bool {
        self.find_ticket(key, ticket)
            .is_some_and(|index| self.tickets[index].hold.is_none())
    }

    /// Gives a ticket a new or recovered promotion. A waiter moves to the place that this gives it in the queue.
    pub(crate) fn set_promotion(&mut self, index: TicketIndex, promotion: Arc<Promotion>) {
        let is_waiting = self.tickets[index].hold.is_none();
        let key = &mut self.keys[self.tickets[index].key];
        let is_latest = key
            .last_promotion
            .as_ref()
            .is_none_or(|last| last.number < promotion.number);
        if is_latest {
            key.last_promotion = Some(Arc::clone(&promotion));
            key.has_news = true;
        }
        if is_waiting {
            key.queue.remove(&mut self.tickets, index);
        }
        let ticket = &mut self.tickets[index];
        ticket.promotion = Some(promotion);
        ticket.wait.skip_count = 0;
        ticket.wait.withdrawal_count = 0;
        if is_waiting {
            key.queue.insert_by_order(&mut self.tickets, index);
        }
    }
}
