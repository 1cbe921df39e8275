//! Detached locks, and unlocks by others than the holder (rules G7, C4).
//!
//! Everybody can know a token, but only the holder knows its request id. So an unlock without that id counts as that of
//! somebody else. Only those unlocks are remembered, so that the usual one costs no record.

use alloc::sync::Arc;
use core::time::Duration;

use crate::command::{LockRequest, Renew, Unlock, UnlockReply};
use crate::options::WithOptions;
use crate::output::Event;
use crate::record::{Extra, HolderState, TicketExtras, TokenUnlock};
use crate::shard::state::{Ticket, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{OnDisconnect, Outcome, OutcomeStatus, RefusedReason, StreamKind, Token};

impl Shard {
    /// Renews a hold, and stores that it is detached (G7). A token names no claim, so this applies to all present ones.
    pub(crate) fn renew_and_detach(&mut self, renew: &Renew, step: &mut Step) -> Option<Duration> {
        let left = self.renew(renew, step)?;
        let index = self.find_hold(&renew.key, renew.token)?;
        for claim in &mut self.tickets[index].claims {
            claim.holder_state = HolderState::Detached;
        }
        self.mark_dirty(index);
        // The client will not say it again (S1).
        self.sync_step(step);
        Some(left)
    }

    /// Applies `reports_detach` of the request that was attached last. It does not undo a detach, which can have
    /// overtaken it.
    pub(crate) fn adopt_holder_state(&mut self, index: TicketIndex, claim_index: usize) {
        let claim = &mut self.tickets[index].claims[claim_index];
        if claim.options.reports_detach && claim.holder_state == HolderState::Unstated {
            claim.holder_state = HolderState::AtWork;
            if self.tickets[index].hold.is_some() {
                self.mark_dirty(index);
            }
        }
    }

    /// Turns the outcome of an unlock into a failure if the client of the claim is at work (G7).
    pub(crate) fn fail_if_at_work(&self, index: TicketIndex, claim_index: usize, unlock: &mut Unlock, step: &mut Step) {
        step.unlock.was_at_work = self.tickets[index].is_at_work(claim_index);
        if step.unlock.was_at_work && unlock.outcome.status != OutcomeStatus::Failure {
            unlock.outcome = Outcome {
                status: OutcomeStatus::Failure,
                note: "released by another process while the holder was still running".into(),
            };
        }
    }

    /// Remembers an unlock without a request id, which is about to end the only claim of a hold (C4). Nothing is stored
    /// if neither its sender nor the holder would ask for it.
    pub(crate) fn remember_unlock(&mut self, index: TicketIndex, unlock: &WithOptions<Unlock>, step: &mut Step) {
        let ticket = &self.tickets[index];
        let claim = &ticket.claims[0];
        let mut kept_for = self.config.request_memory;
        if claim.holder_state == HolderState::AtWork {
            // Without a connection, the holder relies on its lock for this long.
            let lease = ticket.ttl.max(ticket.hold().longest_lease);
            kept_for = kept_for.saturating_add(lease);
        } else if unlock.options.unlock_id.is_none() {
            return;
        }

        let record = Arc::new(TokenUnlock {
            key: Arc::clone(&claim.spec.key),
            owner: Arc::clone(&claim.spec.owner),
            request_id: claim.spec.request_id,
            token: ticket.hold().token,
            unlock_id: unlock.options.unlock_id,
            was_at_work: step.unlock.was_at_work,
            kept_for,
        });

        // Bound: the number of remembered unlocks per shard.
        if self.token_unlocks.len() >= self.config.ends_max {
            self.forget_next_unlock(step);
        }
        self.write_records_of_extras([Extra::PutUnlock(Arc::clone(&record))], step);
        self.index_unlock(record);
    }

    /// Lets requests find a new or recovered unlock.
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
            self.write_records_of_extras([Extra::Delete(number)], step);
        }
    }

    /// Returns the reply to an unlock whose claim has ended before, and tells it whose unlock that was (C4).
    pub(crate) fn late_unlock_reply(&self, token: Token, unlock: &WithOptions<Unlock>, step: &mut Step) -> UnlockReply {
        let unlock_id = unlock.options.unlock_id;
        let earlier = self.token_unlocks.get(&unlock.key, token);
        if let Some(earlier) = earlier
            && unlock_id.is_some()
            && earlier.unlock_id == unlock_id
        {
            step.unlock.is_repetition = true;
            step.unlock.was_at_work = earlier.was_at_work;
            return UnlockReply::Released { claims: 0 };
        }

        let reply = self.ended_token_reply(token);
        if matches!(reply, UnlockReply::AlreadyReleased { ended_by: None }) {
            step.unlock.is_released_by_other = match (unlock.request_id, unlock_id) {
                // Any other claim of the hold had ended before that unlock.
                (Some(id), _) => Some(earlier.is_some_and(|earlier| earlier.request_id == Some(id))),
                (None, Some(_)) => Some(earlier.is_some()),
                (None, None) => None,
            };
        }
        reply
    }

    /// Returns the last event for a client that resumes a hold which somebody else has released (C4).
    #[inline]
    pub(crate) fn missed_unlock(&self, request: &WithOptions<LockRequest>, hash: u64) -> Option<Event> {
        let is_asking = request.attach_only && request.options.reports_detach;
        if !is_asking || !self.token_unlocks.has_ended(&request.spec, hash) {
            return None;
        }
        Some(match request.stream?.kind {
            StreamKind::Session => Event::Unlocked,
            // A plain stream has no message for an unlock. It would only end, and its client would try again.
            StreamKind::Plain => Event::Refused {
                reason: RefusedReason::NotHeld,
                obstacle: None,
            },
        })
    }
}

impl Ticket {
    #[inline]
    pub(crate) fn has_holder_states(&self) -> bool {
        self.claims
            .iter()
            .any(|claim| claim.holder_state != HolderState::Unstated)
    }

    /// As [`Shard::write_extras`] for a hold that has no other extras. That is the usual lock, so it has to be fast.
    #[inline]
    pub(crate) fn write_holder_states(&self, step: &mut Step) {
        let mut extras = TicketExtras::default();
        for claim in &self.claims {
            extras.holder_states.push(claim.holder_state);
        }
        step.extras.push((step.changes.len(), Extra::Ticket(extras)));
    }

    fn is_at_work(&self, claim_index: usize) -> bool {
        match self.claims[claim_index].holder_state {
            HolderState::AtWork => true,
            HolderState::Detached => false,
            HolderState::Unstated => self.seems_at_work(),
        }
    }

    /// Guesses for a client that states nothing. The clients of version 0.4 depend on these results.
    fn seems_at_work(&self) -> bool {
        // Only a running command states its process.
        let runs_command = self.spec.metadata.iter().any(|(name, _)| name == "pid");
        if self.spec.on_disconnect == OnDisconnect::Lease {
            // The Rust client keeps its session when it detaches such a lock.
            self.is_connected() && runs_command
        } else {
            // A command without a connection is only reconnecting, while a library may have detached the lock and
            // ended.
            self.is_connected() || runs_command
        }
    }
}
