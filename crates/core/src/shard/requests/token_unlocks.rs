//! Handles detached locks and third-party unlocks (rules G7, C4).
//!
//! Fencing tokens are not secret, but only the holder knows its request ID, so an unlock without that ID is treated as
//! coming from a third party. Only such unlocks are remembered, which saves a record for ordinary unlocks.

use alloc::sync::Arc;
use core::time::Duration;

use crate::command::{LockRequest, Released, Renew, Unlock, UnlockReply};
use crate::output::{Event, Refused, Step};
use crate::record::{HolderState, NumberedRecord, TokenUnlock};
use crate::shard::Shard;
use crate::shard::lock::state::{Ticket, TicketIndex};
use crate::types::{OnDisconnect, Outcome, OutcomeStatus, RefusedReason, StreamKind, Token};

impl Shard {
    /// Renews a hold and persists it as detached (C4). A token does not identify a claim, so this detaches all current
    /// claims.
    pub(crate) fn renew_and_detach(&mut self, renew: &Renew, step: &mut Step) -> Option<Duration> {
        let left = self.renew(renew, step)?;
        let index = self.find_hold(&renew.key, renew.token)?;
        for claim in &mut self.tickets[index].claims {
            claim.holder_state = HolderState::Detached;
        }
        self.mark_dirty(index);
        // The client will not resend the detach, so it must survive a power loss (S1).
        self.sync_step(step);
        Some(left)
    }

    /// Marks a claim as at work if its most recently attached request sets `reports_detach`. This never undoes a
    /// detach, which may have overtaken that request.
    pub(crate) fn adopt_holder_state(&mut self, index: TicketIndex, claim_index: usize) {
        let claim = &mut self.tickets[index].claims[claim_index];
        if claim.options.reports_detach && claim.holder_state == HolderState::Unstated {
            claim.holder_state = HolderState::AtWork;
            if self.tickets[index].hold.is_some() {
                self.mark_dirty(index);
            }
        }
    }

    /// Turns the outcome into a failure if the claim's client is still at work (G7).
    pub(crate) fn fail_if_at_work(&self, index: TicketIndex, claim_index: usize, outcome: &mut Outcome) {
        if self.tickets[index].is_at_work(claim_index) && outcome.status != OutcomeStatus::Failure {
            outcome.status = OutcomeStatus::Failure;
            outcome.note = "released by another process while the holder was still running".into();
        }
    }

    /// Discards an outcome that the application did not choose (G7). Returns true if the hold is a job that needs an
    /// outcome, which is then recorded as a failure.
    pub(crate) fn drop_default_outcome(&self, index: TicketIndex, outcome: &mut Outcome) -> bool {
        let job = self.tickets[index].job.as_ref();
        let is_required = job.is_some_and(|job| job.has_conditions());
        match outcome.status {
            OutcomeStatus::Failure => {}
            _ if is_required => {
                outcome.status = OutcomeStatus::Failure;
                outcome.note = "released without saying whether the job succeeded".into();
            }
            _ => outcome.status = OutcomeStatus::Unspecified,
        }
        is_required
    }

    /// Remembers an unlock without a request ID, just before it ends a hold's only claim (C4). Stores nothing if the
    /// unlock has no `unlock_id` and the holder has not declared itself at work, because neither would look it up.
    pub(crate) fn remember_unlock(&mut self, index: TicketIndex, unlock: &Unlock, released: Released, step: &mut Step) {
        let ticket = &self.tickets[index];
        let claim = &ticket.claims[0];
        let mut kept_for = self.config.request_memory;
        if claim.holder_state == HolderState::AtWork {
            // A disconnected holder may rely on its lock for this long.
            let lease = ticket.ttl.max(ticket.hold().longest_lease);
            kept_for = kept_for.saturating_add(lease);
        } else if unlock.unlock_id.is_none() {
            return;
        }

        let record = Arc::new(TokenUnlock {
            key: Arc::clone(&claim.spec.key),
            owner: Arc::clone(&claim.spec.owner),
            request_id: claim.spec.request_id,
            token: ticket.hold().token,
            unlock_id: unlock.unlock_id,
            was_outcome_required: released.was_outcome_required,
            kept_for,
        });

        // Bound: the number of remembered unlocks per shard.
        if self.token_unlocks.len() >= self.config.ends_max {
            self.forget_next_unlock(step);
        }
        step.put_record(NumberedRecord::Unlock(Arc::clone(&record)));
        self.index_unlock(record);
    }

