//! Asks the next waiter for a message shortly before its turn, so that its grant can be final (rule G9).
//!
//! No lease depends on a turn notice. `design/final-grants.md` explains the benefit and the cost.

use core::time::Duration;

use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::{Key, KeyIndex, TicketIndex};
use crate::types::Time;

impl Shard {
    /// Adds a turn notice to the step if the next waiter needs one. Call this after making all possible grants.
    ///
    /// Bound: a ticket is considered once per pass through the queue, so the cost does not depend on the queue's
    /// length.
    #[inline]
    pub(crate) fn notify_next_waiter(&mut self, key: KeyIndex, step: &mut Step) {
        let Some(index) = self.keys[key].queue.after_skipped(&self.tickets) else {
            return;
        };
        let wait = &mut self.tickets[index].wait;
        if wait.has_been_next {
            return;
        }
        wait.has_been_next = true;

        if self.needs_turn_notice(index, step.now)
            && let Some(stream) = self.tickets[index].claims.first().and_then(|claim| claim.stream)
        {
            step.turn_notices.push_back(stream.id);
        }
    }

    fn needs_turn_notice(&self, index: TicketIndex, now: Time) -> bool {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        let (Some(session), Some(first_holder)) = (ticket.session(), key.holders.head()) else {
            return false;
        };
        if !session.accepts_turn_notices() || !self.final_grant_depends_on_message(index, now, expected_wait(key)) {
            return false;
        }

        // A session that holds the key needs no notice, because its unlock counts as a message. And if it is waiting
        // for additional permits, answering a notice would exempt it from the brief grant (G10).
        let holds_key =
            self.tickets[first_holder].session() == Some(session) || self.latest_hold_of_session(ticket).is_some();
        let is_frozen = ticket.promotion.is_none() && self.freezes.contains(&key.name);
        !holds_key && !is_frozen && self.pause_end.is_none()
    }
}

/// Estimates the remaining wait for the first waiter of a held key. The estimate is zero until the key's first unlock.
fn expected_wait(key: &Key) -> Duration {
    let mean_hold = key.mean_hold.unwrap_or_default();
    if key.occupied.permits == 0 {
        return mean_hold;
    }
    // Any holder of a semaphore can free the next permit.
    let holders = u32::try_from(key.holders.len()).unwrap_or(u32::MAX);
    mean_hold / holders.max(1)
}
