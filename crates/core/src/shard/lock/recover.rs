//! Rebuilds a shard from its persisted records (rule T4).
//!
//! Leases restart in full, minus any complete active periods in which the client sent nothing, so that repeated server
//! restarts cannot keep a dead client's lock alive. Other durations, such as `max_hold` and wait timeouts, must not
//! restart. They are initialized in the same way, and then backdated by the elapsed time that the store has
//! recorded. Requests that depend on a stream are kept for `recovery_grace`. If only the shard restarted and not the
//! server, their streams are still open and are reattached with `Command::Reattach`.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use core::time::Duration;

use crate::config::Config;
use crate::options::LockOptions;
use crate::record::{ActivePeriod, ClaimRecord, HoldRecord, LoadedTicket, Records, TicketRecord};
use crate::recovery::Recovery;
use crate::shard::Shard;
use crate::shard::lock::state::{Claim, Hold, PendingOutcome, Ticket, TicketIndex, Wait};
use crate::shard::sessions::ack::Ack;
use crate::types::{EventOptions, Mode, OnDisconnect, Outcome, Time};

impl Shard {
    /// Creates a shard from the records in a store. For a new store, only `mark` and `base` are set.
    ///
    /// # Panics
    /// Panics if a record is invalid, for example if a number exceeds the mark.
    #[must_use]
    pub fn recover(config: Config, mut records: Records, recovery: Recovery) -> Self {
        let now = recovery.now;
        let mut shard = Self::empty(config, &records, now);

        // Returns the start time for the lease and timeouts of a client that was last seen in `period`. It is backdated
        // by the complete active periods since then.
        let start_of = |period| now.before(time_between(&records.periods, period));
        // Restore holders first, in token order, and then waiters in queue order.
        records.tickets.sort_by_key(|loaded| match &loaded.record.hold {
            Some(hold) => (0, hold.token.0),
            None => (1, loaded.record.order),
        });
        let mut conflicting_keys = BTreeSet::new();
        for loaded in records.tickets {
            conflicting_keys.extend(shard.key_in_conflict_with(&loaded.record));
            let index = shard.recover_ticket(&loaded.record, start_of(loaded.record.seen_in));
            shard.resume_ticket(index, loaded, recovery.unix_time);
        }
        for key in conflicting_keys {
            shard.end_conflicting_holds(key, recovery.on_conflict);
        }

        for record in records.outcomes {
            if let Some(key) = shard.find_key(&record.key) {
                shard.keys[key].outcome = Some(PendingOutcome {
                    outcome: record.outcome,
                    last_ticket: record.last_ticket,
                });
            }
        }
        for delay in records.delays {
            let start = start_of(delay.record.started_in);
            shard.recover_lock_delay(delay, start);
        }

        records.ends.sort_by_key(|end| end.number);
        for end in records.ends {
            shard.index_end(end, now);
        }

        shard.recover_numbered(records.numbered, recovery.unix_time);
        shard.restore_manual_ends(recovery.manual_time_left);
        if let Some(pause) = recovery.pause {
            shard.start_pause(pause);
        }

        // A key may have waiters but no holder, so add every key to the grant backlog, which the next steps process.
        for (index, key) in &mut shard.keys {
            key.is_in_backlog = true;
            shard.grant_backlog.push_back(index);
        }

        shard
    }

    /// Restores a ticket as a holder or waiter of its key. Its lease and timeouts are measured from `start`.
    fn recover_ticket(&mut self, record: &TicketRecord, start: Time) -> TicketIndex {
        assert!(
            record.ticket.0 <= self.counter.mark && record.order <= self.counter.mark,
            "internal error: a recovered ticket number exceeds the reserved range"
        );

        let key = self.get_or_create_key(&record.spec.key);
        let hold = record.hold.as_ref();
        // The end of the longest lease that the client may still rely on.
        let promised = match hold {
            Some(hold) => start.after(record.ttl.max(hold.longest_lease)),
            None => Time::default(),
        };
        let claims = record
            .claims
            .iter()
            .map(|claim| self.recover_claim(claim, promised, start));
        assert!(
            !record.claims.is_empty(),
            "internal error: a recovered ticket has no claim"
        );

        let mut wait = Wait::new(start, record.spec.wait_timeout, self.config.away_wait);
        if let Some(asked) = record.spec.wait_timeout
            && record.spec.is_manual
        {
            // A manual hold has no client, so no idle periods are deducted.
            wait.timeout_at = self.now.after(asked);
        }
        // After a recovery, the queue waits for disconnected clients until `recovery_grace` is over (Q2).
        wait.skip_at = Some(start.after(self.config.recovery_grace));

        let index = self.add_ticket(Box::new(Ticket {
            id: record.ticket,
            order: record.order,
            key,
            spec: record.spec.clone(),
            ttl: record.ttl,
            claims: claims.collect(),
            wait,
            hold: hold.map(|hold| Box::new(self.recover_hold(hold, record, start))),
            links: Default::default(),
            job: None,
            promotion: None,
            seen_in: record.seen_in,
            client_tickets: None,
            lease_step: self.oldest_pending_step.wrapping_sub(1),
            is_dirty: false,
            is_stored: true,
        }));

        if let Some(hold) = hold {
            if let (Mode::Permits { capacity, .. }, Some(slot)) = (record.spec.mode, hold.permit_slot) {
                assert!(
                    slot < capacity,
                    "internal error: a recovered permit's slot number is too high for the key's capacity"
                );
                self.reserve_slot(key, slot);
            }
            assert!(
                hold.token.0 <= self.counter.mark,
                "internal error: a recovered fencing token exceeds the reserved range"
            );
            self.tickets_by_number.insert(hold.token.0, index);
            self.add_holder(index);
        } else {
            self.keys[key].queue.push_back(&mut self.tickets, index);
            self.update_contended_keys(key);
        }

        self.arm_ticket_timer(index, self.now);
        index
    }

