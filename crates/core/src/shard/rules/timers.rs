//! Timers: at most one for each ticket and key (rules T1 to T3). A renewal does not change the timer, which is set again when it
//! fires.

use crate::output::Event;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::timer_heap::Timer;
use crate::shard::state::{Claim, KeyIndex, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{OnDisconnect, RefusedReason, Time};

impl Shard {
    /// Handles the timers that are due, forgets old ends, and continues the grants of one key. The amount of work per step is
    /// limited.
    pub(crate) fn handle_due_timers(&mut self, step: &mut Step) {
        let (now, changes_end) = (step.now, step.changes.len() + CHANGES_MAX);
        self.extend_after_stall(now);
        self.end_due_freezes(step);
        for _ in 0..self.config.batch_max {
            let Some(&(at, timer)) = self.timers.entries.first() else {
                break;
            };
            if at > now || step.grant_count >= self.config.batch_max || step.changes.len() >= changes_end {
                break;
            }
            self.timers.cancel(timer);
            match timer {
                Timer::Ticket(_, index) if self.tickets[index].hold.is_some() => self.handle_hold_timer(index, step),
                Timer::Ticket(_, index) => self.handle_wait_timer(index, step),
                Timer::Key(key) => self.handle_key_timer(key, step),
            }
        }
        for _ in 0..self.config.batch_max {
            if self.ends.first_key_value().is_none_or(|(_, (_, until))| *until > now) {
                break;
            }
            self.forget_oldest_end(step);
        }
        if let Some(key) = self.grant_backlog.pop_front() {
            self.keys[key].is_in_backlog = false;
            self.grant_or_remove_key(key, true, step);
        }
    }

    /// Extends leases after the server was stalled (T1).
    ///
    /// If a timer is handled much later than its deadline, the server was stalled, and clients could not renew their leases. The
    /// leases that have expired meanwhile are extended by half of their TTL, so that messages that have already arrived are
    /// processed first.
    fn extend_after_stall(&mut self, now: Time) {
        let Some(&(first, _)) = self.timers.entries.first() else {
            return;
        };
        // The server may still be handling the timers of an earlier stall, which are not extended again.
        if now.since(first) <= self.config.stall_threshold || first <= self.stall_handled_until {
            return;
        }
        self.stall_handled_until = now;
        for position in 0..self.timers.entries.len() {
            if let (at, Timer::Ticket(_, index)) = self.timers.entries[position]
                && at <= now
            {
                self.extend_lease(index, now);
            }
        }
    }

    fn extend_lease(&mut self, index: TicketIndex, now: Time) {
        let ticket = &mut self.tickets[index];
        let extended_end = now.after(ticket.ttl / 2);
        let is_over = ticket.hold.is_some() && ticket.hold_end(now).lease <= now;
        let Some(hold) = &mut ticket.hold else { return };
        if is_over {
            hold.lease_end = hold.lease_end.max(extended_end);
            for claim in &mut ticket.claims {
                if claim.stream.is_none() && claim.spec.on_disconnect != OnDisconnect::Lease {
                    claim.kept_until = claim.kept_until.max(extended_end);
                }
            }
        }
        if let Some(until) = &mut hold.ack_deadline {
            *until = (*until).max(now.after(self.config.ack_timeout));
        }
    }

    fn handle_wait_timer(&mut self, index: TicketIndex, step: &mut Step) {
        let (now, ticket) = (step.now, &self.tickets[index]);
        let key = ticket.key;
        let is_gone = |claim: &Claim| claim.stream.is_none() && claim.kept_until <= now;
        if ticket.wait.timeout_at <= now {
            self.end_expired_wait(index, step);
        } else if ticket.claims.iter().all(is_gone) {
            self.end_wait(index, RefusedReason::Disconnected, None, step);
        } else {
            // The queue may have waited long enough for this client, so that the next ticket can be granted.
            self.arm_ticket_timer(index, now);
            self.grant_waiters(key, false, step);
        }
    }

    fn handle_hold_timer(&mut self, index: TicketIndex, step: &mut Step) {
        let now = step.now;
        // The lease starts when the grant is sent, which sets a new timer.
        if self.tickets[index].hold().unsent_grants > 0 || self.end_if_due(index, step) {
            return;
        }
        // A claim may have ended while other claims keep the hold.
        while let Some(claim_index) = self.find_ended_claim(index, now) {
            self.end_lost_claim(index, claim_index, step);
        }
        let ticket = &mut self.tickets[index];
        if ticket.expiring_at(now) <= now {
            let left = ticket.lease_left(now);
            ticket.hold.iter_mut().for_each(|hold| hold.is_expiring_sent = true);
            self.push_to_subscribers(index, || Event::Expiring { left }, |events| events.expiring, step);
        }
        self.arm_ticket_timer(index, now);
    }

    fn find_ended_claim(&self, index: TicketIndex, now: Time) -> Option<usize> {
        let ticket = &self.tickets[index];
        let has_ended = |claim: &Claim| claim.stream.is_none() && claim.end(ticket.hold()) <= now;
        ticket.claims.iter().position(has_ended)
    }

    fn handle_key_timer(&mut self, key: KeyIndex, step: &mut Step) {
        let now = step.now;
        let has_ended = self.end_lock_delays(key, |_, until| until <= now, step).is_some();
        if self.keys[key].next_update_at.is_some_and(|at| at <= now) {
            self.push_updates(key, step);
        }
        self.arm_key_timer(key);
        if has_ended {
            self.grant_or_remove_key(key, false, step);
        }
    }

    /// Sends their new positions to the waiters, and the number of waiters to the holders, if they have requested these updates.
    /// This iterates over the whole queue, so it is not part of a grant and happens at most once per `update_interval`.
    fn push_updates(&mut self, key: KeyIndex, step: &mut Step) {
        let state = &mut self.keys[key];
        state.next_update_at = None;
        state.last_update_at = Some(step.now);
        let (queue, holders, has_news) = (*state.queue, state.holders, core::mem::take(&mut state.has_news));
        let (mut cursor, mut position) = (queue.head(), 0);
        while let Some(index) = cursor {
            if core::mem::replace(&mut self.tickets[index].wait.sent_position, position) != position || has_news {
                let event = || Event::Queued(self.queued_event(index, position));
                self.push_to_subscribers(index, event, |events| events.queue_updates, step);
            }
            (cursor, position) = (TicketList::next(&self.tickets, index), position + 1);
        }
        let (mut cursor, waiters) = (holders.head(), queue.len());
        while let Some(index) = cursor {
            if let Some(hold) = &mut self.tickets[index].hold
                && core::mem::replace(&mut hold.sent_waiters, waiters) != waiters
                && waiters > 0
            {
                self.push_to_subscribers(index, || Event::Contended { waiters }, |events| events.contended, step);
            }
            cursor = TicketList::next(&self.tickets, index);
        }
    }

    /// Schedules updates for the clients that have requested them, but not earlier than `update_interval` after the previous
    /// ones.
    pub(crate) fn schedule_updates(&mut self, key: KeyIndex, now: Time) {
        let state = &mut self.keys[key];
        // If the queue is empty, there is nothing to report, and the next waiter can be reported immediately.
        if state.update_subscribers == 0 || state.queue.is_empty() || state.next_update_at.is_some() {
            return;
        }
        let earliest = state
            .last_update_at
            .map_or(now, |at| at.after(self.config.update_interval));
        state.next_update_at = Some(earliest.max(now));
        self.arm_key_timer(key);
    }

    /// Makes sure that a timer fires no later than the next deadline of the ticket. If the existing timer is earlier, it stays as
    /// it is, and is set again when it fires.
    pub(crate) fn arm_ticket_timer(&mut self, index: TicketIndex, now: Time) {
        // Clamp to now; otherwise a deadline that is already past would look like a stalled server (T1).
        let deadline = self.ticket_deadline(index, now).max(now);
        self.timers.arm(Timer::Ticket(self.tickets[index].id, index), deadline);
    }

    fn ticket_deadline(&self, index: TicketIndex, now: Time) -> Time {
        let ticket = &self.tickets[index];
        let away = ticket.claims.iter().filter(|claim| claim.stream.is_none());
        let Some(hold) = &ticket.hold else {
            let disconnect = away.map(|claim| claim.kept_until).max().unwrap_or(Time::NEVER);
            let skip_at = ticket.wait.skip_at.filter(|until| *until > now).unwrap_or(Time::NEVER);
            return ticket.wait.timeout_at.min(disconnect).min(skip_at);
        };
        if hold.unsent_grants > 0 {
            return Time::NEVER;
        }
        let claims = away.map(|claim| claim.end(hold)).min().unwrap_or(Time::NEVER);
        ticket.hold_end(now).at.min(claims).min(ticket.expiring_at(now))
    }

    pub(crate) fn arm_key_timer(&mut self, key: KeyIndex) {
        let lock_delays = self.keys[key].lock_delays.iter().map(|(_, until)| *until);
        let deadline = lock_delays.chain(self.keys[key].next_update_at).min();
        self.timers.arm(Timer::Key(key), deadline.unwrap_or(Time::NEVER));
    }
}

/// Bound: if a step has more changes than this, the next step handles the remaining timers.
const CHANGES_MAX: usize = 2_048;
