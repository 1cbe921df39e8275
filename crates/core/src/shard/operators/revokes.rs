//! Revoke deadlines (rule T9).

use core::time::Duration;

use crate::command::ForceReply;
use crate::output::{Event, PendingRevoke, Step};
use crate::record::Revoke;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{StreamId, Time, Token};

impl Shard {
    /// Asks a holder to release its lock, and records the deadline. If the hold already has an earlier one, repeats
    /// that request instead. At the deadline, the caller must end the hold with [`Shard::enforce_revoke`]. The step is
    /// appended as in [`Shard::apply`].
    pub fn request_revoke(&mut self, key: &str, revoke: Revoke, now: Time, steps: &mut Step) -> ForceReply {
        self.add_step(now, steps, |shard, step| {
            let hold = shard.find_hold(key, revoke.token);
            let Some(index) = hold.filter(|&index| !shard.end_if_due(index, step)) else {
                return shard.ended_force_reply(revoke.token);
            };

            shard.add_revoke(index, now.after(revoke.within), revoke);
            if let Some(request) = shard.revoke_request(index, now) {
                shard.push_to_claims(index, || request.clone(), step);
            }
            shard.mark_dirty(index);
            let owner = shard.tickets[index].spec.owner.clone();
            ForceReply::Requested { owner }
        })
    }

    /// Revokes a hold whose revoke deadline has passed. If the hold has already ended, its `min_hold` and lock delay
    /// stay in effect (T5). The step is appended as in [`Shard::apply`].
    pub fn enforce_revoke(&mut self, due: &PendingRevoke, now: Time, steps: &mut Step) -> ForceReply {
        self.add_step(now, steps, |shard, step| {
            let Revoke { token, by, message, .. } = due.revoke.clone();
            if let Some(index) = shard.find_hold(&due.key, token)
                && !shard.end_if_due(index, step)
            {
                return shard.force_unlock(&due.key, token, by, message, step);
            }
            ForceReply::AlreadyReleased
        })
    }

    /// Returns the holds whose clients have been asked to release them, in token order.
    pub fn pending_revokes(&self) -> impl Iterator<Item = &PendingRevoke> {
        self.revokes.values()
    }

    /// Returns the request to release the hold with this token, if an operator has made one.
    #[must_use]
    pub fn pending_revoke(&self, token: Token) -> Option<&PendingRevoke> {
        self.revokes.get(&token)
    }

    /// Sends a holder's pending revoke request to its new stream, because the client may have missed it (T9).
    pub(crate) fn repeat_revoke_request(&self, index: TicketIndex, stream: StreamId, step: &mut Step) {
        if let Some(request) = self.revoke_request(index, step.now) {
            Self::push_event(step, stream, self.tickets[index].id, request);
        }
    }

    /// Returns the event that tells a holder about its pending revoke, if it has one.
    fn revoke_request(&self, index: TicketIndex, now: Time) -> Option<Event> {
        let PendingRevoke { revoke, deadline, .. } = self.pending_revoke(self.tickets[index].hold().token)?;
        Some(Event::RevokeRequested {
            left: deadline.since(now),
            by: revoke.by.clone(),
            message: revoke.message.clone(),
        })
    }

    /// Restores a recovered holder's revoke. The time left until its deadline is computed from the wall clock.
    pub(crate) fn restore_revoke(&mut self, index: TicketIndex, revoke: Revoke, unix_time: Duration) {
        let passed = unix_time.saturating_sub(revoke.unix_time);
        let left = revoke.within.saturating_sub(passed);
        self.add_revoke(index, self.now.after(left), revoke);
    }

    /// Records a revoke deadline, unless the hold already has an earlier one (T9).
    fn add_revoke(&mut self, index: TicketIndex, deadline: Time, revoke: Revoke) {
        let present = self.revokes.get(&revoke.token);
        if present.is_none_or(|present| deadline < present.deadline) {
            let ticket = &self.tickets[index];
            let pending = PendingRevoke {
                key: ticket.spec.key.clone(),
                ticket: ticket.id,
                revoke,
                deadline,
            };
            self.revokes.insert(pending.revoke.token, pending);
        }
    }
}
