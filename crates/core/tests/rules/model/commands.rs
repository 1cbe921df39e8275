//! The commands of clients, streams and operators in the model.

use std::time::Duration;

use ticketlock_core::command::{LockRequest, Renew, Unlock};
use ticketlock_core::control::POOL_CAPACITY;
use ticketlock_core::types::{
    DetachCause, LostReason, Mode, OnDisconnect, OutcomeStatus, RefusedReason, SameOwner, StreamId, StreamKind,
};

use super::{ACK_TIMEOUT, Model, ModelClaim, ModelEvent, ModelReply, ModelTicket};

impl Model {
    pub fn lock(&mut self, request: &LockRequest) -> ModelReply {
        if let Some(answer) = self.answer_retry(request) {
            return answer;
        }
        if let Some(event) = self.skip_new_job(request) {
            self.push_event(request.stream, event);
            return ModelReply::Attached(false);
        }
        if request.attach_only {
            return self.refuse_stream(request, RefusedReason::NotHeld);
        }

        match self.reenter(request) {
            Ok(None) => {}
            Ok(Some(index)) => {
                let ticket = &self.tickets[index];
                let event = self.granted_event(ticket, ticket.claims.last().unwrap());
                self.push_event(request.stream, event);
                return ModelReply::Attached(true);
            }
            Err(why) => return ModelReply::Denied(why),
        }

        if self.capacity_differs(&request.spec.key, request.spec.mode) {
            return ModelReply::Denied("capacity");
        }
        if request.spec.wait_timeout == Some(Duration::ZERO) && self.would_wait(&request.spec.key, request.spec.mode) {
            return self.refuse_stream(request, RefusedReason::WouldWait);
        }

        if let Some(index) = self.newest_waiter(&request.spec.key).filter(|_| request.spec.newest) {
            self.replace_waiter(index, &request.spec.owner);
        }
        if self.queue(&request.spec.key).len() >= self.waiters_max {
            return ModelReply::Denied("full");
        }

        let number = self.enqueue(request);
        if let Some(index) = self
            .queue(&request.spec.key)
            .into_iter()
            .find(|index| self.tickets[*index].number == number)
        {
            let event = self.queued_event(index);
            self.push_event(request.stream, event);
        }
        ModelReply::Attached(true)
    }

    pub fn try_lock(&mut self, request: &LockRequest) -> ModelReply {
        if let Some(index) = self.find_ticket(&request.spec.key, &request.spec.owner, request.spec.request_id) {
            self.end_if_due(index);
        }
        if let Some(index) = self.find_ticket(&request.spec.key, &request.spec.owner, request.spec.request_id) {
            if !self.is_same_request(index, request) {
                return ModelReply::Denied("reused");
            }
            return match &mut self.tickets[index].hold {
                Some(hold) => {
                    hold.ack_deadline = None;
                    hold.outcome_limit = None;
                    ModelReply::Granted { grant: hold.grant }
                }
                None => ModelReply::Refused(RefusedReason::WouldWait),
            };
        }

        if self
            .find_end(&request.spec.key, &request.spec.owner, request.spec.request_id)
            .is_some()
        {
            return ModelReply::Refused(RefusedReason::NotHeld);
        }
        if self.skip_new_job(request).is_some() {
            return ModelReply::Refused(RefusedReason::Skipped);
        }

        let own = match self.reenter(request) {
            Ok(own) => own,
            Err(why) => return ModelReply::Denied(why),
        };
        if let Some(index) = own {
            return ModelReply::Granted {
                grant: self.tickets[index].hold.as_ref().unwrap().grant,
            };
        }

        if self.capacity_differs(&request.spec.key, request.spec.mode) {
            return ModelReply::Denied("capacity");
        }
        if self.would_wait(&request.spec.key, request.spec.mode) {
            return ModelReply::Refused(RefusedReason::WouldWait);
        }
        if self.queue(&request.spec.key).len() >= self.waiters_max {
            return ModelReply::Denied("full");
        }

        self.enqueue(request);
        ModelReply::Granted {
            grant: self.grants.len() - 1,
        }
    }

