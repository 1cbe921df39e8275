//! The deadlines of operators (rule T9), and the other facts that a store keeps beside the record of a ticket.

use core::time::Duration;

use crate::command::ForceReply;
use crate::output::PendingRevoke;
use crate::record::{Revoke, TicketExtras};
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::{Outcome, TicketId, Time};

impl Shard {
    /// Asks a holder to release its lock, and keeps the deadline unless it has an earlier one. At that time, the caller ends the hold with
    /// [`Command::ForceUnlock`](crate::Command::ForceUnlock). The step is appended as by [`Shard::apply_into`].
    pub fn request_revoke(&mut self, key: &str, revoke: Revoke, now: Time, steps: &mut Step) -> ForceReply {
        self.add_step(now, steps, |shard, step| {
            let operator = (revoke.by.clone(), revoke.message.clone());
            let reply = shard.force_unlock(key, revoke.token, operator, revoke.within, step);
            if let Some(index) = shard.find_hold(key, revoke.token) {
                shard.add_revoke(index, now.after(revoke.within), revoke);
                shard.mark_dirty(index);
            }
            reply
        })
    }

    /// Returns the holds whose clients were asked to release them, in the order of their tokens.
    pub fn pending_revokes(&self) -> impl Iterator<Item = &PendingRevoke> {
        self.revokes.values()
    }

    /// Call this directly after [`Shard::recover`]. `unix_time` is the time on the wall clock, which cannot prolong a revoke.
    pub fn restore_extras(&mut self, ticket: TicketId, extras: TicketExtras, unix_time: Duration) {
        let Some(&index) = self.tickets_by_number.get(&ticket.0) else {
            return;
        };
        let Some(hold) = &mut self.tickets[index].hold else {
            return;
        };
        hold.outcome_last_ticket = extras.outcome_last_ticket.or(hold.outcome_last_ticket);
        if let Some(revoke) = extras.revoke.filter(|it| it.token == hold.token) {
            let left = revoke.within.saturating_sub(unix_time.saturating_sub(revoke.unix_time));
            self.add_revoke(index, self.now.after(left), revoke);
        }
    }

    fn add_revoke(&mut self, index: TicketIndex, deadline: Time, revoke: Revoke) {
        if self.revokes.get(&revoke.token).is_none_or(|it| deadline < it.deadline) {
            let (key, ticket) = (self.tickets[index].spec.key.clone(), self.tickets[index].id);
            let pending = PendingRevoke {
                key,
                ticket,
                revoke,
                deadline,
            };
            self.revokes.insert(pending.revoke.token, pending);
        }
    }

    /// Adds the extras of a holder, if it has any, to the change that is written next.
    pub(super) fn write_extras(&self, index: TicketIndex, step: &mut Step) {
        let hold = self.tickets[index].hold();
        let may_pass_on = hold.ack_deadline.is_some() && hold.previous_outcome != Outcome::default();
        let extras = TicketExtras {
            revoke: self.revokes.get(&hold.token).map(|it| it.revoke.clone()),
            outcome_last_ticket: hold
                .outcome_last_ticket
                .filter(|last| may_pass_on && last + 1 != hold.token.0),
        };
        if extras != TicketExtras::default() {
            step.extras.push((step.changes.len(), extras));
        }
    }
}
