//! Grants locks to the waiters at the head of a queue, and assigns their fencing tokens (rules Q1, G2).

use crate::output::{Event, KeyEventKind, LeaseStart, Step};
use crate::shard::Shard;
use crate::shard::lock::indexes::ticket_list::TicketList;
use crate::shard::lock::state::{Hold, KeyIndex, TicketIndex};
use crate::types::{Mode, Time, Token};

/// What triggered a round of grants. Metrics count handoffs separately.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrantCause {
    /// A hold on the key has just ended, or the step is working through `grant_backlog`.
    Handoff,
    /// Anything else, such as a new request, a reconnect or an expired lock delay.
    Other,
}

impl Shard {
    /// Grants waiters from the head of the queue for as long as they are compatible with the holders (Q1). If the step
    /// reaches `batch_max` grants, a later step continues through `grant_backlog`.
    pub(crate) fn grant_waiters(&mut self, key: KeyIndex, cause: GrantCause, step: &mut Step) {
        while !self.keys[key].queue.is_empty()
            && let Some(index) = self.next_grantable(key, step.now)
        {
            // The ticket that this step created is exempt from the limit. Its request must be answered in this step,
            // even if ending an expired hold has used up the limit.
            if step.grant_count >= self.config.batch_max && self.created_ticket != Some(index) {
                if !self.keys[key].is_in_backlog {
                    self.keys[key].is_in_backlog = true;
                    self.grant_backlog.push_back(key);
                }
                break;
            }

            // The grant skips all tickets from the head to `last_ahead`. Remember that bound now, because skipping can
            // move tickets to the tail.
            let mut ahead = self.keys[key].queue.head().filter(|head| *head != index);
            let last_ahead = TicketList::previous(&self.tickets, index);
            self.grant(index, cause, step);
            while let Some(skipped) = ahead {
                ahead = if ahead == last_ahead {
                    None
                } else {
                    TicketList::next(&self.tickets, skipped)
                };
                self.skip_ticket(skipped, step);
            }
            step.grant_count += 1;
        }

        self.notify_next_waiter(key, step);
        self.update_contended_keys(key);
        self.schedule_updates(key, step.now);
    }

    /// Returns the next ticket to grant, if any. All tickets ahead of it are skipped, because their clients have been
    /// disconnected for too long (Q2).
    ///
    /// If the client at the head is disconnected, this starts its `away_wait`, and also that of the disconnected
    /// clients directly behind it. Several dead clients in a row therefore cost one `away_wait` in total. No
    /// `away_wait` starts while the key is locked exclusively, or for a ticket that a freeze blocks (F1).
    fn next_grantable(&mut self, key: KeyIndex, now: Time) -> Option<TicketIndex> {
        let occupied = self.keys[key].occupied;
        if occupied.exclusive > 0 || self.pause_end.is_some() {
            return None;
        }

        let mut cursor = self.keys[key].queue.after_skipped(&self.tickets);
        let is_frozen = cursor.is_some() && self.freezes.contains(&self.keys[key].name);
        // How many `away_wait` timers this call has started. Nothing is granted while the queue waits for those
        // clients.
        let mut started = 0;
        while let Some(index) = cursor {
            let ticket = &self.tickets[index];
            if is_frozen && ticket.promotion.is_none() {
                return None;
            }

            // A `TryLock` has no stream, but its client is connected.
            if ticket.is_connected() || self.created_ticket == Some(index) {
                let is_grantable = started == 0 && self.admits(&ticket.spec.key, occupied, ticket.spec.mode);
                if is_grantable && self.is_dropped_at_turn(index, now) {
                    self.dismiss(index, now);
                    return None;
                }
                let is_obsolete = ticket.job.is_some() && self.dismiss_if_obsolete(index, now);
                return (is_grantable && !is_obsolete).then_some(index);
            }

            if ticket.wait.skip_at.is_none() && started < self.config.batch_max {
                self.share_away_wait(index, now);
            }

            let ticket = &mut self.tickets[index];
            match ticket.wait.skip_at {
                None if started == 0 && ticket.wait.away_wait_left.is_zero() => {
                    ticket.wait.skip_at = Some(now);
                    self.keys[key].queue.skip(index);
                }
                None if started < self.config.batch_max => {
                    ticket.wait.skip_at = Some(now.after(ticket.wait.away_wait_left));
                    started += 1;
                    self.arm_ticket_timer(index, now);
                }
                None => return None,
                Some(until) if until > now => return None,
                Some(_) if started > 0 => return None,
                Some(_) => self.keys[key].queue.skip(index),
            }

            cursor = match started {
                0 => self.keys[key].queue.after_skipped(&self.tickets),
                _ => TicketList::next(&self.tickets, index),
            };
        }
        None
    }