    /// Returns true if a request with this mode would have to wait (Q5).
    fn would_wait(&self, key: &str, mode: Mode) -> bool {
        let has_waiter = self.queue(key).into_iter().any(|index| !self.is_skipped(index));
        self.is_frozen(key) || !self.admits(key, mode) || has_waiter
    }

    /// Returns true if a request would be granted: one for a single permit if the key has a pool, and otherwise an
    /// exclusive one.
    pub fn is_free(&self, key: &str) -> bool {
        let mut mode = Mode::Exclusive;
        if self.pools.contains_key(key) {
            mode = Mode::Permits {
                permits: 1,
                capacity: POOL_CAPACITY,
            };
        }
        !self.would_wait(key, mode)
    }

    fn refuse_stream(&mut self, request: &LockRequest, reason: RefusedReason) -> ModelReply {
        self.push_event(request.stream, ModelEvent::Refused(reason));
        ModelReply::Attached(false)
    }

    /// Answers the request if it has a ticket, or if its end is remembered (C1).
    fn answer_retry(&mut self, request: &LockRequest) -> Option<ModelReply> {
        if let Some(index) = self.find_ticket(&request.spec.key, &request.spec.owner, request.spec.request_id) {
            self.end_if_due(index);
        }
        if let Some(index) = self.find_ticket(&request.spec.key, &request.spec.owner, request.spec.request_id) {
            return Some(self.attach(index, request));
        }
        let end = self.find_end(&request.spec.key, &request.spec.owner, request.spec.request_id)?;
        let event = match &end.reason {
            Ok(reason) => ModelEvent::Refused(*reason),
            Err(reason) => ModelEvent::Lost {
                grant: end.grant.unwrap_or(usize::MAX),
                reason: reason.clone(),
            },
        };
        self.push_event(request.stream, event);
        Some(ModelReply::Attached(false))
    }

    fn is_same_request(&self, index: usize, request: &LockRequest) -> bool {
        let ticket = &self.tickets[index];
        let claim = ticket
            .claims
            .iter()
            .find(|claim| claim.id == request.spec.request_id)
            .unwrap();
        ticket.mode == request.spec.mode && claim.same_owner == request.spec.same_owner
    }

    fn attach(&mut self, index: usize, request: &LockRequest) -> ModelReply {
        if !self.is_same_request(index, request) {
            return ModelReply::Denied("reused");
        }

        let now = self.now;
        let ticket = &mut self.tickets[index];
        let claim = ticket
            .claims
            .iter_mut()
            .find(|claim| claim.id == request.spec.request_id)
            .unwrap();
        if request.attach_number < claim.attach_number {
            return ModelReply::Denied("superseded");
        }

        let left_by_stream = claim.kept_until.filter(|_| claim.has_default_policy);
        claim.attach_number = request.attach_number;
        claim.has_default_policy = request.options.outlives_stream && claim.on_disconnect == OnDisconnect::Release;
        claim.kept_until = None;
        ticket.restarted_at = None;
        if let Some(until) = ticket.skip_at.take() {
            ticket.away_wait_left = ticket.away_wait_left.min(until.since(now));
        }
        let leased = claim.on_disconnect == OnDisconnect::Lease;
        let before = std::mem::replace(&mut claim.stream, request.stream);

        if let Some(hold) = &mut ticket.hold {
            if !leased {
                hold.lease_end = hold.lease_end.max(now.after(ticket.ttl));
            }
            if let Some(end) = left_by_stream {
                hold.lease_end = hold.lease_end.max(end.min(now.after(ticket.longest_lease)));
            }
            if request.stream.unwrap().kind == StreamKind::Plain {
                hold.ack_deadline = None;
                hold.outcome_limit = None;
            } else {
                hold.ack_deadline = hold.ack_deadline.map(|ack| ack.max(now.after(ACK_TIMEOUT)));
            }
        }

        let (number, key) = (ticket.number, ticket.key.clone());
        self.push_event(before, ModelEvent::Superseded);
        if self.tickets[index].hold.is_none() {
            self.grant_waiters(&key, None);
        } else {
            self.push_granted(&self.tickets[index].clone());
        }

        if let Some(index) = self
            .queue(&key)
            .into_iter()
            .find(|index| self.tickets[*index].number == number)
        {
            let event = self.queued_event(index);
            let ticket = self.tickets[index].clone();
            self.push_to_claims(&ticket, &event);
        }
        ModelReply::Attached(true)
    }

