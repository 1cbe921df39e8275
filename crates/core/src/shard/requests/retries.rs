//! Attaches retries and reconnected streams to their existing tickets (rule C1).
//!
//! A retry with `TryLock` or on a plain `Lock` stream implicitly acknowledges the grant (G3), because its response
//! carries the fencing token.

use crate::command::{CommandError, LockRequest, Reattach};
use crate::options::LockOptions;
use crate::output::{Event, Step};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::indexes::lookup::RequestIdentity;
use crate::shard::lock::state::{Claim, TicketIndex};
use crate::types::{EventOptions, LockSpec, OnDisconnect, Stream, StreamKind, Time};

impl Shard {
    /// Returns true if the request is waiting or holds the lock, so that a retry would attach to its ticket instead of
    /// creating a new one.
    #[must_use]
    pub fn has_ticket(&self, spec: &LockSpec) -> bool {
        self.find_request(self.identity_of(spec)).is_some()
    }

    /// If the request is a retry, returns the ticket and claim of its earlier attempt. Fails if the request ID was used
    /// for a different request (C1).
    #[inline]
    pub(crate) fn find_retried(
        &mut self,
        identity: RequestIdentity<'_>,
        request: &LockRequest,
        step: &mut Step,
    ) -> Result<Option<(TicketIndex, usize)>, CommandError> {
        // A retry must not revive an expired hold whose timer has not fired yet (T1).
        let found = match self.find_request(identity) {
            Some((index, _)) if self.end_if_due(index, step) => self.find_request(identity),
            found => found,
        };

        if let Some((index, claim_index)) = found {
            let earlier = &self.tickets[index].claims[claim_index].spec;
            if earlier.mode != request.spec.mode || earlier.same_owner != request.spec.same_owner {
                return Err(CommandError::RequestIdReused);
            }
        }
        Ok(found)
    }

    /// Attaches a retry to its existing ticket, replacing the request's previous stream (C1).
    pub(crate) fn attach(
        &mut self,
        index: TicketIndex,
        claim_index: usize,
        request: &LockRequest,
        step: &mut Step,
    ) -> Result<(), CommandError> {
        if self.tickets[index].seen_in != self.period {
            // This is the client's first message in this active period. Without an fsync, the next recovery could treat
            // the client as idle for the whole period (T4).
            self.sync_step(step);
        }

        let ticket = &mut *self.tickets[index];
        let claim = &mut ticket.claims[claim_index];
        if request.attach_number < claim.attach_number {
            return Err(CommandError::Superseded);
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

    /// Reattaches a stream that stayed open during a recovery to its ticket. Returns false if the request has ended, or
    /// if another stream has already replaced this one.
    pub(crate) fn reattach(&mut self, reattach: Reattach, step: &mut Step) -> bool {
        let found = self.tickets_by_number.get(&reattach.ticket.0).copied();
        let Some(index) = found.filter(|index| self.tickets[*index].id == reattach.ticket) else {
            return false;
        };
        let is_free = |claim: &Claim| claim.spec.request_id == reattach.request_id && claim.stream.is_none();
        let Some(claim_index) = self.tickets[index].claims.iter().position(is_free) else {
            return false;
        };

        self.connect(
            index,
            claim_index,
            Some(reattach.stream),
            reattach.events,
            reattach.options,
            step,
        );
        true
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

    /// Acknowledges a pending grant, because a `TryLock` is about to report its whole lease (G3, T2).
    pub(crate) fn acknowledge_by_retry(&mut self, index: TicketIndex, step: &Step) {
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
}
