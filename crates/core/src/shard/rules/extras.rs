//! Revoke deadlines (rule T9), and writing and restoring the extras that a store persists alongside the records.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::ForceReply;
use crate::control::ActiveFreeze;
use crate::output::{Event, PendingRevoke};
use crate::record::{Change, Extra, Revoke, ShardExtras, TicketExtras};
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::{Outcome, StreamId, TicketId, Time, Token};

impl Shard {
    /// Asks a holder to release its lock, and records the deadline unless the hold already has an earlier one. At the
    /// deadline, the caller must end the hold with [`Shard::enforce_revoke`]. The step is appended as in
    /// [`Shard::apply`].
    pub fn request_revoke(&mut self, key: &str, revoke: Revoke, now: Time, steps: &mut Step) -> ForceReply {
        self.add_step(now, steps, |shard, step| {
            let by = revoke.by.clone();
            let message = revoke.message.clone();
            let reply = shard.force_unlock(key, revoke.token, by, message, revoke.within, step);
            if let Some(index) = shard.find_hold(key, revoke.token) {
                shard.add_revoke(index, now.after(revoke.within), revoke);
                shard.mark_dirty(index);
            }
            reply
        })
    }

    /// Revokes a hold whose revoke deadline has passed. If the hold has already ended, its `min_hold` and lock delay
    /// stay in effect (T5). The step is appended as in [`Shard::apply`].
    pub fn enforce_revoke(&mut self, due: &PendingRevoke, now: Time, steps: &mut Step) -> ForceReply {
        self.add_step(now, steps, |shard, step| {
            let Revoke { token, by, message, .. } = due.revoke.clone();
            if let Some(index) = shard.find_hold(&due.key, token)
                && !shard.end_if_due(index, step)
            {
                return shard.force_unlock(&due.key, token, by, message, Duration::ZERO, step);
            }
            ForceReply::AlreadyReleased
        })
    }

    /// Returns the holds whose clients have been asked to release them, in token order.
    pub fn pending_revokes(&self) -> impl Iterator<Item = &PendingRevoke> {
        self.revokes.values()
    }

    /// Returns the request to release the hold with this token, if an operator has made one.
    #[must_use]
    pub fn pending_revoke(&self, token: Token) -> Option<&PendingRevoke> {
        self.revokes.get(&token)
    }

    /// Sends a holder's pending revoke request to its new stream, because the client may have missed it (T9).
    pub(crate) fn repeat_revoke_request(&self, index: TicketIndex, stream: StreamId, step: &mut Step) {
        let ticket = &self.tickets[index];
        if let Some(PendingRevoke { revoke, deadline, .. }) = self.pending_revoke(ticket.hold().token) {
            let request = Event::RevokeRequested {
                left: deadline.since(step.now),
                by: revoke.by.clone(),
                message: revoke.message.clone(),
            };
            Self::push_event(step, stream, ticket.id, request);
        }
    }

    /// Restores the extras that a store persists alongside the records: freezes, pools, runs, promotions, revokes, and
    /// the time already elapsed for each ticket. Call this immediately after [`Shard::recover`]. `unix_time` is the
    /// current wall-clock time. Even if it is wrong, a revoke never has more than its original duration left.
    pub fn restore_extras(&mut self, extras: ShardExtras, unix_time: Duration) {
        for (ticket, extras) in extras.tickets {
            self.restore_ticket(ticket, extras, unix_time);
        }
        self.restore_records(extras.records, unix_time);
        for (number, cause) in extras.causes_of_ends {
            if let Some(end) = self.ends.get_mut(&number) {
                end.cause = Some(cause);
            }
        }

        for (ticket, spent) in extras.spent_by_tickets {
            self.backdate_ticket(ticket, self.now.before(spent));
        }
        for (key, token, spent) in extras.spent_by_delays {
            self.backdate_lock_delay(&key, token, self.now.before(spent));
        }
    }

    /// Restores the extras that have their own records, such as runs, freezes and pools. Records arrive in any order,
    /// so pools are added last, once the use of their members is known.
    fn restore_records(&mut self, records: Vec<Extra>, unix_time: Duration) {
        let mut pools = Vec::new();
        let mut runs = Vec::new();
        // For each key, the record number of each slot's latest release.
        let mut releases: BTreeMap<Arc<str>, BTreeMap<u32, u64>> = BTreeMap::new();
        for record in records {
            match record {
                Extra::PutRun(run) => runs.push(run),
                Extra::PutSkip(skip) if skip.is_miss() => self.misses.insert(skip),
                Extra::PutSkip(skip) => self.skips.insert(skip),
                Extra::PutUnlock(unlock) => self.index_unlock(unlock),
                Extra::PutMembers(number, members) => self.add_further_members(number, members),
                Extra::PutFreeze(number, freeze) => {
                    let active = ActiveFreeze::new(freeze, unix_time, self.now);
                    self.freezes.insert(number, active);
                }
                Extra::PutPool(number, pool) => pools.push((number, pool)),
                Extra::PutRelease(number, release) => {
                    releases.entry(release.key).or_default().insert(release.slot, number);
                }
                Extra::Ticket(_) | Extra::Delete(_) => {}
            }
        }

        self.runs.restore(runs, unix_time.as_secs());
        self.freezes.update_index();
        for (number, pool) in pools {
            let releases = releases.remove(&pool.key).unwrap_or_default();
            self.add_pool(number, pool, releases);
        }
    }