    fn queued_event(&self, index: usize) -> ModelEvent {
        let key = &self.tickets[index].key;
        ModelEvent::Queued {
            position: self.queue(key).into_iter().take_while(|other| *other != index).count(),
            holders: self.holders(key).len(),
        }
    }

    /// Applies the `same_owner` policy (C2). Returns the ticket if the request has joined the hold.
    fn reenter(&mut self, request: &LockRequest) -> Result<Option<usize>, &'static str> {
        if request.spec.same_owner == SameOwner::Wait {
            return Ok(None);
        }
        let holders = self.holders(&request.spec.key);
        let Some(index) = holders
            .into_iter()
            .find(|index| self.tickets[*index].owner == request.spec.owner)
        else {
            return Ok(None);
        };

        if request.spec.same_owner == SameOwner::Refuse {
            return Err("by self");
        }
        let now = self.now;
        let ticket = &mut self.tickets[index];
        if ticket.mode != request.spec.mode {
            return Err("mode");
        }
        if ticket.claims.len() >= self.claims_max {
            return Err("claims");
        }

        ticket.ttl = ticket.ttl.max(request.ttl);
        ticket.claims.push(new_claim(request));
        ticket.restarted_at = None;
        let hold = ticket.hold.as_mut().unwrap();
        hold.lease_end = hold.lease_end.max(now.after(ticket.ttl));
        hold.ack_deadline = None;
        hold.outcome_limit = None;
        Ok(Some(index))
    }

    fn enqueue(&mut self, request: &LockRequest) -> usize {
        let number = self.next_number;
        self.next_number += 1;
        self.tickets.push(ModelTicket {
            number,
            order: number.cast_signed(),
            key: request.spec.key.clone(),
            owner: request.spec.owner.clone(),
            mode: request.spec.mode,
            ttl: request.ttl,
            longest_lease: request.ttl,
            wait_timeout: request.spec.wait_timeout,
            lock_delay: request.spec.lock_delay,
            max_hold: request.spec.max_hold,
            min_hold: request.spec.min_hold,
            newest: request.spec.newest,
            job: request.options.job.clone(),
            times_since: self.now,
            claims: vec![new_claim(request)],
            since: self.now,
            timeout_at: request.spec.wait_timeout.map(|wait| self.now.after(wait)),
            skip_at: None,
            away_wait_left: super::AWAY_WAIT,
            skip_count: 0,
            withdrawal_count: 0,
            withdrawn_grant: None,
            hold: None,
            restarted_at: None,
        });

        self.grant_waiters(&request.spec.key, Some(number));
        number
    }

    fn find_hold(&self, key: &str, grant: usize) -> Option<usize> {
        let holders = self.holders(key).into_iter();
        holders
            .into_iter()
            .find(|index| self.tickets[*index].hold.as_ref().unwrap().grant == grant)
    }

    /// Ends a hold or a wait. `grant` identifies the hold with the token.
    pub fn unlock(&mut self, unlock: &Unlock, grant: Option<usize>) -> ModelReply {
        let named = self.find_ticket(&unlock.key, &unlock.owner, unlock.request_id);
        let waits = named.filter(|index| self.tickets[*index].hold.is_none());
        if let Some(index) = waits.filter(|index| grant.is_some() && self.tickets[*index].withdrawn_grant == grant) {
            self.end_wait(index, RefusedReason::Cancelled);
            return ModelReply::AlreadyReleased(Some(LostReason::NotAcked));
        }

        let index = match grant {
            Some(grant) => match self.find_hold(&unlock.key, grant) {
                Some(index) if self.tickets[index].lost_reason(self.now).is_some() => {
                    self.end_if_due(index);
                    return self.ended_grant_reply(grant);
                }
                Some(index) if !["", &*self.tickets[index].owner].contains(&&*unlock.owner) => {
                    return ModelReply::LockByOther;
                }
                Some(index) => index,
                None => return self.ended_grant_reply(grant),
            },
            None => match self.find_ticket(&unlock.key, &unlock.owner, unlock.request_id) {
                Some(index) if self.tickets[index].hold.is_none() => {
                    self.end_wait(index, RefusedReason::Cancelled);
                    return ModelReply::Cancelled;
                }
                Some(index) => match self.end_if_due(index) {
                    Some(reason) => return ModelReply::AlreadyReleased(Some(reason)),
                    None => index,
                },
                None => return self.ended_request_reply(unlock),
            },
        };

        let claims = &self.tickets[index].claims;
        let claim_index = match unlock.request_id {
            Some(id) => match claims.iter().position(|claim| claim.id == Some(id)) {
                Some(claim_index) => claim_index,
                None => return ModelReply::AlreadyReleased(None),
            },
            None if claims.len() > 1 => return ModelReply::Denied("id required"),
            None => 0,
        };

        if claims.len() > 1 {
            let claim = self.remove_claim(index, claim_index, unlock.outcome.status);
            self.push_event(claim.stream, ModelEvent::Unlocked);
            return ModelReply::Released {
                claims: self.tickets[index].claims.len(),
            };
        }

        let ticket = self.tickets.remove(index);
        self.push_to_claims(&ticket, &ModelEvent::Unlocked);
        let status = match ticket.hold.as_ref().unwrap().job_outcome {
            Some(OutcomeStatus::Failure) => OutcomeStatus::Failure,
            _ => unlock.outcome.status,
        };
        if status == OutcomeStatus::Success {
            self.record_success(&ticket);
        }

        self.start_lock_delay(&ticket, self.now);
        self.set_outcome(&ticket.key, status);
        self.grant_waiters(&ticket.key, None);
        ModelReply::Released { claims: 0 }
    }

    fn ended_grant_reply(&self, grant: usize) -> ModelReply {
        let end = self.ends.iter().find(|end| end.grant == Some(grant));
        ModelReply::AlreadyReleased(end.and_then(|end| end.reason.clone().err()))
    }

    fn ended_request_reply(&self, unlock: &Unlock) -> ModelReply {
        match self
            .find_end(&unlock.key, &unlock.owner, unlock.request_id)
            .map(|end| &end.reason)
        {
            Some(Err(reason)) => ModelReply::AlreadyReleased(Some(reason.clone())),
            Some(Ok(RefusedReason::Cancelled)) => ModelReply::Cancelled,
            Some(Ok(_)) | None => ModelReply::NotFound,
        }
    }

    /// Extends a lease. `acknowledges` is true if the client has named the token.
    pub fn renew(&mut self, renew: &Renew, grant: usize, acknowledges: bool) -> ModelReply {
        let Some(index) = self
            .find_hold(&renew.key, grant)
            .filter(|index| ["", &*self.tickets[*index].owner].contains(&&*renew.owner))
        else {
            return ModelReply::Renewed(None);
        };
        if self.end_if_due(index).is_some() {
            return ModelReply::Renewed(None);
        }

        let now = self.now;
        let ticket = &mut self.tickets[index];
        if !acknowledges && ticket.hold.as_ref().unwrap().ack_deadline.is_some() {
            return ModelReply::Renewed(None);
        }

        ticket.restarted_at = None;
        if let Some(ttl) = renew.ttl {
            ticket.longest_lease = ticket.longest_lease.max(ticket.ttl);
            ticket.ttl = ttl;
            if let [claim] = ticket.claims.as_mut_slice() {
                claim.ttl = ttl;
            }
        }

        let hold = ticket.hold.as_mut().unwrap();
        hold.lease_end = hold.lease_end.max(now.after(ticket.ttl));
        hold.lease_end = hold.max_hold_end.map_or(hold.lease_end, |max| hold.lease_end.min(max));
        hold.promised_end = hold.promised_end.max(hold.lease_end);
        hold.ack_deadline = None;
        hold.outcome_limit = None;
        ModelReply::Renewed(Some(hold.lease_end.since(now)))
    }

    pub fn force(&mut self, key: &str, grant: usize, reason: LostReason) -> ModelReply {
        match self.find_hold(key, grant) {
            Some(index) if self.end_if_due(index).is_none() => {
                self.end_lost(index, reason);
                ModelReply::Revoked
            }
            _ => match self.lock_delays.iter().position(|delay| delay.grant == grant) {
                Some(index) => {
                    let key = self.lock_delays.remove(index).key;
                    self.grant_waiters(&key, None);
                    ModelReply::Revoked
                }
                None => ModelReply::AlreadyReleased(None),
            },
        }
    }

    /// Handles the end of a stream (T3).
    pub fn detach(&mut self, stream: StreamId, cause: DetachCause) -> ModelReply {
        let carried = |claim: &ModelClaim| claim.stream.is_some_and(|carrier| carrier.id == stream);
        let Some(index) = self.tickets.iter().position(|ticket| ticket.claims.iter().any(carried)) else {
            return ModelReply::Done;
        };

        let now = self.now;
        let ticket = &mut self.tickets[index];
        let claim_index = ticket.claims.iter().position(carried).unwrap();
        let claim = &mut ticket.claims[claim_index];
        let session = claim.stream.take().unwrap().kind == StreamKind::Session;

        // The time until which the client may rely on its lease (T2).
        let promised_end = ticket.hold.as_ref().map_or(now, |hold| match hold.ack_deadline {
            Some(ack) => ack,
            None if session => hold.lease_end.max(hold.promised_end),
            None => hold.promised_end,
        });
        claim.kept_until = Some(match (claim.on_disconnect, &ticket.hold) {
            (_, Some(_)) if claim.has_default_policy && session => promised_end,
            (_, Some(hold)) if claim.has_default_policy => {
                hold.lease_end.max(now.after(ticket.ttl.max(ticket.longest_lease)))
            }
            (OnDisconnect::Grace(grace), Some(_)) => promised_end.max(now.after(grace)),
            (OnDisconnect::Grace(grace), None) => now.after(grace),
            (OnDisconnect::Release, Some(_)) if cause == DetachCause::Unreachable => promised_end,
            (OnDisconnect::Lease, Some(_)) => {
                claim.kept_until = None;
                return ModelReply::Done;
            }
            _ => now,
        });

        if claim.kept_until.is_some_and(|end| end <= now) {
            match ticket.hold {
                Some(_) => self.end_lost_claim(index, claim_index),
                None => self.end_wait(index, RefusedReason::Disconnected),
            }
        } else if ticket.hold.is_none() {
            let key = ticket.key.clone();
            self.grant_waiters(&key, None);
        }
        ModelReply::Done
    }
}

fn new_claim(request: &LockRequest) -> ModelClaim {
    ModelClaim {
        id: request.spec.request_id,
        attach_number: request.attach_number,
        stream: request.stream,
        on_disconnect: request.spec.on_disconnect,
        has_default_policy: request.options.outlives_stream && request.spec.on_disconnect == OnDisconnect::Release,
        same_owner: request.spec.same_owner,
        ttl: request.ttl,
        kept_until: None,
    }
}
