//! All ways in which a hold or a wait ends in the model.

use std::sync::Arc;

use ticketlock_core::types::{LostReason, OutcomeStatus, RefusedReason, RequestId, Time};

use super::{Model, ModelClaim, ModelEnd, ModelEvent, ModelHold, ModelLockDelay, ModelTicket, REQUEST_MEMORY};

impl Model {
    /// Ends a hold without an unlock (G4, T5).
    pub(super) fn end_lost(&mut self, index: usize, reason: LostReason) {
        if reason == LostReason::NotAcked && self.may_return(index) {
            return self.withdraw_grant(index);
        }

        let ticket = self.tickets.remove(index);
        let hold = ticket.hold.as_ref().unwrap();
        let event = ModelEvent::Lost {
            grant: hold.grant,
            reason: reason.clone(),
        };
        self.push_to_claims(&ticket, &event);

        let mut grant = Some(hold.grant);
        for claim in &ticket.claims {
            self.remember(&ticket, claim.id, grant.take(), Err(reason.clone()));
        }

        if reason == LostReason::NotAcked {
            self.restore_outcome(&ticket);
            self.delete_outcome_if_queue_is_empty(&ticket.key);
        } else {
            self.start_lock_delay(&ticket, self.now.after(ticket.lock_delay));
            self.set_outcome(&ticket.key, OutcomeStatus::Lost);
        }
        self.grant_waiters(&ticket.key, None);
    }

    /// Keeps the key locked until `delay_end`, and until `min_hold` has passed since the grant (T5).
    pub(super) fn start_lock_delay(&mut self, ticket: &ModelTicket, delay_end: Time) {
        let until = delay_end.max(ticket.times_since.after(ticket.min_hold));
        if until > self.now {
            let ModelHold { grant, slots, .. } = ticket.hold.clone().unwrap();
            self.lock_delays.push(ModelLockDelay {
                key: ticket.key.clone(),
                mode: ticket.mode,
                slots,
                until,
                grant,
            });
        }
    }

    /// Returns the waiting request that has set `newest` (Q6).
    pub(super) fn newest_waiter(&self, key: &str) -> Option<usize> {
        self.queue(key).into_iter().find(|index| self.tickets[*index].newest)
    }

    fn may_return(&self, index: usize) -> bool {
        let ticket = &self.tickets[index];
        if ticket.newest && self.newest_waiter(&ticket.key).is_some() {
            return false;
        }
        let in_grace = |claim: &ModelClaim| claim.kept_until.is_some_and(|end| end > self.now);
        !ticket.is_connected() && ticket.claims.iter().any(in_grace)
    }

    /// Withdraws a grant that was not acknowledged. Its ticket returns to the queue, because the client may still come
    /// back (G3).
    fn withdraw_grant(&mut self, index: usize) {
        let mut ticket = self.tickets.remove(index);
        self.restore_outcome(&ticket);
        ticket.withdrawn_grant = ticket.hold.take().map(|hold| hold.grant);
        ticket.withdrawal_count += 1;
        ticket.times_since = self.now;
        let key = ticket.key.clone();
        if ticket.withdrawal_count >= 2 {
            self.tickets.push(ticket);
            self.move_to_tail(self.tickets.len() - 1);
        } else {
            let place = self
                .queue(&key)
                .into_iter()
                .find(|other| self.tickets[*other].order > ticket.order);
            self.tickets.insert(place.unwrap_or(self.tickets.len()), ticket);
        }
        self.grant_waiters(&key, None);
    }

    fn restore_outcome(&mut self, ticket: &ModelTicket) {
        let hold = ticket.hold.as_ref().unwrap();
        if let Some(number) = hold.outcome_limit {
            self.outcomes
                .entry(ticket.key.clone())
                .or_insert((hold.previous_outcome, number));
        }
    }

    /// Ends a claim whose client is gone. The hold ends with its last claim.
    pub(super) fn end_lost_claim(&mut self, index: usize, claim_index: usize) {
        if self.tickets[index].claims.len() == 1 {
            return self.end_lost(index, LostReason::Disconnected);
        }
        let claim = self.remove_claim(index, claim_index, OutcomeStatus::Failure);
        let ticket = self.tickets[index].clone();
        self.remember(&ticket, claim.id, None, Err(LostReason::Disconnected));
    }

    pub(super) fn remove_claim(&mut self, index: usize, claim_index: usize, outcome: OutcomeStatus) -> ModelClaim {
        let ticket = &mut self.tickets[index];
        if ticket.job.is_some() && claim_index == 0 {
            ticket.hold.as_mut().unwrap().job_outcome.get_or_insert(outcome);
        }
        let claim = ticket.claims.remove(claim_index);
        ticket.longest_lease = ticket.longest_lease.max(ticket.ttl);
        ticket.ttl = ticket.claims.iter().map(|claim| claim.ttl).max().unwrap();
        claim
    }

    /// Removes a waiter without a grant (Q2).
    pub(super) fn end_wait(&mut self, index: usize, reason: RefusedReason) {
        let key = self.tickets[index].key.clone();
        self.remove_waiter(index, reason);
        self.grant_waiters(&key, None);
    }

    /// As `end_wait`, but grants nothing yet.
    pub(super) fn remove_waiter(&mut self, index: usize, reason: RefusedReason) {
        let ticket = self.tickets.remove(index);
        self.push_to_claims(&ticket, &ModelEvent::Refused(reason));
        if reason != RefusedReason::Disconnected {
            self.remember(&ticket, ticket.claims[0].id, None, Ok(reason));
        }
        self.delete_outcome_if_queue_is_empty(&ticket.key);
    }

    /// Deletes the outcome if nobody is left who could receive it.
    pub(super) fn delete_outcome_if_queue_is_empty(&mut self, key: &Arc<str>) {
        if self.queue(key).is_empty() {
            self.outcomes.remove(key);
        }
    }

    /// Stores the outcome for the next holder, if its ticket is already in the queue (G5).
    pub(super) fn set_outcome(&mut self, key: &Arc<str>, status: OutcomeStatus) {
        if !self.queue(key).is_empty() {
            self.outcomes.insert(key.clone(), (status, self.next_number));
        } else {
            self.outcomes.remove(key);
        }
    }

    fn remember(
        &mut self,
        ticket: &ModelTicket,
        id: Option<RequestId>,
        grant: Option<usize>,
        reason: Result<RefusedReason, LostReason>,
    ) {
        self.ends.push(ModelEnd {
            key: ticket.key.clone(),
            owner: ticket.owner.clone(),
            id,
            grant,
            reason,
            until: self.now.after(REQUEST_MEMORY),
        });
    }
}
