//! Handles lease expiry and other deadlines, with at most one timer per ticket and per key (rules T1 to T3). A renewal
//! does not postpone the timer; the timer fires at the old deadline and is then rearmed.

use crate::output::{Event, Refused, Step};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::indexes::timer_heap::{Timer, TimerEntry};
use crate::shard::lock::state::{Claim, KeyIndex, TicketIndex};
use crate::types::{RefusedReason, Time};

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
