//! Timers: at most one for each ticket and key (rules T1 to T3). A renewal does not change the timer, which is set
//! again when it fires.

use crate::output::Event;
use crate::shard::rules::grant::GrantCause;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::timer_heap::{Timer, TimerEntry};
use crate::shard::state::{Claim, KeyIndex, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{OnDisconnect, RefusedReason, Time};

/// Bound: if a step has more changes than this, the next step handles the remaining timers.
const CHANGES_MAX: usize = 2_048;

impl Shard {
    /// Handles the timers that are due, forgets old ends, and continues the grants of one key. The amount of work per
    /// step is limited.
    pub(crate) fn handle_due_timers(&mut self, step: &mut Step) {
        let now = step.now;
        let changes_end = step.changes.len() + CHANGES_MAX;
        self.extend_after_stall(now);
        self.end_due_freezes(step);
        self.end_due_pause(now);

        for _ in 0..self.config.batch_max {
            let Some(TimerEntry { at, timer }) = self.timers.first() else {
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
            if self.ends.first_key_value().is_none_or(|(_, end)| end.forget_at > now) {
                break;
            }
            self.forget_oldest_end(step);
        }
        self.forget_due_unlocks(step);

        if let Some(key) = self.grant_backlog.pop_front() {
            self.keys[key].is_in_backlog = false;
            self.grant_or_remove_key(key, GrantCause::Handoff, step);
        }
    }

    /// Extends leases after the server was stalled (T1).
    ///
    /// If a timer is handled much later than its deadline, the server was stalled, and clients could not renew their
    /// leases. The leases that have expired meanwhile are extended by half of their TTL, so that messages that have
    /// already arrived are processed first.
    fn extend_after_stall(&mut self, now: Time) {
        let Some(first) = self.timers.first() else {
            return;
        };
        // The server may still be handling the timers of an earlier stall, which are not extended again.
        if now.since(first.at) <= self.config.stall_threshold || first.at <= self.stall_handled_until {
            return;
        }

        self.stall_handled_until = now;
        for position in 0..self.timers.entries.len() {
            let entry = self.timers.entries[position];
            if let Timer::Ticket(_, index) = entry.timer
                && entry.at <= now
            {
                self.extend_lease(index, now);
            }
        }
    }

    /// After a stall, gives a holder half of its TTL if its lease is over, and a full `ack_timeout` if it has not
    /// acknowledged its grant.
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

        hold.ack.extend_deadline(now.after(self.config.ack_timeout));
    }

    /// Ends a wait if its job is unnecessary, if its timeout is reached, or if its client is gone or silent.
    fn handle_wait_timer(&mut self, index: TicketIndex, step: &mut Step) {
        let now = step.now;
        let wait = &self.tickets[index].wait;
        let is_passed_over = wait.is_dismissed && self.is_passed_over(index, now);
        if (wait.is_dismissed || wait.timeout_at <= now) && self.skip_if_obsolete(index, step) {
            return;
        }

        let ticket = &self.tickets[index];
        let key = ticket.key;
        let is_gone = |claim: &Claim| claim.stream.is_none() && claim.kept_until <= now;
        if ticket.wait.timeout_at <= now {
            let cause = self
                .frozen_cause(&ticket.spec.key)
                .filter(|_| ticket.promotion.is_none())
                .or_else(|| self.paused_cause());
            self.end_wait_because(index, RefusedReason::WaitTimeout, None, cause, step);
        } else if is_passed_over || ticket.claims.iter().all(is_gone) {
            self.end_wait(index, RefusedReason::Disconnected, step);
        } else {
            // The queue may have waited long enough for this client, so that the next ticket can be granted.
            self.arm_ticket_timer(index, now);
            self.grant_waiters(key, GrantCause::Other, step);
        }
    }

    /// Ends a hold or some of its claims if they are over, and sends `Expiring` if it is due. If the hold continues,
    /// the timer is set again.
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
            if let Some(hold) = &mut ticket.hold {
                hold.is_expiring_sent = true;
            }
            self.push_to_subscribers(index, || Event::Expiring { left }, |events| events.expiring, step);
        }

        self.arm_ticket_timer(index, now);
    }

    /// Returns the index of a claim of a holder whose client is disconnected and has not returned in time.
    fn find_ended_claim(&self, index: TicketIndex, now: Time) -> Option<usize> {
        let ticket = &self.tickets[index];
        let has_ended = |claim: &Claim| claim.stream.is_none() && claim.end(ticket.hold()) <= now;
        ticket.claims.iter().position(has_ended)
    }

    /// Ends the lock delays of a key that are over, and sends its updates if they are due.
    fn handle_key_timer(&mut self, key: KeyIndex, step: &mut Step) {
        let now = step.now;
        let has_ended = self.end_lock_delays(key, |delay| delay.until <= now, step).is_some();
        if self.keys[key].next_update_at.is_some_and(|at| at <= now) {
            self.push_updates(key, step);
        }
        self.arm_key_timer(key);
        if has_ended {
            self.grant_or_remove_key(key, GrantCause::Other, step);
        }
    }

    /// Sends their new positions to the waiters, and the number of waiters to the holders, if they have requested these
    /// updates. This iterates over the whole queue, so it is not part of a grant and happens at most once per
    /// `update_interval`.
    fn push_updates(&mut self, key: KeyIndex, step: &mut Step) {
        let state = &mut self.keys[key];
        state.next_update_at = None;
        state.last_update_at = Some(step.now);
        let has_news = core::mem::take(&mut state.has_news);
        let waiters = state.queue.len();
        let first_holder = state.holders.head();

        let mut cursor = state.queue.head();
        let mut position = 0;
        while let Some(index) = cursor {
            let wait = &mut self.tickets[index].wait;
            if wait.sent_position != position || has_news {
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

    /// Schedules updates for the clients that have requested them, but not earlier than `update_interval` after the
    /// previous ones.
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

    /// Makes sure that a timer fires no later than the next deadline of the ticket. If the existing timer is earlier,
    /// it stays as it is, and is set again when it fires.
    pub(crate) fn arm_ticket_timer(&mut self, index: TicketIndex, now: Time) {
        // Clamp to now; otherwise a deadline that is already past would look like a stalled server (T1).
        let deadline = self.ticket_deadline(index, now).max(now);
        self.timers.arm(Timer::Ticket(self.tickets[index].id, index), deadline);
    }

    /// Returns the next time at which something happens to a ticket without a message from its client, or `NEVER`.
    fn ticket_deadline(&self, index: TicketIndex, now: Time) -> Time {
        let ticket = &self.tickets[index];
        let away = ticket.claims.iter().filter(|claim| claim.stream.is_none());
        let Some(hold) = &ticket.hold else {
            if ticket.wait.is_dismissed {
                return now;
            }
            let disconnect = away.map(|claim| claim.kept_until).max().unwrap_or(Time::NEVER);
            let skip_at = ticket.wait.skip_at.filter(|until| *until > now).unwrap_or(Time::NEVER);
            return ticket.wait.timeout_at.min(disconnect).min(skip_at);
        };

        if hold.unsent_grants > 0 {
            return Time::NEVER;
        }
        let first_claim_end = away.map(|claim| claim.end(hold)).min().unwrap_or(Time::NEVER);
        ticket
            .hold_end(now)
            .at
            .min(first_claim_end)
            .min(ticket.expiring_at(now))
    }

    /// Makes sure that a timer fires when the next lock delay of the key ends, or when its next updates are due.
    pub(crate) fn arm_key_timer(&mut self, key: KeyIndex) {
        let lock_delays = self.keys[key].lock_delays.iter().map(|delay| delay.until);
        let deadline = lock_delays.chain(self.keys[key].next_update_at).min();
        self.timers.arm(Timer::Key(key), deadline.unwrap_or(Time::NEVER));
    }
}
