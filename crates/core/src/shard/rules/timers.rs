//! Handles lease expiry and other deadlines, with at most one timer per ticket and per key (rules T1 to T3). A renewal
//! does not postpone the timer; the timer fires at the old deadline and is then rearmed.

use crate::output::{Event, Refused};
use crate::shard::rules::grant::GrantCause;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::timer_heap::{Timer, TimerEntry};
use crate::shard::state::{Claim, KeyIndex, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{OnDisconnect, RefusedReason, Time};

/// Bound: once timers have added this many changes to a step, the remaining timers are left to the next step.
const CHANGES_MAX: usize = 2_048;

impl Shard {
    /// Fires due timers, expires the results retained for retries, and continues granting for one key in the backlog.
    /// The amount of work per step is bounded.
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

    /// Detects a server stall and extends the affected leases (T1).
    ///
    /// A timer that is long overdue means that the server was stalled, so clients could not renew. Leases that expired
    /// in the meantime get another half TTL, which lets the server first process the messages that have already
    /// arrived.
    fn extend_after_stall(&mut self, now: Time) {
        let Some(first) = self.timers.first() else {
            return;
        };
        // Overdue timers may be left over from a stall that was already handled. Do not extend their leases again.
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

    /// After a stall, gives a holder another half TTL if its lease has expired, and a full `ack_timeout` if its ack is
    /// still pending.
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

    /// Removes a waiter if its job has become unnecessary, its wait has timed out, its call is about to (T11), or its
    /// client is disconnected (T3) or unresponsive (G10).
    fn handle_wait_timer(&mut self, index: TicketIndex, step: &mut Step) {
        let now = step.now;
        let wait = &self.tickets[index].wait;
        let is_dropped_at_turn = wait.is_dismissed && self.is_dropped_at_turn(index, now);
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
            let refused = Refused {
                reason: RefusedReason::WaitTimeout,
                obstacle: self.obstacle_of_waiter(index, now).filter(|_| cause.is_none()),
                cause,
            };
            self.end_wait_because(index, refused, step);
        } else if is_dropped_at_turn || ticket.leaves_queue_at() <= now || ticket.claims.iter().all(is_gone) {
            self.end_wait(index, RefusedReason::Disconnected, step);
        } else {
            // The queue may now skip this disconnected waiter and grant the next ticket.
            self.arm_ticket_timer(index, now);
            self.grant_waiters(key, GrantCause::Other, step);
        }
    }

    /// Ends the hold or individual claims if they have expired, and sends `Expiring` if it is due. Rearms the timer if
    /// the hold continues.
    fn handle_hold_timer(&mut self, index: TicketIndex, step: &mut Step) {
        let now = step.now;
        // The lease only starts when the grant is sent, which also rearms the timer.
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

    /// Returns the index of a holder's claim whose client disconnected and did not resume it in time.
    fn find_ended_claim(&self, index: TicketIndex, now: Time) -> Option<usize> {
        let ticket = &self.tickets[index];
        let has_ended = |claim: &Claim| claim.stream.is_none() && claim.end(ticket.hold()) <= now;
        ticket.claims.iter().position(has_ended)
    }

    /// Removes a key's expired lock delays, and sends its `Queued` and `Contended` updates if they are due.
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

    /// Sends subscribed waiters their new queue positions, and subscribed holders the number of waiters. This scans the
    /// whole queue, so it runs at most once per `update_interval` rather than on every grant.
    fn push_updates(&mut self, key: KeyIndex, step: &mut Step) {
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

    /// Arms the ticket's timer to fire no later than its next deadline. A timer that is already set earlier is left
    /// unchanged, and is rearmed when it fires.
    pub(crate) fn arm_ticket_timer(&mut self, index: TicketIndex, now: Time) {
        // Clamp to now; otherwise a deadline that is already past would look like a stalled server (T1).
        let deadline = self.ticket_deadline(index, now).max(now);
        self.timers.arm(Timer::Ticket(self.tickets[index].id, index), deadline);
    }

    /// Returns the ticket's next deadline, assuming that its client sends no more messages, or `NEVER` if it has none.
    fn ticket_deadline(&self, index: TicketIndex, now: Time) -> Time {
        let ticket = &self.tickets[index];
        let away = ticket.claims.iter().filter(|claim| claim.stream.is_none());
        let Some(hold) = &ticket.hold else {
            if ticket.wait.is_dismissed {
                return now;
            }
            let disconnect = away.map(|claim| claim.kept_until).max().unwrap_or(Time::NEVER);
            let skip_at = ticket.wait.skip_at.filter(|until| *until > now).unwrap_or(Time::NEVER);
            let wait_end = ticket.wait.timeout_at.min(ticket.leaves_queue_at());
            return wait_end.min(disconnect).min(skip_at);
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

    /// Arms the key's timer to fire no later than its next lock delay expiry or scheduled update.
    pub(crate) fn arm_key_timer(&mut self, key: KeyIndex) {
        let lock_delays = self.keys[key].lock_delays.iter().map(|delay| delay.until);
        let deadline = lock_delays.chain(self.keys[key].next_update_at).min();
        self.timers.arm(Timer::Key(key), deadline.unwrap_or(Time::NEVER));
    }
}
