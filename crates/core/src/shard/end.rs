//! The end of a hold or a wait by an unlock, a cancellation, an operator, or time (rules Q2, G4, G5, T7, I1).

use alloc::string::String;
use alloc::sync::Arc;
use core::time::Duration;

use crate::command::{ForceReply, Refusal, Unlock, UnlockReply};
use crate::output::{Event, KeyEventKind, Obstacle};
use crate::record::{Change, EndReason, TicketEnd};
use crate::shard::state::{Claim, KeyIndex, RequestIdentity, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, LostReason, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, TicketId, Time, Token};

impl Shard {
    pub(super) fn unlock(&mut self, unlock: Unlock, step: &mut Step) -> Result<UnlockReply, Refusal> {
        match unlock.token {
            Some(token) => match self.find_withdrawn(token, &unlock) {
                Some(index) => {
                    self.end_wait(index, RefusedReason::Cancelled, step);
                    let ended_by = Some(LostReason::NotAcked);
                    Ok(UnlockReply::AlreadyReleased { ended_by })
                }
                None => self.unlock_by_token(token, unlock, step),
            },
            None => Ok(self.unlock_by_request_id(unlock, step)),
        }
    }

    /// After a grant was withdrawn (G3), its ticket may be in the queue again. Returns this ticket if the unlock contains both
    /// the withdrawn token and the request id, because the client no longer wants the lock.
    fn find_withdrawn(&self, token: Token, unlock: &Unlock) -> Option<TicketIndex> {
        let identity = RequestIdentity {
            key: &unlock.key,
            owner: &unlock.owner,
            id: unlock.request_id?,
        };
        let index = *self.live_requests.get(&identity)?;
        let ticket = &self.tickets[index];
        (ticket.hold.is_none() && ticket.wait.withdrawn_token == token).then_some(index)
    }

    fn unlock_by_token(&mut self, token: Token, unlock: Unlock, step: &mut Step) -> Result<UnlockReply, Refusal> {
        let Some(index) = self.find_hold(&unlock.key, token) else {
            return Ok(self.ended_token_reply(token));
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
            None if ticket.claims.len() > 1 => return Err(Refusal::RequestIdRequired),
            None => Some(0),
        };
        // The token is valid, so an earlier attempt of this unlock may have removed the claim.
        let Some(claim_index) = claim_index else {
            return Ok(UnlockReply::AlreadyReleased { ended_by: None });
        };
        Ok(self.release_claim(index, claim_index, unlock.outcome, step))
    }

    fn unlock_by_request_id(&mut self, unlock: Unlock, step: &mut Step) -> UnlockReply {
        let Some(id) = unlock.request_id else {
            return UnlockReply::NotFound;
        };
        let identity = RequestIdentity {
            key: &unlock.key,
            owner: &unlock.owner,
            id,
        };
        let Some(&index) = self.live_requests.get(&identity) else {
            let end = self
                .ended_requests
                .get(&identity)
                .and_then(|number| self.ends.get(number));
            return match end.map(|(record, _)| &record.end) {
                Some(EndReason::Lost(reason)) => UnlockReply::AlreadyReleased {
                    ended_by: Some(reason.clone()),
                },
                Some(EndReason::Refused(RefusedReason::Cancelled)) => UnlockReply::Cancelled,
                Some(EndReason::Refused(_)) | None => UnlockReply::NotFound,
            };
        };
        if self.tickets[index].hold.is_none() {
            let reason = match unlock.outcome.status {
                OutcomeStatus::Lost => RefusedReason::Disconnected,
                _ => RefusedReason::Cancelled,
            };
            self.end_wait(index, reason, step);
            return UnlockReply::Cancelled;
        }
        let reason = self.lost_reason(index, step.now);
        if self.end_if_due(index, step) {
            return UnlockReply::AlreadyReleased { ended_by: reason };
        }
        let claim_index = self.tickets[index]
            .claims
            .iter()
            .position(|claim| claim.spec.request_id == Some(id));
        let Some(claim_index) = claim_index else {
            unreachable!("the ticket of a live request has no claim for it")
        };
        self.release_claim(index, claim_index, unlock.outcome, step)
    }

