//! New requests for a lock, and retries that attach to an existing ticket (rules Q1, Q5, I1, I2).

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::time::Duration;

use smallvec::smallvec;

use crate::command::{LockRequest, Refusal, TryReply};
use crate::output::{Event, Granted, KeyEventKind, Obstacle, Queued, WaitReason};
use crate::record::EndReason;
use crate::shard::lock_delay::lock_delay_left;
use crate::shard::state::{Claim, Key, KeyIndex, LiveRequest, Ticket, TicketIndex, Wait, identity_of};
use crate::shard::{Shard, Step};
use crate::types::{KeptBy, Mode, OnDisconnect, RefusedReason, SameOwner, StreamKind, TicketId, Time, Token};

impl Shard {
    /// Returns the ticket whose events the stream receives from now on, or `None` if the stream has already received its last
    /// event.
    pub(super) fn lock(&mut self, request: LockRequest, step: &mut Step) -> Result<Option<TicketId>, Refusal> {
        if let Some(identity) = identity_of(&request.spec) {
            self.end_request_if_due(identity, step);
            if let Some(&index) = self.live_requests.get(&identity) {
                self.attach(index, &request, step)?;
                return Ok(Some(self.tickets[index].id));
            }
            if let Some(record) = self
                .ended_requests
                .get(&identity)
                .and_then(|number| self.ends.get(number))
            {
                let event = match record.0.end.clone() {
                    EndReason::Lost(reason) => Event::Lost {
                        token: record.0.token.unwrap_or_default(),
                        reason,
                    },
                    EndReason::Refused(reason) => Event::Refused { reason, obstacle: None },
                };
                return Ok(push_final_event(&request, event, step));
            }
        }
        if request.attach_only {
            let event = Event::Refused {
                reason: RefusedReason::NotHeld,
                obstacle: None,
            };
            return Ok(push_final_event(&request, event, step));
        }
        if let Some(index) = self.reenter(&request, step)? {
            let granted = self.granted_event(index, step.now);
            self.start_lease_on_release(index, step);
            if let Some(stream) = request.stream {
                Self::push_event(step, stream.id, granted.ticket, Event::Granted(granted));
            }
            return Ok(Some(self.tickets[index].id));
        }
        self.check_capacity(&request)?;
        if request.spec.wait_timeout == Some(Duration::ZERO)
            && let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now)
        {
            let event = Event::Refused {
                reason: RefusedReason::WouldWait,
                obstacle: Some(obstacle),
            };
            return Ok(push_final_event(&request, event, step));
        }
        if request.spec.newest {
            self.replace_older(&request.spec, step);
        }
        self.check_queue_length(&request)?;
        let index = self.enqueue(&request, step);
        Ok(Some(self.tickets[index].id))
    }

    /// Grants the lock if `lock` would not have to wait, and refuses it otherwise (Q5).
    pub(super) fn try_lock(&mut self, request: LockRequest, step: &mut Step) -> Result<TryReply, Refusal> {
        let would_wait = |obstacle| TryReply::Refused {
            reason: RefusedReason::WouldWait,
            obstacle,
        };
        if let Some(identity) = identity_of(&request.spec) {
            self.end_request_if_due(identity, step);
            if let Some(&index) = self.live_requests.get(&identity) {
                self.check_same_request(index, &request)?;
                return Ok(match self.tickets[index].hold {
                    Some(_) => TryReply::Granted(self.granted_event(index, step.now)),
                    None => would_wait(self.find_obstacle(&request.spec.key, request.spec.mode, step.now)),
                });
            }
            if self.ended_requests.contains_key(&identity) {
                return Ok(TryReply::Refused {
                    reason: RefusedReason::NotHeld,
                    obstacle: None,
                });
            }
        }
        if let Some(index) = self.reenter(&request, step)? {
            return Ok(TryReply::Granted(self.granted_event(index, step.now)));
        }
        self.check_capacity(&request)?;
        if let Some(obstacle) = self.find_obstacle(&request.spec.key, request.spec.mode, step.now) {
            return Ok(would_wait(Some(obstacle)));
        }
        self.check_queue_length(&request)?;
        let index = self.enqueue(&request, step);
        assert!(
            self.tickets[index].hold.is_some(),
            "no obstacle was found, but the lock was not granted"
        );
        Ok(TryReply::Granted(self.granted_event(index, step.now)))
    }

    /// Returns the reason why a request with this mode would have to wait. Holders come before lock delays, and those before
    /// waiters.
    pub(super) fn find_obstacle(&self, key: &str, mode: Mode, now: Time) -> Option<Obstacle> {
        let key = &self.keys[*self.keys_by_name.get(key)?];
        if !key.admits(mode) {
            let holder = key.holders.head().filter(|_| self.is_blocked_by_holders(key, mode));
            return Some(match holder {
                Some(index) => Obstacle::Holder(self.holder_view(index, now)),
                None => Obstacle::LockDelay {
                    left: lock_delay_left(key, now),
                },
            });
        }
        // A client that has been disconnected for too long is skipped, so it does not delay this request.
        let ahead = key
            .queue
            .iter(&self.tickets)
            .find(|(_, ticket)| !ticket.is_skipped(now));
        ahead.map(|(index, _)| Obstacle::Waiter(self.waiter_view(index, 0, now)))
    }

    /// Returns the current state of a waiter, for its stream.
    pub(super) fn queued_event(&self, index: TicketIndex, position: u64) -> Queued {
        let key = &self.keys[self.tickets[index].key];
        let reason = match (position, key.holders.is_empty(), key.lock_delays.is_empty()) {
            (0, true, false) => WaitReason::LockDelay,
            (0, _, _) => WaitReason::Held,
            (_, _, _) => WaitReason::Queue,
        };
        let turns = u32::try_from(position + 1).unwrap_or(u32::MAX);
        Queued {
            position,
            holders: key.holders.len(),
            eta: key.mean_hold.map(|mean| mean.saturating_mul(turns)),
            reason,
        }
    }

    /// Returns the current state of a holder, for its streams.
    pub(super) fn granted_event(&self, index: TicketIndex, now: Time) -> Granted {
        let ticket = &self.tickets[index];
        let Some(hold) = &ticket.hold else {
            unreachable!("the ticket is waiting and has no grant")
        };
        let lowest = self.keys[ticket.key]
            .holders
            .head()
            .and_then(|head| self.tickets[head].hold.as_ref());
        let left = hold.max_hold_end.since(now);
        Granted {
            ticket: ticket.id,
            token: hold.token,
            lowest_valid: lowest.map_or(hold.token, |lowest| lowest.token),
            ttl: self.lease_left(index, now),
            claims: u32::try_from(ticket.claims.len()).unwrap_or(u32::MAX),
            waited: hold.waited,
            previous_outcome: hold.previous_outcome.clone(),
            max_hold_left: ticket.spec.max_hold.map(|_| left),
            permit_slot: hold.permit_slot,
        }
    }

    /// Attaches a retry to its existing ticket, and disconnects the earlier stream of the request (I1).
    fn attach(&mut self, index: TicketIndex, request: &LockRequest, step: &mut Step) -> Result<(), Refusal> {
        self.check_same_request(index, request)?;
        let now = step.now;
        let ticket = &mut self.tickets[index];
        let ttl = ticket.ttl;
        let (id, key) = (ticket.id, ticket.key);
        let Some(claim) = ticket
            .claims
            .iter_mut()
            .find(|claim| claim.spec.request_id == request.spec.request_id)
        else {
            unreachable!("the ticket of a live request has no claim for it")
        };
        if request.attach_number < claim.attach_number {
            return Err(Refusal::Superseded);
        }
        let mut record_changes = request.attach_number > claim.attach_number || ticket.seen_in != self.period;
        ticket.seen_in = self.period;
        claim.attach_number = request.attach_number;
        let earlier_stream = core::mem::replace(&mut claim.stream, request.stream);
        let earlier_events = core::mem::replace(&mut claim.events, request.events);
        let (was_subscribed, is_subscribed) = (
            earlier_events.queue_updates || earlier_events.contended,
            claim.wants_updates(),
        );
        claim.kept_until = Time::NEVER;
        claim.kept_by = KeptBy::default();
        ticket.wait.reconnect(now);
        let is_lease = claim.spec.on_disconnect == OnDisconnect::Lease;
        if let Some(hold) = &mut ticket.hold {
            hold.recovered = false;
            if !is_lease {
                // The server answers the retry with the grant, so the client may measure its lease from this message (T2).
                hold.lease_end = hold.lease_end.max(now.after(ttl));
            }
            if request.stream.is_some_and(|stream| stream.kind == StreamKind::Plain) {
                record_changes |= hold.ack_deadline.take().is_some();
                hold.outcome_last_ticket = None;
            }
        }
        self.count_subscriber(key, was_subscribed, is_subscribed);
        if let Some(earlier_stream) = earlier_stream {
            Self::push_event(step, earlier_stream.id, id, Event::Superseded);
        }
        if record_changes {
            self.mark_dirty(index);
        }
        self.arm_ticket_timer(index, now);
        self.push_state(index, step);
        Ok(())
    }

    /// Sends the current state of a ticket to its streams. A waiter is first granted the lock, if possible.
    pub(super) fn push_state(&mut self, index: TicketIndex, step: &mut Step) {
        if self.tickets[index].hold.is_some() {
            self.push_granted(index, step);
            return;
        }
        // The disconnect of this client may have been the only reason for not granting the lock. In this case, `grant_waiters`
        // sends the event.
        self.grant_waiters(self.tickets[index].key, false, step);
        if self.tickets[index].hold.is_none() {
            let position = self.position(index);
            let event = Event::Queued(self.queued_event(index, position));
            self.tickets[index].wait.sent_position = position;
            self.push_to_claims(index, &event, step);
        }
    }

    /// Applies the `same_owner` policy if the owner already holds the key (I2). Returns the ticket if the request has joined the
    /// hold.
    fn reenter(&mut self, request: &LockRequest, step: &mut Step) -> Result<Option<TicketIndex>, Refusal> {
        if request.spec.same_owner == SameOwner::Wait {
            return Ok(None);
        }
        let Some(&key) = self.keys_by_name.get(&request.spec.key) else {
            return Ok(None);
        };
        let Some(index) = self.find_holder(key, &request.spec.owner) else {
            return Ok(None);
        };
        if self.end_if_due(index, step) {
            return Ok(None);
        }
        let ticket = &self.tickets[index];
        if request.spec.same_owner == SameOwner::Refuse {
            let token = ticket.hold.as_ref().map(|hold| hold.token).unwrap_or_default();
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
        let ticket = &mut self.tickets[index];
        ticket.ttl = ticket.ttl.max(request.ttl);
        let ttl = ticket.ttl;
        ticket.claims.push(new_claim(request));
        ticket.seen_in = self.period;
        if let Some(hold) = &mut ticket.hold {
            hold.lease_end = hold.lease_end.max(step.now.after(ttl));
            // The client receives this grant as the answer to its request, so it needs no acknowledgement (G3).
            hold.ack_deadline = None;
            hold.outcome_last_ticket = None;
        }
        self.index_request(request, index);
        self.count_subscriber(key, false, request.events.queue_updates || request.events.contended);
        self.mark_dirty(index);
        self.arm_ticket_timer(index, step.now);
        Ok(Some(index))
    }

    /// Returns an error if the request id was used for a different request (I1).
    fn check_same_request(&self, index: TicketIndex, request: &LockRequest) -> Result<(), Refusal> {
        let ticket = &self.tickets[index];
        let claim = ticket
            .claims
            .iter()
            .find(|claim| claim.spec.request_id == request.spec.request_id);
        let same = claim.is_some_and(|claim| claim.spec.same_owner == request.spec.same_owner)
            && ticket.spec.mode == request.spec.mode;
        if same { Ok(()) } else { Err(Refusal::RequestIdReused) }
    }

    /// Returns an error if the key has permit tickets with a different capacity.
    fn check_capacity(&self, request: &LockRequest) -> Result<(), Refusal> {
        let Mode::Permits { capacity, .. } = request.spec.mode else {
            return Ok(());
        };
        let Some(&key) = self.keys_by_name.get(&request.spec.key) else {
            return Ok(());
        };
        let key = &self.keys[key];
        if key.permit_tickets > 0 && key.capacity != capacity {
            return Err(Refusal::CapacityMismatch { capacity: key.capacity });
        }
        Ok(())
    }

    fn check_queue_length(&self, request: &LockRequest) -> Result<(), Refusal> {
        let Some(&key) = self.keys_by_name.get(&request.spec.key) else {
            return Ok(());
        };
        // Bound: the number of waiters per key.
        if self.keys[key].queue.len() >= u64::from(self.config.waiters_max) {
            return Err(Refusal::QueueFull {
                limit: self.config.waiters_max,
            });
        }
        Ok(())
    }

    /// Adds a new ticket to the tail of the queue, and grants all tickets that can be granted. If the new one has to wait, its
    /// stream receives its position.
    fn enqueue(&mut self, request: &LockRequest, step: &mut Step) -> TicketIndex {
        let number = self.next_number(step);
        let key = self.get_or_create_key(&request.spec.key);
        let ticket = self.new_ticket(request, number, key, step.now);
        let index = self.tickets.insert(Box::new(ticket));
        self.tickets_by_number.insert(number, index);
        self.index_request(request, index);
        if let Mode::Permits { capacity, .. } = request.spec.mode {
            let key = &mut self.keys[key];
            key.capacity = capacity;
            key.permit_tickets += 1;
        }
        self.count_subscriber(key, false, request.events.queue_updates || request.events.contended);
        let position = self.keys[key].queue.len();
        self.keys[key].queue.push_back(&mut self.tickets, index);
        self.mark_dirty(index);
        self.created_ticket = Some(index);
        self.grant_waiters(key, false, step);
        self.created_ticket = None;
        if self.tickets[index].hold.is_none() {
            self.arm_ticket_timer(index, step.now);
            self.tickets[index].wait.sent_position = position;
            let event = Event::Queued(self.queued_event(index, position));
            self.push_to_claims(index, &event, step);
            self.publish(index, KeyEventKind::Queued, step);
        }
        index
    }

    fn new_ticket(&self, request: &LockRequest, number: u64, key: KeyIndex, now: Time) -> Ticket {
        Ticket {
            id: TicketId(number),
            order: number,
            key,
            spec: request.spec.clone(),
            ttl: request.ttl,
            claims: smallvec![new_claim(request)],
            wait: Wait::new(now, request.spec.wait_timeout, self.config.away_wait),
            hold: None,
            links: crate::shard::ticket_list::Links::default(),
            timer_at: Time::NEVER,
            seen_in: self.period,
            _client_tickets: request.client_tickets.clone(),
            is_dirty: false,
            is_stored: false,
        }
    }

    pub(super) fn get_or_create_key(&mut self, name: &Arc<str>) -> KeyIndex {
        if let Some(&key) = self.keys_by_name.get(name) {
            return key;
        }
        let key = self.keys.insert(Key::new(name.clone()));
        self.keys_by_name.insert(name.clone(), key);
        key
    }

    /// For a mode that the key does not admit: returns true if holders are in the way, and false if only lock delays are.
    fn is_blocked_by_holders(&self, key: &Key, mode: Mode) -> bool {
        if key.lock_delays.is_empty() {
            return true;
        }
        let mut occupied = key.occupied;
        key.lock_delays.iter().for_each(|delay| occupied.remove(delay.mode));
        match mode {
            Mode::Exclusive => true,
            Mode::Shared => occupied.exclusive > 0 || occupied.permits > 0,
            Mode::Permits { permits, .. } => {
                occupied.exclusive > 0
                    || occupied.shared > 0
                    || occupied.permits + u64::from(permits) > u64::from(key.capacity)
            }
        }
    }

    /// Adds the request to `live_requests`, so that retries find its ticket.
    fn index_request(&mut self, request: &LockRequest, index: TicketIndex) {
        if let Some(identity) = LiveRequest::of(&request.spec) {
            self.live_requests.insert(identity, index);
        }
    }

    /// Returns the number of tickets ahead, by iterating over the queue.
    pub(super) fn position(&self, index: TicketIndex) -> u64 {
        let key = &self.keys[self.tickets[index].key];
        key.queue.iter(&self.tickets).take_while(|(at, _)| *at != index).count() as u64
    }
}

