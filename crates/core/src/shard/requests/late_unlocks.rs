//! Answers unlocks that carry no token, or a token whose hold has ended (rule C1).

use crate::command::{Unlock, UnlockReply};
use crate::output::Step;
use crate::shard::Shard;
use crate::types::{EndReason, LostReason, RefusedReason, Token};

impl Shard {
    /// Handles an unlock without a token. The request may be waiting, may hold the lock, or may have ended.
    pub(crate) fn unlock_by_request_id(&mut self, unlock: Unlock, step: &mut Step) -> UnlockReply {
        let identity = self.identity(&unlock.key, &unlock.owner, unlock.request_id);
        let Some((index, claim_index)) = self.find_request(identity) else {
            return match self.find_end(identity).map(|end| end.record.end.clone()) {
                Some(EndReason::Lost(reason)) => UnlockReply::already_released(Some(reason)),
                Some(EndReason::Refused(RefusedReason::Cancelled)) => UnlockReply::Cancelled,
                Some(EndReason::Refused(_)) | None => UnlockReply::NotFound,
            };
        };

        if self.tickets[index].hold.is_none() {
            let reason = if unlock.is_abandoned {
                RefusedReason::Disconnected
            } else {
                RefusedReason::Cancelled
            };
            self.end_wait(index, reason, step);
            return UnlockReply::Cancelled;
        }

        let reason = self.tickets[index].lost_reason(step.now);
        if self.end_if_due(index, step) {
            return UnlockReply::already_released(reason);
        }
        self.drop_min_hold_if_unused(index, step.now);
        self.release_claim(index, claim_index, unlock, step)
    }

    /// Handles an unlock whose token matches no current hold.
    ///
    /// If the grant was withdrawn (G3), its ticket may be back in the queue. An unlock with both the withdrawn token
    /// and the request ID cancels that ticket, because the client no longer wants the lock.
    pub(crate) fn unlock_ended(&mut self, token: Token, unlock: &Unlock, step: &mut Step) -> UnlockReply {
        let identity = self.identity(&unlock.key, &unlock.owner, unlock.request_id);
        if let Some((index, _)) = self.find_request(identity)
            && self.tickets[index].hold.is_none()
            && self.tickets[index].wait.withdrawn_token == token
        {
            self.end_wait(index, RefusedReason::Cancelled, step);
            return UnlockReply::already_released(Some(LostReason::NotAcked));
        }
        self.late_unlock_reply(token, unlock)
    }

    /// Returns the unlock reply for an invalid token: either its hold has ended or it was never issued.
    pub(crate) fn ended_token_reply(&self, token: Token) -> UnlockReply {
        if token.0 <= self.counter.base || token.0 > self.counter.last {
            return UnlockReply::NotFound;
        }
        let end = self.ended_tokens.get(&token).and_then(|number| self.ends.get(number));
        let ended_by = end.and_then(|end| match &end.record.end {
            EndReason::Lost(reason) => Some(reason.clone()),
            EndReason::Refused(_) => None,
        });
        UnlockReply::already_released(ended_by)
    }
}