    /// Returns the reply for a token that is not valid now: its hold has ended, or it was never issued.
    fn ended_token_reply(&self, token: Token) -> UnlockReply {
        if token.0 <= self.base || token.0 > self.counter {
            return UnlockReply::NotFound;
        }
        let end = self.ended_tokens.get(&token).and_then(|number| self.ends.get(number));
        let ended_by = end.and_then(|(record, _)| match &record.end {
            EndReason::Lost(reason) => Some(reason.clone()),
            EndReason::Refused(_) => None,
        });
        UnlockReply::AlreadyReleased { ended_by }
    }

    fn release_claim(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        outcome: Outcome,
        step: &mut Step,
    ) -> UnlockReply {
        let claims = u32::try_from(self.tickets[index].claims.len() - 1).unwrap_or(u32::MAX);
        if outcome.status == OutcomeStatus::Lost {
            self.end_lost_claim(index, claim_index, step);
        } else if claims == 0 {
            self.end_unlocked(index, outcome, step);
        } else if let Some(stream) = self.remove_claim(index, claim_index, step.now).stream {
            Self::push_event(step, stream.id, self.tickets[index].id, Event::Unlocked);
        }
        UnlockReply::Released { claims }
    }

    /// Removes one of several claims from a hold. The hold continues with the longest remaining TTL, but its current lease does
    /// not become shorter.
    pub(super) fn remove_claim(&mut self, index: TicketIndex, claim_index: usize, now: Time) -> Claim {
        let ticket = &mut self.tickets[index];
        let claim = ticket.claims.remove(claim_index);
        let ttl = ticket.claims.iter().map(|claim| claim.ttl).max();
        ticket.set_ttl(ttl.unwrap_or(ticket.ttl));
        let key = ticket.key;
        self.forget_request(&claim.spec);
        self.count_subscriber(key, claim.wants_updates(), false);
        self.mark_dirty(index);
        self.arm_ticket_timer(index, now);
        claim
    }

    pub(super) fn force_unlock(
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
        match self.ended_token_reply(token) {
            UnlockReply::NotFound => ForceReply::NotFound,
            _ => ForceReply::AlreadyReleased,
        }
    }

    /// Sends the request of an operator to the holder.
    pub(super) fn request_release(&mut self, key: &str, token: Token, request: &Event, step: &mut Step) -> ForceReply {
        if let Some(index) = self.find_hold(key, token)
            && !self.end_if_due(index, step)
        {
            self.push_to_claims(index, request, step);
            let owner = self.tickets[index].spec.owner.clone();
            return ForceReply::Requested { owner };
        }
        match self.ended_token_reply(token) {
            UnlockReply::NotFound => ForceReply::NotFound,
            _ => ForceReply::AlreadyReleased,
        }
    }

    /// Returns the owner of the ticket, or `None` if it is not waiting for this key.
    pub(super) fn cancel_ticket(
        &mut self,
        key: &str,
        ticket: TicketId,
        reason: RefusedReason,
        by: Obstacle,
        step: &mut Step,
    ) -> Option<Arc<str>> {
        let index = *self.tickets_by_number.get(&ticket.0)?;
        let found = &self.tickets[index];
        if found.id != ticket || found.hold.is_some() || *self.keys[found.key].name != *key {
            return None;
        }
        let owner = found.spec.owner.clone();
        self.end_wait_by(index, reason, Some(by), step);
        Some(owner)
    }

    /// Removes the waiting request that is replaced by a newer one, if both set `newest` (Q6).
    pub(super) fn replace_older(&mut self, newer: &LockSpec, step: &mut Step) {
        if let Some(index) = self.newest_waiter(&newer.key) {
            let by = Obstacle::Operator {
                by: newer.owner.clone(),
                message: Arc::from(""),
            };
            self.end_wait_by(index, RefusedReason::Replaced, Some(by), step);
        }
    }

