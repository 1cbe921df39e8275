//! Creates tickets for new lock requests, and attaches retries to their existing tickets (rules Q1, Q5, C1, C2).
//!
//! A reentrant request, or a retry with `TryLock` or on a plain `Lock` stream, implicitly acknowledges the grant (G3),
//! because its response carries the fencing token.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;
use core::time::Duration;

use crate::command::{LockRequest, Refusal, TryReply};
use crate::control::{ActiveFreeze, Notice};
use crate::options::LockOptions;
use crate::output::{Event, Granted, KeyEventKind, Obstacle, Queued, Refused, WaitReason};
use crate::record::{EndReason, HolderState};
use crate::shard::rules::grant::GrantCause;
use crate::shard::state::ack::Ack;
use crate::shard::state::lookup::RequestIdentity;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::{Claim, Key, KeyIndex, Occupancy, RememberedEnd, Ticket, TicketIndex, Wait};
use crate::shard::{Shard, Step};
use crate::types::{
    EventOptions, LockSpec, Mode, OnDisconnect, RefusedReason, SameOwner, Stream, StreamKind, TicketId, Time,
};

impl Shard {
    /// Handles a `Lock` request. Returns the ticket that the request's stream is now attached to, or `None` if the
    /// stream gets a single, final event instead.
    pub(crate) fn lock(&mut self, request: &LockRequest, step: &mut Step) -> Result<Option<TicketId>, Refusal> {
        let not_held = || Event::Refused(Refused::new(RefusedReason::NotHeld));
        let identity = self.identity_of(&request.spec);
        if let Some((index, claim_index)) = self.find_retried(identity, request, step)? {
            if request.attach_only && self.tickets[index].hold.is_none() && self.is_in_doubt(index) {
                // The store may have lost a grant to this waiter, so the client may believe that it holds the lock
                // (S3).
                self.end_wait(index, RefusedReason::Disconnected, step);
                push_final_event(request, not_held(), step);
                return Ok(None);
            }
            self.attach(index, claim_index, request, step)?;
            return Ok(Some(self.tickets[index].id));
        }

        if let Some(RememberedEnd { record, .. }) = self.find_end(identity) {
            let token = record.token.unwrap_or_default();
            let event = match record.end.clone() {
                EndReason::Lost(reason) => Event::Lost { token, reason },
                EndReason::Refused(reason) => Event::Refused(Refused::because(reason, record.cause.clone())),
            };
            push_final_event(request, event, step);
            return Ok(None);
        }

        if let Some(event) = self.missed_unlock(request, identity.hash) {
            push_final_event(request, event, step);
            return Ok(None);
        }

        if let Some(skipped) = self.check_job(request, step) {
            push_final_event(request, Event::Refused(skipped), step);
            return Ok(None);
        }
        if request.attach_only {
            push_final_event(request, not_held(), step);
            return Ok(None);
        }

        if let Some(index) = self.reenter(request, identity.hash, step)? {
            let granted = self.granted_event(index, self.newest_claim(index), step.now);
            self.start_lease_on_release(index, step);
            if let Some(stream) = request.stream {
                Self::push_event(step, stream.id, granted.ticket, Event::Granted(granted));
            }
            return Ok(Some(self.tickets[index].id));
        }

        self.check_capacity(&request.spec)?;
        self.check_job_id(request, step)?;
        if request.spec.wait_timeout == Some(Duration::ZERO)
            && let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now)
        {
            self.record_busy(request, step);
            push_final_event(request, Event::Refused(self.would_wait(request, Some(obstacle))), step);
            return Ok(None);
        }