    /// Adds a new or recovered unlock record to the in-memory indexes.
    pub(crate) fn index_unlock(&mut self, record: Arc<TokenUnlock>) {
        let hash = self.identity(&record.key, &record.owner, record.request_id).hash;
        self.token_unlocks.insert(record, hash, self.now);
    }

    pub(crate) fn forget_due_unlocks(&mut self, step: &mut Step) {
        for _ in 0..self.config.batch_max {
            if self.token_unlocks.next_end().is_none_or(|end| end > step.now) {
                break;
            }
            self.forget_next_unlock(step);
        }
    }

    fn forget_next_unlock(&mut self, step: &mut Step) {
        if let Some(Token(number)) = self.token_unlocks.remove_next() {
            step.delete_record(number);
        }
    }

    /// Returns the reply to an unlock whose claim has already ended. It says whether the unlock is a
    /// retry, or whether a third party released the lock (C4).
    pub(crate) fn late_unlock_reply(&self, token: Token, unlock: &Unlock) -> UnlockReply {
        let unlock_id = unlock.unlock_id;
        let earlier = self.token_unlocks.get(&unlock.key, token);
        if let Some(earlier) = earlier
            && unlock_id.is_some()
            && earlier.unlock_id == unlock_id
        {
            return UnlockReply::Released(Released {
                claims: 0,
                was_outcome_required: earlier.was_outcome_required,
                is_repetition: true,
            });
        }

        let mut reply = self.ended_token_reply(token);
        if let UnlockReply::AlreadyReleased {
            ended_by: None,
            is_released_by_other,
        } = &mut reply
        {
            *is_released_by_other = match (unlock.request_id, unlock_id) {
                // The remembered unlock ended the hold's last claim, so any other claim had already ended by then.
                (Some(id), _) => Some(earlier.is_some_and(|earlier| earlier.request_id == Some(id))),
                (None, Some(_)) => Some(earlier.is_some()),
                (None, None) => None,
            };
        }
        reply
    }

    /// Returns the final event for a client that tries to resume a hold that a third party has released (C4).
    #[inline]
    pub(crate) fn missed_unlock(&self, request: &LockRequest, hash: u64) -> Option<Event> {
        let is_asking = request.attach_only && request.options.reports_detach;
        if !is_asking || !self.token_unlocks.has_ended(&request.spec, hash) {
            return None;
        }
        Some(match request.stream?.kind {
            StreamKind::Session => Event::Unlocked,
            // A plain stream has no message for an unlock. The stream would just close, and the client would retry.
            StreamKind::Plain => Event::Refused(Refused::new(RefusedReason::NotHeld)),
        })
    }
}

impl Ticket {
    fn is_at_work(&self, claim_index: usize) -> bool {
        match self.claims[claim_index].holder_state {
            HolderState::AtWork => true,
            HolderState::Detached => false,
            HolderState::Unstated => self.seems_at_work(),
        }
    }

    /// Guesses whether the holder is at work if its client does not report that. Generated stubs need not report it,
    /// and a stored record may lack the state.
    fn seems_at_work(&self) -> bool {
        // The CLI sets `pid` unless it runs with `--detach`.
        let is_running_cli = self.spec.metadata.iter().any(|(name, _)| name == "pid");
        if self.spec.on_disconnect == OnDisconnect::Lease {
            // The Rust client keeps its session open after detaching a `LEASE` lock, so a connection alone proves
            // nothing.
            self.is_connected() && is_running_cli
        } else {
            // A disconnected CLI is just reconnecting, whereas an application may have detached the lock and exited.
            self.is_connected() || is_running_cli
        }
    }
}
