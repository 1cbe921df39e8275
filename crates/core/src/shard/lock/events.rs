//! Builds the events for streams and watchers, and sends periodic updates about the queue.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::time::Duration;

use crate::command::LockRequest;
use crate::job::Run;
use crate::output::{Effect, Event, Granted, KeyEvent, KeyEventKind, Queued, Step, WaitReason};
use crate::shard::Shard;
use crate::shard::lock::indexes::ticket_list::TicketList;
use crate::shard::lock::state::{KeyIndex, TicketIndex};
use crate::shard::sessions::ack::Ack;
use crate::types::{EventOptions, StreamId, TicketId, Time};

impl Shard {
    pub(crate) fn push_event(step: &mut Step, stream: StreamId, ticket: TicketId, event: Event) {
        step.effects.push_back(Effect::Push { stream, ticket, event });
    }

    /// Adds an event to the step for every stream attached to the ticket.
    pub(crate) fn push_to_claims(&self, index: TicketIndex, event: impl Fn() -> Event, step: &mut Step) {
        self.push_to_subscribers(index, event, |_| true, step);
    }

    /// Like `push_to_claims`, but only for the streams that have subscribed to the event.
    pub(crate) fn push_to_subscribers(
        &self,
        index: TicketIndex,
        event: impl Fn() -> Event,
        is_subscribed: impl Fn(EventOptions) -> bool,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let claims = ticket.claims.iter().filter(|claim| is_subscribed(claim.events));
        for stream in claims.filter_map(|claim| claim.stream) {
            Self::push_event(step, stream.id, ticket.id, event());
        }
    }

    /// Adds a `KeyEvent` about the ticket to the step, for the key's watchers, metrics and logs.
    #[inline]
    pub(crate) fn publish(&self, index: TicketIndex, kind: KeyEventKind, step: &mut Step) {
        self.publish_with_run(index, kind, None, step);
    }

    #[inline]
    pub(crate) fn publish_with_run(
        &self,
        index: TicketIndex,
        kind: KeyEventKind,
        run: Option<Arc<Run>>,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        step.effects.push_back(Effect::Publish(KeyEvent {
            kind,
            spec: ticket.spec.clone(),
            ticket: ticket.id,
            token: ticket.token(),
            waiters: key.queue.len(),
            is_job: ticket.job.is_some(),
            run,
        }));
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

    pub(crate) fn push_queued(&mut self, index: TicketIndex, position: u64, step: &mut Step) {
        self.tickets[index].wait.sent_position = position;
        self.push_to_claims(index, || Event::Queued(self.queued_event(index, position)), step);
    }

    /// Schedules `Queued` and `Contended` updates for the key's subscribers, at least `update_interval` after the
    /// previous updates.
    pub(crate) fn schedule_updates(&mut self, key: KeyIndex, now: Time) {
        let state = &mut self.keys[key];
        // An empty queue has nothing to report. Scheduling no update lets the next waiter be reported immediately.
        if state.update_subscribers == 0 || state.queue.is_empty() || state.next_update_at.is_some() {
            return;
        }
        let earliest = state
            .last_update_at
            .map_or(now, |at| at.after(self.config.update_interval));
        state.next_update_at = Some(earliest.max(now));
        self.arm_key_timer(key);
    }

    /// Sends subscribed waiters their new queue positions, and subscribed holders the number of waiters. This scans the
    /// whole queue, so it runs at most once per `update_interval` rather than on every grant.
    pub(crate) fn push_updates(&mut self, key: KeyIndex, step: &mut Step) {
        let state = &mut self.keys[key];
        state.next_update_at = None;
        state.last_update_at = Some(step.now);
        let updates_all_waiters = core::mem::take(&mut state.updates_all_waiters);
        let waiters = state.queue.len();
        let first_holder = state.holders.head();

        let mut cursor = state.queue.head();
        let mut position = 0;
        while let Some(index) = cursor {
            let wait = &mut self.tickets[index].wait;
            if wait.sent_position != position || updates_all_waiters {
                wait.sent_position = position;
                let event = || Event::Queued(self.queued_event(index, position));
                self.push_to_subscribers(index, event, |events| events.queue_updates, step);
            }
            cursor = TicketList::next(&self.tickets, index);
            position += 1;
        }

        let mut cursor = first_holder;
        while let Some(index) = cursor {
            if let Some(hold) = &mut self.tickets[index].hold
                && hold.sent_waiters != waiters
            {
                hold.sent_waiters = waiters;
                if waiters > 0 {
                    self.push_to_subscribers(index, || Event::Contended { waiters }, |events| events.contended, step);
                }
            }
            cursor = TicketList::next(&self.tickets, index);
        }
    }

    /// Updates the key's moving average of hold times. The latest hold has a weight of 1/8.
    pub(crate) fn update_mean_hold(&mut self, key: KeyIndex, held: Duration) {
        let key = &mut self.keys[key];
        key.mean_hold = match key.mean_hold {
            Some(mean) => Some((mean * 7 + held) / 8),
            None => Some(held),
        };
    }
}

/// Sends a single, final event to the stream of a request that has no ticket.
pub(crate) fn push_final_event(request: &LockRequest, event: Event, step: &mut Step) {
    if let Some(stream) = request.stream {
        Shard::push_event(step, stream.id, TicketId::default(), event);
    }
}
