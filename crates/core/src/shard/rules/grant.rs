//! Grants locks to waiters, skips disconnected ones, and withdraws unacknowledged grants (rules Q1, Q2, G2, G3, G5).
//!
//! Once its `away_wait` has elapsed, a disconnected waiter is skipped even if its own request could not be granted yet.
//! Otherwise, a `TryLock` could succeed while a queued request still has to wait.

use alloc::boxed::Box;
use alloc::sync::Arc;

use crate::output::{Event, KeyEventKind, LeaseStart};
use crate::record::{Change, OutcomeRecord};
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::{Claim, Hold, KeyIndex, PendingOutcome, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{LostReason, Mode, Time, Token};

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

    /// Adds the selected contended keys to `grant_backlog`, so that later steps grant and update their waiters, one key
    /// per step.
    pub(crate) fn revisit_contended_keys(&mut self, is_selected: impl Fn(&str) -> bool) {
        for &index in &self.contended_keys {
            let key = &mut self.keys[index];
            if is_selected(&key.name) {
                key.updates_all_waiters = true;
                if !key.is_in_backlog {
                    key.is_in_backlog = true;
                    self.grant_backlog.push_back(index);
                }
            }
        }
    }

    /// Keeps the key in `contended_keys` while it has waiters. Call this after adding tickets to its queue or removing
    /// them.
    pub(crate) fn update_contended_keys(&mut self, key: KeyIndex) {
        let state = &mut self.keys[key];
        let is_contended = !state.queue.is_empty();
        if state.is_contended != is_contended {
            state.is_contended = is_contended;
            if is_contended {
                self.contended_keys.insert(key);
            } else {
                self.contended_keys.remove(&key);
            }
        }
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

    /// Caps a ticket's `away_wait`, so that all tickets of a closed session share one `away_wait` per key (Q2).
    fn share_away_wait(&mut self, index: TicketIndex, now: Time) {
        let ticket = &mut *self.tickets[index];
        let Some(session) = ticket.claims.first().and_then(|claim| claim.options.session.as_ref()) else {
            return;
        };
        let end = self.keys[ticket.key]
            .queue
            .await_session(session, now.after(self.config.away_wait));
        ticket.wait.away_wait_left = ticket.wait.away_wait_left.min(end.since(now));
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
        if is_new && self.counter == id {
            return Token(id);
        }
        let token = self.next_number(step);
        self.tickets_by_number.insert(token, index);
        Token(token)
    }

    /// Takes the previous hold's outcome for a new holder, if its ticket `number` was already queued when that hold
    /// ended (G5). The outcome is also deleted once the queue is empty, because no ticket is left to receive it.
    fn take_outcome(&mut self, key: KeyIndex, number: u64, step: &mut Step) -> Option<PendingOutcome> {
        let key = &mut self.keys[key];
        let may_receive = number <= key.outcome.as_ref()?.last_ticket;
        if !may_receive && !key.queue.is_empty() {
            return None;
        }
        let pending = key.outcome.take();
        step.changes.push(Change::DeleteOutcome(key.name.clone()));
        if may_receive { pending } else { None }
    }

    /// Stores or deletes the outcome for the next holder.
    #[inline]
    pub(crate) fn set_outcome(&mut self, key: KeyIndex, outcome: Option<PendingOutcome>, step: &mut Step) {
        let key = &mut self.keys[key];
        if let Some(PendingOutcome { outcome, last_ticket }) = &outcome {
            let record = OutcomeRecord {
                key: key.name.clone(),
                outcome: outcome.clone(),
                last_ticket: *last_ticket,
            };
            step.changes.push(Change::PutOutcome(record));
        } else if key.outcome.is_some() {
            step.changes.push(Change::DeleteOutcome(key.name.clone()));
        }
        key.outcome = outcome;
    }

    /// Records that the queue has skipped the ticket. On the second skip, the ticket moves to the tail (Q2).
    fn skip_ticket(&mut self, index: TicketIndex, step: &mut Step) {
        let ticket = &mut self.tickets[index];
        let key = ticket.key;
        ticket.wait.skip_count += 1;
        if ticket.wait.skip_count >= 2 {
            self.keys[key].queue.remove(&mut self.tickets, index);
            self.move_to_tail(index, step);
        }
    }

    /// Appends a ticket to the tail of the queue, and clears its promotion (Q7). The ticket must not be in the queue
    /// already.
    fn move_to_tail(&mut self, index: TicketIndex, step: &mut Step) {
        let order = self.next_number(step);
        let ticket = &mut self.tickets[index];
        ticket.order = order;
        ticket.promotion = None;
        ticket.wait.skip_count = 0;
        ticket.wait.withdrawal_count = 0;
        ticket.wait.has_been_next = false;
        self.keys[ticket.key].queue.push_back(&mut self.tickets, index);
        self.mark_dirty(index);
    }

    /// Withdraws a grant that was not acknowledged in time (G3). Its token is never reused, and it causes no lock
    /// delay. If the client is disconnected but still within its grace period, the ticket goes back into the queue.
    pub(crate) fn withdraw_grant(&mut self, index: TicketIndex, step: &mut Step) {
        self.sync_step(step);
        let ticket = &self.tickets[index];
        let key = ticket.key;
        assert!(
            ticket.claims.len() == 1,
            "internal error: tried to withdraw a grant that does not have exactly one claim"
        );
        ticket.note_missed_grant();

        // A `LEASE` hold without a stream is kept until its lease expires (`kept_until` is `NEVER`). That is not a
        // grace period in which the client could reconnect.
        let in_grace = |claim: &Claim| claim.kept_until > step.now && claim.kept_until != Time::NEVER;
        let is_replaced = ticket.spec.newest && self.newest_waiter(&ticket.spec.key).is_some();
        let may_return = !is_replaced && !ticket.is_connected() && ticket.claims.iter().any(in_grace);

        // Return the previous outcome to the key for the next holder, unless the key has a newer outcome.
        if let Some(last_ticket) = ticket.hold().outcome_last_ticket
            && self.keys[key].outcome.is_none()
        {
            let outcome = ticket.hold().previous_outcome.clone();
            self.set_outcome(key, Some(PendingOutcome { outcome, last_ticket }), step);
        }

        if !may_return {
            self.end_lost(index, LostReason::NotAcked, step);
            return;
        }

        self.publish(index, KeyEventKind::Withdrawn, step);
        let withdrawn_token = self.remove_hold(index, step).token;
        self.end_further_members(withdrawn_token, step);

        let wait = &mut self.tickets[index].wait;
        wait.withdrawn_token = withdrawn_token;
        wait.withdrawal_count += 1;
        if wait.withdrawal_count >= 2 {
            self.move_to_tail(index, step);
        } else {
            self.keys[key].queue.insert_by_place(&mut self.tickets, index);
            self.mark_dirty(index);
        }

        self.arm_ticket_timer(index, step.now);
        self.grant_waiters(key, GrantCause::Handoff, step);
    }

    #[inline]
    pub(crate) fn add_holder(&mut self, index: TicketIndex) {
        let ticket = &self.tickets[index];
        let key = &mut self.keys[ticket.key];
        let mode = ticket.spec.mode;
        key.occupied.add(mode);
        if mode != Mode::Exclusive {
            let owner = (ticket.spec.owner.clone(), ticket.hold().token);
            key.holders_by_owner.insert(owner, index);
        }
        key.holders.push_back(&mut self.tickets, index);
        self.holds.push_back(&mut self.tickets, index);
    }

    /// Returns the owner's oldest hold on the key, if any.
    pub(crate) fn find_holder(&self, key: &str, owner: &Arc<str>) -> Option<TicketIndex> {
        let key = &self.keys[self.find_key(key)?];
        let mut from_owner = key.holders_by_owner.range((owner.clone(), Token::default())..);
        let index = match from_owner.next() {
            Some((_, &index)) => index,
            // Exclusive holders are not in `holders_by_owner`.
            None => key.holders.head()?,
        };
        (self.tickets[index].spec.owner == *owner).then_some(index)
    }

    /// Removes the hold from a ticket, which invalidates its token. Its further members stay reserved until
    /// `end_further_members` is called.
    #[inline]
    pub(crate) fn remove_hold(&mut self, index: TicketIndex, step: &mut Step) -> Box<Hold> {
        let ticket = &mut self.tickets[index];
        let hold = ticket
            .hold
            .take()
            .expect("internal error: expected a holder, but the ticket is still waiting");
        let key = &mut self.keys[ticket.key];
        let mode = ticket.spec.mode;

        if mode != Mode::Exclusive {
            key.holders_by_owner.remove(&(ticket.spec.owner.clone(), hold.token));
        }
        if hold.token.0 != ticket.id.0 {
            self.tickets_by_number.remove(&hold.token.0);
        }
        if !self.revokes.is_empty() {
            self.revokes.remove(&hold.token);
        }

        key.occupied.remove(mode);
        key.holders.remove(&mut self.tickets, index);
        self.holds.remove(&mut self.tickets, index);
        if let Some(slot) = hold.permit_slot {
            self.release_slot(self.tickets[index].key, slot, step);
        }
        hold
    }
}
