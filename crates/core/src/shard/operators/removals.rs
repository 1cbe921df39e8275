//! Ends a hold or removes a waiter on behalf of an operator or the deadlock detector.

use alloc::sync::Arc;

use crate::cause::Cause;
use crate::command::{ForceReply, Removal, UnlockReply};
use crate::output::{Obstacle, Refused, Step};
use crate::shard::Shard;
use crate::types::{LostReason, RefusedReason, TicketId, Token};

impl Shard {
    /// Revokes a hold, or ends its lock delay.
    pub(crate) fn force_unlock(
        &mut self,
        key: &str,
        token: Token,
        by: Arc<str>,
        message: Arc<str>,
        step: &mut Step,
    ) -> ForceReply {
        if let Some(index) = self.find_hold(key, token)
            && !self.end_if_due(index, step)
        {
            let owner = self.tickets[index].spec.owner.clone();
            self.end_lost(index, LostReason::Revoked { by, message }, step);
            return ForceReply::Revoked { owner };
        }

        if let Some(owner) = self.end_lock_delay(key, token, step) {
            return ForceReply::Revoked { owner };
        }

        self.ended_force_reply(token)
    }

    /// Returns the reply to an operator who named a token that is not valid.
    pub(crate) fn ended_force_reply(&self, token: Token) -> ForceReply {
        match self.ended_token_reply(token) {
            UnlockReply::NotFound => ForceReply::NotFound,
            _ => ForceReply::AlreadyReleased,
        }
    }

    /// Removes a waiter from the queue on behalf of `by`. Returns the ticket's owner, or `None` if the ticket is not
    /// waiting for this key.
    pub(crate) fn cancel_ticket(
        &mut self,
        key: &str,
        ticket: TicketId,
        by: Removal,
        step: &mut Step,
    ) -> Option<Arc<str>> {
        let index = self.find_ticket(key, ticket)?;
        if self.tickets[index].hold.is_some() {
            return None;
        }

        let owner = self.tickets[index].spec.owner.clone();
        let refused = match by {
            Removal::Operator(notice) => {
                Refused::because(RefusedReason::Revoked, Some(Arc::new(Cause::Cancelled(notice))))
            }
            Removal::Deadlock(cycle) => Refused {
                obstacle: Some(Obstacle::Deadlock(cycle)),
                ..Refused::new(RefusedReason::Deadlock)
            },
        };
        self.end_wait_because(index, refused, step);
        Some(owner)
    }
}