impl Ticket {
    /// Returns true if the client is disconnected, and the queue has waited for it long enough (Q2).
    pub(super) fn is_skipped(&self, now: Time) -> bool {
        !self.is_connected() && self.wait.skip_at.is_some_and(|until| until <= now)
    }
}

/// Sends the only event that this stream receives. Returns `None`, because the stream follows no ticket.
fn push_final_event(request: &LockRequest, event: Event, step: &mut Step) -> Option<TicketId> {
    if let Some(stream) = request.stream {
        Shard::push_event(step, stream.id, TicketId::default(), event);
    }
    None
}

fn new_claim(request: &LockRequest) -> Claim {
    Claim {
        spec: request.spec.clone(),
        attach_number: request.attach_number,
        stream: request.stream,
        ttl: request.ttl,
        events: request.events,
        kept_until: Time::NEVER,
        kept_by: KeptBy::default(),
    }
}

impl Wait {
    pub(super) fn new(now: Time, timeout: Option<Duration>, away_wait: Duration) -> Self {
        Self {
            since: now,
            timeout_at: timeout.map_or(Time::NEVER, |timeout| now.after(timeout)),
            skip_at: None,
            away_wait_left: away_wait,
            skip_count: 0,
            withdrawal_count: 0,
            withdrawn_token: Token::default(),
            sent_position: 0,
        }
    }

    /// Ends a disconnect. The ticket keeps the unused part of its `away_wait` for the next one.
    pub(super) fn reconnect(&mut self, now: Time) {
        if let Some(until) = self.skip_at.take() {
            self.away_wait_left = self.away_wait_left.min(until.since(now));
        }
    }
}