    pub(super) fn newest_waiter(&self, key: &str) -> Option<TicketIndex> {
        let key = &self.keys[*self.keys_by_name.get(key)?];
        let mut queue = key.queue.iter(&self.tickets);
        queue.find(|(_, ticket)| ticket.spec.newest).map(|(index, _)| index)
    }

    fn end_unlocked(&mut self, index: TicketIndex, outcome: Outcome, step: &mut Step) {
        let held = self.hold_time(index, step.now);
        self.push_to_claims(index, &Event::Unlocked, step);
        let released = KeyEventKind::Released {
            held,
            outcome: outcome.clone(),
        };
        self.publish(index, released, step);
        let key = self.tickets[index].key;
        self.update_mean_hold(key, held);
        if let Some(hold) = self.remove_hold(index) {
            self.start_lock_delay(index, &hold, Duration::ZERO, step);
        }
        let last_ticket = self.counter;
        let end = TicketEnd {
            lasted: held,
            reason: None,
            outcome: outcome.clone(),
        };
        self.set_outcome(key, Some((outcome, last_ticket)), step);
        self.remove_ticket(index, end, step);
        self.grant_or_remove_key(key, true, step);
    }

    /// Ends a hold without an unlock: informs its streams (G4), starts its lock delay (T5), and remembers the end for retries
    /// (I1).
    pub(super) fn end_lost(&mut self, index: TicketIndex, reason: LostReason, step: &mut Step) {
        let now = step.now;
        let held = self.hold_time(index, now);
        let ticket = &self.tickets[index];
        let (key, lock_delay) = (ticket.key, ticket.spec.lock_delay);
        let token = ticket.hold.as_ref().map(|hold| hold.token).unwrap_or_default();
        self.push_to_claims(
            index,
            &Event::Lost {
                token,
                reason: reason.clone(),
            },
            step,
        );
        self.publish(
            index,
            KeyEventKind::Lost {
                reason: reason.clone(),
                held,
            },
            step,
        );
        // A withdrawn grant causes no lock delay, and the next holder receives the outcome that was meant for this one.
        let is_withdrawn = reason == LostReason::NotAcked;
        let note = String::from(match &reason {
            LostReason::Expired => "the lease has ended",
            LostReason::Disconnected => "the client has disconnected",
            LostReason::Revoked { message, .. } => &**message,
            LostReason::MaxHold => "the maximum duration of the hold was reached",
            LostReason::NotAcked => "",
        });
        let end = TicketEnd {
            lasted: held,
            reason: Some(EndReason::Lost(reason.clone())),
            outcome: Outcome::default(),
        };
        self.remember_ends(index, Some(token), &EndReason::Lost(reason), step);
        let hold = self.remove_hold(index);
        if is_withdrawn {
            let kept = self.keys[key].outcome.clone();
            self.set_outcome(key, kept, step);
        } else {
            if let Some(hold) = hold {
                self.start_lock_delay(index, &hold, lock_delay, step);
            }
            let lost = Outcome {
                status: OutcomeStatus::Lost,
                note,
            };
            let last_ticket = self.counter;
            self.set_outcome(key, Some((lost, last_ticket)), step);
        }
        self.remove_ticket(index, end, step);
        self.grant_or_remove_key(key, true, step);
    }

    /// Removes a waiter from the queue. It cannot be granted afterwards, because its ticket no longer exists.
    pub(super) fn end_wait(&mut self, index: TicketIndex, reason: RefusedReason, step: &mut Step) {
        self.end_wait_by(index, reason, None, step);
    }

