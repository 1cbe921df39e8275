//! Promotions, with which an operator moves a waiter to the front of its queue (rule Q7).

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::command::Removal;
use crate::control::{Notice, Promotion};
use crate::output::{Promoted, Step, WaiterView};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::state::TicketIndex;
use crate::types::{TicketId, Time};

/// Bound: how many overtaken tickets the reply lists.
const LISTED_MAX: usize = 20;
/// Bound: how many overtaken tickets one step removes.
const SKIPPED_MAX: usize = 1_000;

impl Shard {
    /// Moves a waiting ticket to the front of its queue and exempts it from freezes. The step is appended as in
    /// [`Shard::apply`].
    ///
    /// Returns the promotion and the overtaken tickets. If `skips_overtaken` is set, the same step removes those
    /// tickets (at most 1,000) on behalf of the operator. For a ticket that already holds the lock, this returns its
    /// existing promotion, or `None` if it has none. It also returns `None` if the key has no such ticket.
    pub fn promote(
        &mut self,
        key: &str,
        ticket: TicketId,
        notice: Notice,
        skips_overtaken: bool,
        now: Time,
        steps: &mut Step,
    ) -> Option<Promoted> {
        self.add_step(now, steps, |shard, step| {
            let index = shard.find_ticket(key, ticket)?;
            if shard.tickets[index].hold.is_none() {
                shard.move_to_front(index, notice.clone(), step);
            }
            let promotion = shard.tickets[index].promotion.clone()?;

            let mut overtaken = shard.overtaken_by(index, now);
            let overtaken_total = overtaken.len();
            let mut skipped_total = 0;
            if skips_overtaken {
                let by = Removal::Operator(notice);
                // Order: back to front, because removing a waiter could cause the ticket behind it to be granted.
                for waiter in overtaken.iter().take(SKIPPED_MAX).rev() {
                    let removed = shard.cancel_ticket(key, waiter.ticket, by.clone(), step);
                    skipped_total += usize::from(removed.is_some());
                }
            }

            shard.grant_waiters(shard.tickets[index].key, GrantCause::Other, step);
            overtaken.truncate(LISTED_MAX);
            Some(Promoted {
                promotion,
                is_held: shard.tickets[index].hold.is_some(),
                overtaken,
                overtaken_total,
                skipped_total,
            })
        })
    }

    fn move_to_front(&mut self, index: TicketIndex, notice: Notice, step: &mut Step) {
        let promotion = Arc::new(Promotion {
            number: self.counter.next(step),
            key: Arc::clone(&self.tickets[index].spec.key),
            ticket: self.tickets[index].id,
            owner: Arc::clone(&self.tickets[index].spec.owner),
            notice,
        });
        self.set_promotion(index, promotion);
        self.mark_dirty(index);
    }

    /// Returns the waiters that joined the queue before the promoted ticket, excluding manual holds.
    fn overtaken_by(&self, promoted: TicketIndex, now: Time) -> Vec<WaiterView> {
        let promoted = &self.tickets[promoted];
        let queue = self.keys[promoted.key].queue.iter(&self.tickets).zip(0..);
        let earlier = queue.filter(|((_, waiter), _)| waiter.id < promoted.id && !waiter.spec.is_manual);
        let views = earlier.map(|((index, _), position)| self.waiter_view(index, position, now));
        views.collect()
    }

    /// Sets a new or recovered promotion on a ticket. If the ticket is waiting, it moves to its new queue position.
    pub(crate) fn set_promotion(&mut self, index: TicketIndex, promotion: Arc<Promotion>) {
        let is_waiting = self.tickets[index].hold.is_none();
        let key = &mut self.keys[self.tickets[index].key];

        let is_latest = key
            .last_promotion
            .as_ref()
            .is_none_or(|last| last.number < promotion.number);
        if is_latest {
            key.last_promotion = Some(Arc::clone(&promotion));
            key.updates_all_waiters = true;
        }

        if is_waiting {
            key.queue.remove(&mut self.tickets, index);
        }
        let ticket = &mut self.tickets[index];
        ticket.promotion = Some(promotion);
        ticket.wait.skip_count = 0;
        ticket.wait.withdrawal_count = 0;
        if is_waiting {
            key.queue.insert_by_place(&mut self.tickets, index);
        }
    }
}
