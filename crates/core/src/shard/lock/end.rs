//! Removes holders and waiters on unlock, cancellation or expiry (rules Q2, Q4, G4, T7).

use alloc::string::String;
use core::time::Duration;

use crate::cause::Cause;
use crate::command::{CommandError, Released, Unlock, UnlockReply};
use crate::job::Interruption;
use crate::output::{Event, KeyEventKind, Refused, Step};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::indexes::timer_heap::Timer;
use crate::shard::lock::state::{KeyIndex, PendingOutcome, TicketIndex};
use crate::types::{EndReason, LostReason, Outcome, OutcomeStatus, RefusedReason, TicketEnd};

impl Shard {
    /// Releases the claim that the unlock identifies by token or request ID. If the request is still waiting, it is
    /// removed from the queue.
    pub(crate) fn unlock(&mut self, unlock: Unlock, step: &mut Step) -> Result<UnlockReply, CommandError> {
        let Some(token) = unlock.token else {
            return Ok(self.unlock_by_request_id(unlock, step));
        };
        let Some(index) = self.find_hold(&unlock.key, token) else {
            return Ok(self.unlock_ended(token, &unlock, step));
        };
        if self.end_if_due(index, step) {
            return Ok(self.ended_token_reply(token));
        }

        let ticket = &self.tickets[index];
        if !ticket.is_owned_by(&unlock.owner) {
            return Ok(UnlockReply::LockByOther);
        }

        let claim_index = match unlock.request_id {
            Some(id) => ticket.claims.iter().position(|claim| claim.spec.request_id == Some(id)),
            None if ticket.claims.len() > 1 => return Err(CommandError::RequestIdRequired),
            None => Some(0),
        };
        // The token is valid but the claim is gone. An earlier attempt of this unlock may have removed it.
        let Some(claim_index) = claim_index else {
            return Ok(self.late_unlock_reply(token, &unlock));
        };

        Ok(self.release_claim(index, claim_index, unlock, step))
    }

    /// Releases one claim for an unlock. The hold ends with its last claim.
    #[inline]
    pub(crate) fn release_claim(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        mut unlock: Unlock,
        step: &mut Step,
    ) -> UnlockReply {
        self.sync_unless_safe_to_lose(index, step);
        if unlock.outcome_if_detached && !unlock.is_outcome_default {
            self.fail_if_at_work(index, claim_index, &mut unlock.outcome);
        }
        let released = Released {
            claims: u32::try_from(self.tickets[index].claims.len() - 1).unwrap_or(u32::MAX),
            was_outcome_required: unlock.is_outcome_default && self.drop_default_outcome(index, &mut unlock.outcome),
            is_repetition: false,
        };
        if unlock.request_id.is_none() {
            // An unlock without a request ID may come from a third party that knows the token. It needs an fsync,
            // because the holder may still be renewing and could revive the hold after a power loss (S1).
            self.sync_step(step);
            self.remember_unlock(index, &unlock, released, step);
        }

        if unlock.is_abandoned {
            self.end_lost_claim(index, claim_index, step);
        } else if released.claims > 0 {
            self.keep_job_outcome(index, claim_index, unlock.outcome);
            let claim = self.remove_claim(index, claim_index, step.now);
            if let Some(stream) = claim.stream {
                Self::push_event(step, stream.id, self.tickets[index].id, Event::Unlocked);
            }
        } else if unlock.is_max_hold_reached && self.tickets[index].spec.max_hold.is_some() {
            let outcome = self.outcome_of_hold(index, unlock.outcome);
            self.end_lost_with_outcome(index, LostReason::MaxHold, Some(outcome), step);
        } else {
            let outcome = self.outcome_of_hold(index, core::mem::take(&mut unlock.outcome));
            let interruption = self.interruption_of(index, &unlock, outcome.status);
            self.end_unlocked(index, outcome, interruption, step);
        }
        UnlockReply::Released(released)
    }

    /// Ends a hold that was unlocked, and passes its outcome to the next holder (G5). Only `min_hold` can keep the key
    /// locked afterwards (T5).
    pub(crate) fn end_unlocked(
        &mut self,
        index: TicketIndex,
        outcome: Outcome,
        interruption: Interruption,
        step: &mut Step,
    ) {
        let held = step.now.since(self.tickets[index].hold().since);
        self.push_to_claims(index, || Event::Unlocked, step);
        let released = KeyEventKind::Released {
            held,
            outcome: outcome.clone(),
        };

        let end = TicketEnd {
            lasted: held,
            reason: None,
            outcome: outcome.clone(),
        };
        let run = self.record_run(index, &end, interruption, step);
        self.publish_with_run(index, released, run, step);

        let key = self.tickets[index].key;
        self.update_mean_hold(key, held);
        let hold = self.remove_hold(index, step);
        self.start_lock_delay(index, &hold, Duration::ZERO, step);
        self.spare_holds.keep(hold);

        let last_ticket = self.counter.last;
        self.finish_hold(index, end, Some(PendingOutcome { outcome, last_ticket }), step);
    }

    /// Ends a hold as lost: notifies its streams (G4), starts its lock delay (T5), and remembers the result for retries
    /// (C1).
    pub(crate) fn end_lost(&mut self, index: TicketIndex, reason: LostReason, step: &mut Step) {
        self.end_lost_with_outcome(index, reason, None, step);
    }