        if request.spec.newest {
            self.replace_older(&request.spec, request.options.job.as_ref(), step);
        }
        let index = self.enqueue(request, identity.hash, step)?;
        Ok(Some(self.tickets[index].id))
    }

    /// Grants the lock if `lock` would not have to wait, and rejects the request otherwise (Q5).
    pub(crate) fn try_lock(&mut self, request: &LockRequest, step: &mut Step) -> Result<TryReply, Refusal> {
        let identity = self.identity_of(&request.spec);
        if let Some((index, claim_index)) = self.find_retried(identity, request, step)? {
            if self.tickets[index].hold.is_some() {
                // The first attempt may have been a `Lock` request that is not safe to lose (S1).
                self.sync_step(step);
                self.acknowledge_by_retry(index, step);
                return Ok(TryReply::Granted(self.granted_event(index, claim_index, step.now)));
            }
            let obstacle = self.find_obstacle(&request.spec.key, request.spec.mode, step.now);
            return Ok(TryReply::Refused(self.would_wait(request, obstacle)));
        }

        if self.find_end(identity).is_some() {
            return Ok(TryReply::Refused(Refused::new(RefusedReason::NotHeld)));
        }
        if let Some(skipped) = self.check_job(request, step) {
            return Ok(TryReply::Refused(skipped));
        }

        if let Some(index) = self.reenter(request, identity.hash, step)? {
            return Ok(TryReply::Granted(self.granted_event(
                index,
                self.newest_claim(index),
                step.now,
            )));
        }

        self.check_capacity(&request.spec)?;
        self.check_job_id(request, step)?;
        if let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now) {
            self.record_busy(request, step);
            return Ok(TryReply::Refused(self.would_wait(request, Some(obstacle))));
        }

        let index = self.enqueue(request, identity.hash, step)?;
        assert!(
            self.tickets[index].hold.is_some(),
            "internal error: nothing blocks the request, but the lock was not granted"
        );
        Ok(TryReply::Granted(self.granted_event(index, 0, step.now)))
    }

    /// Acknowledges a pending grant, because a `TryLock` is about to report its whole lease (G3, T2).
    fn acknowledge_by_retry(&mut self, index: TicketIndex, step: &Step) {
        let Some(hold) = &mut self.tickets[index].hold else {
            return;
        };
        let is_ack_to_store = hold.ack.is_stored_as_unacked();
        hold.ack.acknowledge();
        hold.is_unannounced = false;
        hold.heard_at = step.now;
        if is_ack_to_store {
            self.mark_lease_dirty(index, step);
        }
        self.arm_ticket_timer(index, step.now);
    }

    fn newest_claim(&self, index: TicketIndex) -> usize {
        self.tickets[index].claims.len() - 1
    }

    fn would_wait(&self, request: &LockRequest, obstacle: Option<Obstacle>) -> Refused {
        Refused {
            reason: RefusedReason::WouldWait,
            obstacle,
            cause: self.busy_cause(&request.spec.key),
        }
    }

    /// Skips the request if it is a job that must not run, and returns why (R2 to R4).
    #[inline]
    fn check_job(&mut self, request: &LockRequest, step: &mut Step) -> Option<Refused> {
        let job = request.options.job.as_ref()?;
        let cause = self.skip_new_job(&request.spec, job, step)?;
        Some(Refused::because(RefusedReason::Replaced, Some(cause)))
    }

    /// Rejects the request if it is a job whose `once` ID cannot be retained (R7).
    #[inline]
    fn check_job_id(&mut self, request: &LockRequest, step: &mut Step) -> Result<(), Refusal> {
        match &request.options.job {
            Some(job) => self.check_room_for_id(&request.spec.key, job, step),
            None => Ok(()),
        }
    }

    /// Returns why a request with this mode would have to wait, or `None` if it can be granted now. The order of
    /// precedence is freeze, grant pause, holders, lock delays, waiters.
    pub(crate) fn find_obstacle(&self, name: &str, mode: Mode, now: Time) -> Option<Obstacle> {
        if let Some(active) = self.freeze_of(name) {
            let Notice { by, reason } = active.freeze.notice.clone();
            return Some(Obstacle::Operator { by, message: reason });
        }
        if let Some(left) = self.pause_left(now) {
            let seconds = left.as_secs() + 1;
            let message = format!("grants are paused for {seconds} s because the server may have lost locks");
            return Some(Obstacle::Operator {
                by: "server".into(),
                message: message.into(),
            });
        }
        self.obstacle_on_key(name, mode, now)
    }

    /// Returns the holder, lock delay, pool or earlier waiter that blocks a queued request.
    pub(crate) fn obstacle_of_waiter(&self, index: TicketIndex, now: Time) -> Option<Obstacle> {
        let ticket = &self.tickets[index];
        let obstacle = self.obstacle_on_key(&ticket.spec.key, ticket.spec.mode, now);
        obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::Waiter(first) if first.ticket == ticket.id))
    }

    /// Like `find_obstacle`, but ignores freezes and grant pauses.
    fn obstacle_on_key(&self, name: &str, mode: Mode, now: Time) -> Option<Obstacle> {
        let key = self.find_key(name).map(|index| &self.keys[index]);
        let occupied = key.map(|key| key.occupied).unwrap_or_default();
        if !self.admits(name, occupied, mode) {
            if let Some(key) = key
                && occupied != Occupancy::default()
            {
                return Some(self.holder_or_lock_delay(key, mode, now));
            }
            // Nothing is in use, so only the pool can be the reason.
            let by = self
                .pool(name)
                .map(|pool| Arc::clone(&pool.notice.by))
                .unwrap_or_default();
            let message = "the pool members that could satisfy this request are out of service".into();
            return Some(Obstacle::Operator { by, message });
        }

        let key = key?;
        // A client that has been disconnected for too long is skipped, so it does not delay this request.
        let mut queue = <TicketList>::iter_from(&self.tickets, key.queue.after_skipped(&self.tickets));
        let ahead = queue.find(|(_, ticket)| !ticket.is_skipped(now));
        ahead.map(|(index, _)| Obstacle::Waiter(Box::new(self.waiter_view(index, 0, now))))
    }

    /// Returns the obstacle on a key that has no room for `mode`: its first holder, unless only lock delays block the
    /// request.
    fn holder_or_lock_delay(&self, key: &Key, mode: Mode, now: Time) -> Obstacle {
        let mut held = key.occupied;
        for delay in &key.lock_delays {
            held.remove(delay.record.mode);
        }
        let delay_left = key.last_lock_delay().map(|delay| delay.until.since(now));
        match key.holders.head() {
            Some(index) if delay_left.is_none() || !held.admits(mode) => {
                Obstacle::Holder(Box::new(self.holder_view(index, now)))
            }
            _ => Obstacle::LockDelay {
                left: delay_left.unwrap_or_default(),
            },
        }
    }

    /// Builds the `Queued` event for a waiter.
    pub(crate) fn queued_event(&self, index: TicketIndex, position: u64) -> Queued {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        let turns = u32::try_from(position + 1).unwrap_or(u32::MAX);
        let estimate = key.mean_hold.map(|mean| mean.saturating_mul(turns));
        let (reason, eta) = if let Some(freeze) = self.blocking_freeze(index) {
            (WaitReason::Frozen(freeze.clone()), None)
        } else if let Some(left) = self.pause_left(self.now) {
            (WaitReason::Paused, Some(left))
        } else if position > 0 {
            (WaitReason::Queue, estimate)
        } else if key.holders.is_empty() && !key.lock_delays.is_empty() {
            (WaitReason::LockDelay, estimate)
        } else {
            (WaitReason::Held, estimate)
        };

        let promotion = key.last_promotion.as_ref();
        Queued {
            ticket: ticket.id,
            position,
            holders: key.holders.len(),
            eta,
            reason,
            promotion: promotion.filter(|promotion| promotion.number > ticket.id.0).cloned(),
            holder: key
                .holders
                .head()
                .map(|first| Box::new(self.holder_view(first, self.now))),
        }
    }

    /// Returns the freeze that blocks a waiter, if any (F1).
    pub(crate) fn blocking_freeze(&self, index: TicketIndex) -> Option<&ActiveFreeze> {
        let ticket = &self.tickets[index];
        self.freeze_of(&ticket.spec.key).filter(|_| ticket.promotion.is_none())
    }

    /// Builds the `Granted` event for one of a holder's claims.
    #[inline]
    pub(crate) fn granted_event(&self, index: TicketIndex, claim_index: usize, now: Time) -> Granted {
        let ticket = &self.tickets[index];
        let hold = ticket.hold();
        let left = hold.max_hold_end.since(now);
        let key = &ticket.spec.key;
        let members = self
            .pool(key)
            .map(|_| self.members_of(key, hold.token, hold.permit_slot));
        Granted {
            ticket: ticket.id,
            token: hold.token,
            lowest_valid: self.lowest_token(&self.keys[ticket.key]).unwrap_or(hold.token),
            ttl: ticket.lease_of(&ticket.claims[claim_index], now),
            claims: u32::try_from(ticket.claims.len()).unwrap_or(u32::MAX),
            waited: hold.waited,
            previous_outcome: hold.previous_outcome.clone(),
            max_hold_left: ticket.spec.max_hold.map(|_| left),
            permit_slot: hold.permit_slot,
            members: members.map(Into::into),
            is_final: hold.ack == Ack::Final && hold.is_unannounced,
        }
    }

    /// Attaches a retry to its existing ticket, replacing the request's previous stream (C1).
    fn attach(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        request: &LockRequest,
        step: &mut Step,
    ) -> Result<(), Refusal> {
        if self.tickets[index].seen_in != self.period {
            // This is the client's first message in this active period. Without an fsync, the next recovery could treat
            // the client as idle for the whole period (T4).
            self.sync_step(step);
        }

        let ticket = &mut *self.tickets[index];
        let claim = &mut ticket.claims[claim_index];
        if request.attach_number < claim.attach_number {
            return Err(Refusal::Superseded);
        }

        let mut is_record_changed = request.attach_number > claim.attach_number || ticket.seen_in != self.period;
        ticket.seen_in = self.period;
        claim.attach_number = request.attach_number;
        if let Some(hold) = &mut ticket.hold {
            if claim.spec.on_disconnect != OnDisconnect::Lease {
                // The server responds to the retry with the grant, so the client may measure its lease from this
                // message (T2).
                hold.lease_end = hold.lease_end.max(step.now.after(ticket.ttl));
            }
            if claim.has_default_policy() && claim.stream.is_none() {
                // The client may still rely on the lease that its closed stream left, but `connect` resets
                // `kept_until` (T11).
                let promised = claim.kept_until.min(step.now.after(hold.longest_lease));
                hold.lease_end = hold.lease_end.max(promised);
            }
            if request.stream.is_some_and(|stream| stream.kind == StreamKind::Plain) {
                is_record_changed |= hold.ack.is_stored_as_unacked();
                hold.ack.acknowledge();
            }
        }

        // Take the job from the retry, because a stored record may lack it.
        let has_become_job = self.adopt_job(index, request.options.job.as_ref());
        if has_become_job || is_record_changed {
            self.mark_lease_dirty(index, step);
        }

        let options = request.options.clone();
        self.connect(index, claim_index, request.stream, request.events, options, step);
        Ok(())
    }

    /// Replaces a claim's stream, and sends the ticket's current state to all of its streams. A waiter is first granted
    /// the lock, if possible.
    pub(crate) fn connect(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        stream: Option<Stream>,
        events: EventOptions,
        options: LockOptions,
        step: &mut Step,
    ) {
        let ticket = &mut self.tickets[index];
        let key = ticket.key;
        let claim = &mut ticket.claims[claim_index];
        if let Some(earlier) = claim.stream {
            Self::push_event(step, earlier.id, ticket.id, Event::Superseded);
        }

        claim.stream = stream;
        self.keys[key].update_subscribers -= u32::from(claim.wants_updates());
        claim.events = events;
        claim.options = options;
        self.keys[key].update_subscribers += u32::from(claim.wants_updates());
        claim.kept_until = Time::NEVER;

        // The ticket keeps the unused part of its `away_wait` for the next disconnect.
        if let Some(until) = ticket.wait.skip_at.take() {
            ticket.wait.away_wait_left = ticket.wait.away_wait_left.min(until.since(step.now));
        }
        if let Some(hold) = &mut ticket.hold {
            hold.recovered = false;
            hold.heard_at = step.now;
        }
        self.adopt_holder_state(index, claim_index);
        self.arm_ticket_timer(index, step.now);

        if self.tickets[index].hold.is_some() {
            self.push_granted(index, step);
            if let Some(stream) = stream {
                self.repeat_revoke_request(index, stream.id, step);
            }
            return;
        }

        // The disconnect may have been all that kept this waiter from being granted. If so, `grant_waiters` sends the
        // event.
        self.keys[key].queue.stop_skipping(&self.tickets, index);
        self.grant_waiters(key, GrantCause::Other, step);
        if self.tickets[index].hold.is_none() {
            let position = self.keys[key].queue.position(&self.tickets, index);
            self.push_queued(index, position, step);
        }
    }

    fn push_queued(&mut self, index: TicketIndex, position: u64, step: &mut Step) {
        self.tickets[index].wait.sent_position = position;
        self.push_to_claims(index, || Event::Queued(self.queued_event(index, position)), step);
    }

    /// Returns true if the request would reenter a hold of the same owner, and so needs no new ticket (C2).
    #[must_use]
    pub fn is_reentry(&self, spec: &LockSpec) -> bool {
        let holder = self.find_holder(&spec.key, &spec.owner);
        spec.same_owner == SameOwner::Reenter && holder.is_some_and(|index| !self.tickets[index].spec.is_manual)
    }

    /// Applies the `same_owner` policy if the owner already holds the key (C2). Returns the holder's ticket if the
    /// request reentered its hold.
    fn reenter(&mut self, request: &LockRequest, hash: u64, step: &mut Step) -> Result<Option<TicketIndex>, Refusal> {
        if request.spec.same_owner == SameOwner::Wait {
            return Ok(None);
        }
        let holder = self.find_holder(&request.spec.key, &request.spec.owner);
        let Some(index) = holder.filter(|&index| !self.tickets[index].spec.is_manual) else {
            return Ok(None);
        };
        if self.end_if_due(index, step) {
            return Ok(None);
        }

        let ticket = &self.tickets[index];
        if request.spec.same_owner == SameOwner::Refuse {
            let token = ticket.hold().token;
            return Err(Refusal::LockBySelf { token });
        }
        if ticket.spec.mode != request.spec.mode {
            return Err(Refusal::ModeMismatch);
        }
        if ticket.claims.len() >= self.config.claims_max as usize {
            return Err(Refusal::TooManyClaims {
                limit: self.config.claims_max,
            });
        }

        // A re-entry needs an fsync. If a power loss dropped the claim, its client could still renew with the token,
        // and would not notice that it no longer has a claim on the hold (S1).
        self.sync_step(step);
        // Make renewals wait for this commit only if the record does not cover the lease yet. If every re-entry delayed
        // heartbeats, a series of them could let the lease expire.
        if !self.is_lease_recorded(index, request.ttl) {
            self.mark_lease_dirty(index, step);
        }

        let ticket = &mut self.tickets[index];
        ticket.ttl = ticket.ttl.max(request.ttl);
        ticket.claims.push(new_claim(request, hash));
        ticket.seen_in = self.period;
        if let Some(hold) = &mut ticket.hold {
            hold.lease_end = hold.lease_end.max(step.now.after(ticket.ttl));
            hold.heard_at = step.now;
            // The client receives this grant in response to its request, so no acknowledgment is needed (G3).
            hold.ack.acknowledge();
        }

        self.index_claims(index, self.newest_claim(index));
        self.mark_dirty(index);
        self.arm_ticket_timer(index, step.now);
        Ok(Some(index))
    }

    /// If the request is a retry, returns the ticket and claim of its earlier attempt. Fails if the request ID was used
    /// for a different request (C1).
    #[inline]
    fn find_retried(
        &mut self,
        identity: RequestIdentity<'_>,
        request: &LockRequest,
        step: &mut Step,
    ) -> Result<Option<(TicketIndex, usize)>, Refusal> {
        // A retry must not revive an expired hold whose timer has not fired yet (T1).
        let found = match self.find_request(identity) {
            Some((index, _)) if self.end_if_due(index, step) => self.find_request(identity),
            found => found,
        };

        if let Some((index, claim_index)) = found {
            let earlier = &self.tickets[index].claims[claim_index].spec;
            if earlier.mode != request.spec.mode || earlier.same_owner != request.spec.same_owner {
                return Err(Refusal::RequestIdReused);
            }
        }
        Ok(found)
    }

    /// Creates a ticket at the tail of the queue, and grants every eligible waiter. If the new ticket has to wait, its
    /// queue position is sent to its stream.
    fn enqueue(&mut self, request: &LockRequest, hash: u64, step: &mut Step) -> Result<TicketIndex, Refusal> {
        let key = self.get_or_create_key(&request.spec.key);
        let limit = self.config.waiters_max;
        // Bound: the number of waiters per key.
        if self.keys[key].queue.len() >= u64::from(limit) && !self.keys[key].is_idle() {
            return Err(Refusal::QueueFull { limit });
        }

        let number = self.next_number(step);
        let ticket = self.new_ticket(request, hash, number, key, step.now);
        let ticket = self.spare_tickets.boxed(ticket);
        let index = self.add_ticket(ticket);
        if self.adopt_job(index, request.options.job.as_ref()) {
            self.delete_earlier_miss(&request.spec, step);
        }

        let position = self.keys[key].queue.len();
        self.keys[key].queue.push_back(&mut self.tickets, index);
        self.mark_dirty(index);

        self.created_ticket = Some(index);
        self.grant_waiters(key, GrantCause::Other, step);
        self.created_ticket = None;

        if self.tickets[index].hold.is_none() {
            self.arm_ticket_timer(index, step.now);
            self.push_queued(index, position, step);
            self.publish(index, KeyEventKind::Queued, step);
        }
        Ok(index)
    }

    fn new_ticket(&self, request: &LockRequest, hash: u64, number: u64, key: KeyIndex, now: Time) -> Ticket {
        Ticket {
            id: TicketId(number),
            order: number,
            key,
            spec: request.spec.clone(),
            ttl: request.ttl,
            claims: [new_claim(request, hash)].into(),
            wait: Wait::new(now, request.spec.wait_timeout, self.config.away_wait),
            hold: None,
            links: Default::default(),

            job: None,
            promotion: None,
            seen_in: self.period,
            client_tickets: request.client_tickets.clone(),
            lease_step: 0,
            is_dirty: false,
            is_stored: false,
        }
    }

    /// Adds a ticket to the shard. The caller must then add it to its key's queue or holders.
    #[inline]
    pub(crate) fn add_ticket(&mut self, ticket: Box<Ticket>) -> TicketIndex {
        if let Mode::Permits { capacity, .. } = ticket.spec.mode {
            self.keys[ticket.key].capacity = capacity;
            self.keys[ticket.key].permit_tickets += 1;
        }
        let number = ticket.id.0;
        let index = self.tickets.insert(ticket);
        self.tickets_by_number.insert(number, index);
        if self.tickets[index].spec.is_manual {
            self.manual_tickets.insert(index);
        }
        self.index_claims(index, 0);
        index
    }

    /// Registers the ticket's claims, starting at index `first`, for retry lookups and queue updates.
    #[inline]
    fn index_claims(&mut self, index: TicketIndex, first: usize) {
        let ticket = &self.tickets[index];
        for claim in &ticket.claims[first..] {
            self.keys[ticket.key].update_subscribers += u32::from(claim.wants_updates());
            if claim.spec.request_id.is_some() {
                self.live_requests.insert(claim.hash, index);
            }
        }
    }
}

/// Sends a single, final event to the stream of a request that has no ticket.
fn push_final_event(request: &LockRequest, event: Event, step: &mut Step) {
    if let Some(stream) = request.stream {
        Shard::push_event(step, stream.id, TicketId::default(), event);
    }
}

#[inline]
fn new_claim(request: &LockRequest, hash: u64) -> Claim {
    let holder_state = if request.options.reports_detach {
        HolderState::AtWork
    } else {
        HolderState::Unstated
    };
    Claim {
        hash,
        spec: request.spec.clone(),
        attach_number: request.attach_number,
        stream: request.stream,
        ttl: request.ttl,
        events: request.events,
        kept_until: Time::NEVER,
        options: request.options.clone(),
        holder_state,
    }
}