    /// Adds extras to the step that insert or delete their own records, rather than accompanying a ticket's.
    pub(crate) fn write_extra_records(&self, extras: impl IntoIterator<Item = Extra>, step: &mut Step) {
        let change_index = step.changes.len();
        let earlier_extras = step.extras.len();
        step.extras
            .extend(extras.into_iter().map(|extra| (change_index, extra)));
        if step.extras.len() > earlier_extras {
            // An extra can only be committed together with a change, so add a no-op change.
            step.changes.push(Change::Mark(self.mark));
        }
    }

    /// Backdates a recovered ticket's `min_hold` and `max_hold`, or its wait timeout, to count from `start` (T4).
    /// Capping the lease is safe, because no lease was promised beyond the real end of `max_hold`.
    fn backdate_ticket(&mut self, ticket: TicketId, start: Time) {
        let Some(&index) = self.tickets_by_number.get(&ticket.0) else {
            return;
        };

        let ticket = &mut *self.tickets[index];
        let end_of = |span: Option<Duration>| span.map_or(Time::NEVER, |span| start.after(span));
        if let Some(hold) = &mut ticket.hold
            && !ticket.spec.is_manual
        {
            hold.min_hold_end = hold.min_hold_end.min(start.after(ticket.spec.min_hold));
            for end in [&mut hold.max_hold_end, &mut hold.lease_end, &mut hold.promised_end] {
                *end = end_of(ticket.spec.max_hold).min(*end);
            }
        } else {
            ticket.wait.timeout_at = ticket.wait.timeout_at.min(end_of(ticket.spec.wait_timeout));
        }

        self.arm_ticket_timer(index, self.now);
    }

    /// Backdates a recovered lock delay to count from `start`, which can only shorten it (T4).
    fn backdate_lock_delay(&mut self, key: &str, token: Token, start: Time) {
        let Some(key) = self.find_key(key) else { return };
        let mut delays = self.keys[key].lock_delays.iter_mut();
        if let Some(delay) = delays.find(|delay| delay.record.token == token) {
            let end = start.after(delay.record.duration);
            delay.until = end.min(delay.until).max(self.now);
        }
        self.arm_key_timer(key);
    }

    /// Restores a recovered ticket's extras, such as its job, promotion and pending revoke. The time left until the
    /// revoke deadline is computed from the wall clock.
    fn restore_ticket(&mut self, ticket: TicketId, extras: TicketExtras, unix_time: Duration) {
        let Some(&index) = self.tickets_by_number.get(&ticket.0) else {
            return;
        };

        self.adopt_job(index, extras.job.as_ref());
        if let Some(promotion) = extras.promotion {
            self.set_promotion(index, promotion);
        }

        for (claim, state) in self.tickets[index].claims.iter_mut().zip(extras.holder_states) {
            claim.holder_state = state;
        }

        let Some(hold) = &mut self.tickets[index].hold else {
            return;
        };
        hold.job_outcome = extras.job_outcome.map(Box::new);
        hold.outcome_last_ticket = extras.outcome_last_ticket.or(hold.outcome_last_ticket);
        if let Some(revoke) = extras.revoke
            && revoke.token == hold.token
        {
            let passed = unix_time.saturating_sub(revoke.unix_time);
            let left = revoke.within.saturating_sub(passed);
            self.add_revoke(index, self.now.after(left), revoke);
        }
    }

    /// Records a revoke deadline, unless the hold already has an earlier one (T9).
    fn add_revoke(&mut self, index: TicketIndex, deadline: Time, revoke: Revoke) {
        let present = self.revokes.get(&revoke.token);
        if present.is_none_or(|present| deadline < present.deadline) {
            let ticket = &self.tickets[index];
            let pending = PendingRevoke {
                key: ticket.spec.key.clone(),
                ticket: ticket.id,
                revoke,
                deadline,
            };
            self.revokes.insert(pending.revoke.token, pending);
        }
    }

    /// Attaches the ticket's extras, if any, to the next change that is added to the step.
    pub(crate) fn write_extras(&self, index: TicketIndex, step: &mut Step) {
        let ticket = &self.tickets[index];
        let mut extras = TicketExtras {
            job: ticket.job.clone(),
            promotion: ticket.promotion.clone(),
            ..TicketExtras::default()
        };
        if let Some(hold) = &ticket.hold {
            let may_pass_on = hold.ack.is_stored_as_unacked() && hold.previous_outcome != Outcome::default();
            extras.job_outcome = hold.job_outcome.as_deref().cloned();
            extras.revoke = self.revokes.get(&hold.token).map(|pending| pending.revoke.clone());
            if ticket.has_holder_states() {
                extras.holder_states = ticket.claims.iter().map(|claim| claim.holder_state).collect();
            }
            if may_pass_on {
                // Recovery defaults to the token minus one, so that value need not be persisted.
                extras.outcome_last_ticket = hold.outcome_last_ticket.filter(|last| last + 1 != hold.token.0);
            }
        }

        if extras != TicketExtras::default() {
            step.extras.push((step.changes.len(), Extra::Ticket(extras)));
        }
    }
}