    /// Restores a recovered ticket's job, promotion and pending revoke, and applies the times that the store measured.
    fn resume_ticket(&mut self, index: TicketIndex, loaded: LoadedTicket, unix_time: Duration) {
        let LoadedTicket { record, age, spent } = loaded;
        self.adopt_job(index, record.job.as_ref());
        if let Some(promotion) = record.promotion {
            self.set_promotion(index, promotion);
        }
        if let Some(hold) = record.hold
            && let Some(revoke) = hold.revoke
            && revoke.token == hold.token
        {
            self.restore_revoke(index, *revoke, unix_time);
        }

        let ticket = &mut *self.tickets[index];
        let since = match &mut ticket.hold {
            Some(hold) => &mut hold.since,
            None => &mut ticket.wait.since,
        };
        *since = self.now.before(age).min(*since);
        if !spent.is_zero() {
            self.backdate_ticket(index, self.now.before(spent));
        }
    }

    /// Backdates a recovered ticket's `min_hold` and `max_hold`, or its wait timeout, to count from `start` (T4).
    /// Capping the lease is safe, because no lease was promised beyond the real end of `max_hold`.
    fn backdate_ticket(&mut self, index: TicketIndex, start: Time) {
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

    /// Restores a claim, initially without a stream. The claim is kept until `recovery_grace`, its own grace period and
    /// any lease that the client may still rely on have all expired. With the `LEASE` policy, a hold depends only on
    /// its lease.
    fn recover_claim(&self, record: &ClaimRecord, promised: Time, start: Time) -> Claim {
        let recovery = start.after(self.config.recovery_grace);
        let is_held = promised > Time::default();

        let kept_until = match record.spec.on_disconnect {
            OnDisconnect::Grace(grace) => recovery.max(start.after(grace)).max(promised),
            OnDisconnect::Lease if is_held || record.spec.is_manual => Time::NEVER,
            OnDisconnect::Release | OnDisconnect::Lease => recovery.max(promised),
        };

        Claim {
            spec: record.spec.clone(),
            hash: self.identity_of(&record.spec).hash,
            attach_number: record.attach_number,
            stream: None,
            ttl: record.ttl,
            events: EventOptions::default(),
            kept_until,
            options: LockOptions::default(),
            holder_state: record.holder_state,
        }
    }

    /// Restores a hold with a full lease from `start` (T4).
    fn recover_hold(&self, record: &HoldRecord, ticket: &TicketRecord, start: Time) -> Hold {
        let max_hold_end = ticket
            .spec
            .max_hold
            .map_or(Time::NEVER, |max_hold| start.after(max_hold));
        let lease_end = start.after(ticket.ttl.max(record.longest_lease)).min(max_hold_end);
        let is_manual = ticket.spec.is_manual;
        let has_outcome = record.unacked && record.previous_outcome != Outcome::default();
        let default_last_ticket = has_outcome.then(|| record.token.0.saturating_sub(1));
        let ack_time = self.config.ack_timeout.max(self.config.recovery_grace);

        Hold {
            token: record.token,
            since: start,
            min_hold_end: start.after(ticket.spec.min_hold),
            lease_end: if is_manual { Time::NEVER } else { lease_end },
            promised_end: lease_end,
            longest_lease: record.longest_lease,
            max_hold_end,
            ack: Ack::after_recovery(record.unacked, start.after(ack_time)),
            previous_outcome: record.previous_outcome.clone(),
            outcome_last_ticket: record.outcome_last_ticket.or(default_last_ticket),
            job_outcome: record.job_outcome.clone(),
            permit_slot: record.permit_slot,
            recovered: !is_manual,
            ..Hold::default()
        }
    }
}

/// Returns the total length of the active periods between `period` and the current one.
fn time_between(periods: &[ActivePeriod], period: ActivePeriod) -> Duration {
    let next = periods.iter().find(|other| **other > period);
    match (next, periods.last()) {
        (Some(ActivePeriod(next_start)), Some(ActivePeriod(current_start))) => *current_start - *next_start,
        _ => Duration::ZERO,
    }
}