    /// Implements `end_lost`. If the client has `reported` an outcome, it has left its critical section, so
    /// `lock_delay` does not apply and the next holder receives that outcome.
    fn end_lost_with_outcome(
        &mut self,
        index: TicketIndex,
        reason: LostReason,
        reported: Option<Outcome>,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let key = ticket.key;
        let token = ticket.hold().token;
        let held = step.now.since(ticket.hold().since);

        let event = || Event::Lost {
            token,
            reason: reason.clone(),
        };
        self.push_to_claims(index, event, step);
        let lost = KeyEventKind::Lost {
            reason: reason.clone(),
            held,
        };

        let end_reason = EndReason::Lost(reason.clone());
        // Do not remember the result if the hold expired or was disconnected while in doubt. A client that never
        // received the grant is still retrying its request, and that retry must join the queue again (S3).
        let has_run_out = matches!(reason, LostReason::Expired | LostReason::Disconnected);
        if !(has_run_out && self.is_in_doubt(index)) {
            self.remember_ends(index, Some(token), &end_reason, step);
        }

        let end = TicketEnd {
            lasted: held,
            reason: Some(end_reason),
            outcome: Outcome::default(),
        };
        // A withdrawn grant is not a run, because its client never entered the critical section.
        let run = if reason == LostReason::NotAcked {
            self.record_end_without_run(index, &end, None, step);
            None
        } else {
            self.record_run(index, &end, Interruption::default(), step)
        };
        self.publish_with_run(index, lost, run, step);

        let hold = self.remove_hold(index, step);
        let note = String::from(match &reason {
            LostReason::Expired => "the lease expired",
            LostReason::Disconnected => "the client disconnected",
            LostReason::Revoked { message, .. } => &**message,
            LostReason::MaxHold => "the maximum hold time was reached",
            // A withdrawn grant causes no lock delay, and the next holder receives the outcome that was meant for this
            // ticket.
            LostReason::NotAcked => {
                self.end_further_members(token, step);
                let outcome = self.keys[key].outcome.clone();
                self.finish_hold(index, end, outcome, step);
                return;
            }
        });

        let lock_delay = match reported {
            Some(_) => Duration::ZERO,
            None => self.tickets[index].spec.lock_delay,
        };
        let outcome = reported.unwrap_or(Outcome {
            status: OutcomeStatus::Lost,
            note,
        });
        self.start_lock_delay(index, &hold, lock_delay, step);
        let last_ticket = self.counter.last;
        self.finish_hold(index, end, Some(PendingOutcome { outcome, last_ticket }), step);
    }

    /// Removes the ticket of an ended hold, and grants the lock to the next waiters. The outcome is kept only if the
    /// key has waiters (G5).
    #[inline]
    fn finish_hold(&mut self, index: TicketIndex, end: TicketEnd, outcome: Option<PendingOutcome>, step: &mut Step) {
        let key = self.tickets[index].key;
        let outcome = if self.keys[key].queue.is_empty() { None } else { outcome };
        self.set_outcome(key, outcome, step);
        self.remove_ticket(index, end, None, step);
        self.grant_or_remove_key(key, GrantCause::Handoff, step);
    }

    /// Removes a waiter from the queue and deletes its ticket, so that it can never be granted.
    pub(crate) fn end_wait(&mut self, index: TicketIndex, reason: RefusedReason, step: &mut Step) {
        self.end_wait_because(index, Refused::new(reason), step);
    }

    /// Implements `end_wait`. The stream, retries, watchers and the store all get the same cause.
    pub(crate) fn end_wait_because(&mut self, index: TicketIndex, refused: Refused, step: &mut Step) {
        let reason = refused.reason;
        let cause = refused.cause.as_ref();
        let ticket = &self.tickets[index];
        let key = ticket.key;

        // A waiter has exactly one claim.
        if let Some(stream) = ticket.claims[0].stream {
            Self::push_event(step, stream.id, ticket.id, Event::Refused(refused.clone()));
        }

        // A `Done` rejection need not be remembered: a retry gets the same answer from the recorded run, unless an
        // operator has corrected that run.
        let is_done = cause.is_some_and(|cause| matches!(**cause, Cause::Done(_)));
        if reason != RefusedReason::Disconnected && !is_done {
            self.remember_end(index, 0, None, &EndReason::Refused(reason), cause, step);
        }

        self.keys[key].queue.remove(&mut self.tickets, index);
        let waited = step.now.since(self.tickets[index].wait.since);
        let left = KeyEventKind::Left {
            refused: refused.clone(),
            waited,
            was_frozen: self.blocking_freeze(index).is_some(),
        };
        self.publish(index, left, step);

        let end = TicketEnd {
            lasted: waited,
            reason: Some(EndReason::Refused(reason)),
            outcome: Outcome::default(),
        };
        self.record_end_without_run(index, &end, cause, step);
        self.remove_ticket(index, end, cause, step);

        if self.keys[key].queue.is_empty() {
            self.set_outcome(key, None, step);
        }
        self.grant_or_remove_key(key, GrantCause::Other, step);
    }

    /// Ends the hold if its deadline has passed, even if its timer has not fired yet (T1). Returns true if it did.
    #[inline]
    pub(crate) fn end_if_due(&mut self, index: TicketIndex, step: &mut Step) -> bool {
        match self.tickets[index].lost_reason(step.now) {
            Some(LostReason::NotAcked) => self.withdraw_grant(index, step),
            Some(_) if self.tickets[index].spec.is_manual => {
                self.end_manual(index, "the manual hold expired".into(), step)
            }
            Some(reason) => self.end_lost(index, reason, step),
            None => return false,
        }
        true
    }

    /// Grants every eligible waiter, then removes the key if it is idle (Q4).
    pub(crate) fn grant_or_remove_key(&mut self, key: KeyIndex, cause: GrantCause, step: &mut Step) {
        self.grant_waiters(key, cause, step);
        if self.keys[key].is_idle() {
            assert!(
                self.keys[key].outcome.is_none(),
                "internal error: an idle key still stores an outcome for the next holder"
            );
            self.timers.cancel(Timer::Key(key));
            self.remove_key(key);
        }
    }
}