    fn end_wait_by(&mut self, index: TicketIndex, reason: RefusedReason, obstacle: Option<Obstacle>, step: &mut Step) {
        let key = self.tickets[index].key;
        let by = obstacle.clone();
        self.push_to_claims(index, &Event::Refused { reason, obstacle }, step);
        self.keys[key].queue.remove(&mut self.tickets, index);
        self.publish(index, KeyEventKind::Left { reason, by }, step);
        let end = TicketEnd {
            lasted: step.now.since(self.tickets[index].wait.since),
            reason: Some(EndReason::Refused(reason)),
            outcome: Outcome::default(),
        };
        if reason != RefusedReason::Disconnected {
            self.remember_ends(index, None, &EndReason::Refused(reason), step);
        }
        self.remove_ticket(index, end, step);
        if self.keys[key].queue.is_empty() {
            self.set_outcome(key, None, step);
        }
        self.grant_or_remove_key(key, false, step);
    }

    /// Ends the hold of a request if it is over, so that a retry cannot revive it before the timer has fired (T1).
    pub(super) fn end_request_if_due(&mut self, identity: RequestIdentity<'_>, step: &mut Step) {
        if let Some(&index) = self.live_requests.get(&identity) {
            self.end_if_due(index, step);
        }
    }

    /// Ends a hold if it is over, even if no timer has fired yet (T1). Returns true in this case.
    pub(super) fn end_if_due(&mut self, index: TicketIndex, step: &mut Step) -> bool {
        match self.lost_reason(index, step.now) {
            Some(LostReason::NotAcked) => self.withdraw_grant(index, step),
            Some(reason) => self.end_lost(index, reason, step),
            None => return false,
        }
        true
    }

    /// Returns the reason why the hold is over at `now`, or `None` if it is not over.
    pub(super) fn lost_reason(&self, index: TicketIndex, now: Time) -> Option<LostReason> {
        let ticket = &self.tickets[index];
        let hold = ticket.hold.as_ref().filter(|hold| hold.unsent_grants == 0)?;
        if hold.max_hold_end <= now {
            return Some(LostReason::MaxHold);
        }
        if hold.ack_deadline.is_some_and(|until| until <= now) {
            return Some(LostReason::NotAcked);
        }
        if ticket.hold_end(hold) > now {
            return None;
        }
        let is_leased = |claim: &Claim| claim.spec.on_disconnect == OnDisconnect::Lease || claim.stream.is_some();
        Some(if ticket.claims.iter().any(is_leased) {
            LostReason::Expired
        } else {
            LostReason::Disconnected
        })
    }

    /// Removes a ticket that is neither in the queue nor in the list of holders.
    fn remove_ticket(&mut self, index: TicketIndex, end: TicketEnd, step: &mut Step) {
        self.disarm_ticket_timer(index);
        let ticket = self.tickets.remove(index);
        for claim in &ticket.claims {
            self.count_subscriber(ticket.key, claim.wants_updates(), false);
            self.forget_request(&claim.spec);
        }
        self.tickets_by_number.remove(&ticket.id.0);
        if matches!(ticket.spec.mode, crate::types::Mode::Permits { .. }) {
            self.keys[ticket.key].permit_tickets -= 1;
        }
        if ticket.is_stored {
            step.changes.push(Change::DeleteTicket(ticket.id, end));
        }
    }

    /// Grants all tickets that can be granted, and removes the key if it is idle (Q4).
    pub(super) fn grant_or_remove_key(&mut self, key: KeyIndex, handoff: bool, step: &mut Step) {
        self.grant_waiters(key, handoff, step);
        if self.keys[key].is_idle() {
            assert!(
                self.keys[key].outcome.is_none(),
                "an idle key has an outcome for the next holder"
            );
            self.disarm_key_timer(key);
            let key = self.keys.remove(key);
            self.keys_by_name.remove(&key.name);
        }
    }

    fn hold_time(&self, index: TicketIndex, now: Time) -> Duration {
        self.tickets[index]
            .hold
            .as_ref()
            .map(|hold| now.since(hold.since))
            .unwrap_or_default()
    }

    /// Updates the moving average. The new hold has a weight of one eighth.
    fn update_mean_hold(&mut self, key: KeyIndex, held: Duration) {
        let mean = &mut self.keys[key].mean_hold;
        *mean = Some(mean.map_or(held, |mean| (mean * 7 + held) / 8));
    }
}