    /// Turns a waiter into a holder, and notifies its stream and the key's watchers.
    fn grant(&mut self, index: TicketIndex, cause: GrantCause, step: &mut Step) {
        let now = step.now;
        let key = self.tickets[index].key;
        let is_new = self.created_ticket == Some(index);
        let ack = self.ack_for_grant(index, now);
        self.keys[key].queue.remove(&mut self.tickets, index);

        let token = self.assign_token(index, is_new, step);
        let pending = self.take_outcome(key, self.tickets[index].id.0, step);
        let outcome_last_ticket = pending.as_ref().map(|pending| pending.last_ticket);
        let permit_slot = match self.tickets[index].spec.mode {
            Mode::Permits { permits, capacity } => {
                let slot = self.take_slot(key, capacity, step);
                self.take_further_members(key, token, permits - 1, step);
                Some(slot)
            }
            Mode::Exclusive | Mode::Shared => None,
        };

        let ticket = &mut self.tickets[index];
        let max_hold_end = ticket.spec.max_hold.map_or(Time::NEVER, |max_hold| now.after(max_hold));
        let waited = if is_new {
            None
        } else {
            Some(now.since(ticket.wait.since))
        };
        ticket.hold = Some(self.spare_holds.boxed(Hold {
            token,
            since: now,
            heard_at: now,
            waited: waited.unwrap_or_default(),
            min_hold_end: now.after(ticket.spec.min_hold),
            lease_end: if ticket.spec.is_manual {
                Time::NEVER
            } else {
                now.after(ticket.ttl)
            },
            max_hold_end,
            is_unannounced: true,
            ack,
            previous_outcome: pending.map(|pending| pending.outcome).unwrap_or_default(),
            outcome_last_ticket,
            permit_slot,
            ..Hold::default()
        }));
        ticket.seen_in = self.period;
        self.add_holder(index);

        self.push_granted(index, step);
        let handoff = cause == GrantCause::Handoff;
        self.publish(index, KeyEventKind::Granted { waited, handoff }, step);
        self.mark_lease_dirty(index, step);
    }

    /// Sends the current state of a hold to all of its streams.
    #[inline]
    pub(crate) fn push_granted(&mut self, index: TicketIndex, step: &mut Step) {
        self.start_lease_on_release(index, step);
        for (claim_index, claim) in self.tickets[index].claims.iter().enumerate() {
            if let Some(stream) = claim.stream {
                let granted = self.granted_event(index, claim_index, step.now);
                Self::push_event(step, stream.id, granted.ticket, Event::Granted(granted));
            }
        }
    }

    /// Schedules the lease to start, or be extended, when the step is released, because that is when the grant is sent
    /// (T2). Call this whenever the step reports a grant. The hold cannot expire before the step is released.
    pub(crate) fn start_lease_on_release(&mut self, index: TicketIndex, step: &mut Step) {
        self.sync_unless_safe_to_lose(index, step);
        let ticket = &mut self.tickets[index];
        let id = ticket.id;
        if let Some(hold) = &mut ticket.hold {
            hold.unsent_grants += 1;
            let ttl = hold.lease_end.min(hold.max_hold_end).since(step.now);
            step.lease_starts.push_back(LeaseStart { ticket: id, ttl });
        }
    }

    /// Returns a token that is greater than every earlier token of the key (G2). A ticket that is granted in the step
    /// that created it uses its ticket number as the token, unless a higher number was issued in between.
    fn assign_token(&mut self, index: TicketIndex, is_new: bool, step: &mut Step) -> Token {
        let id = self.tickets[index].id.0;
        if is_new && self.counter.last == id {
            return Token(id);
        }
        let token = self.counter.next(step);
        self.tickets_by_number.insert(token, index);
        Token(token)
    }
}
