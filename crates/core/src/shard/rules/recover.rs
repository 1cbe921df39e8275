//! Rebuilds a shard from its persisted records (rule T4).
//!
//! Leases restart in full, minus any complete active periods in which the client sent nothing, so that repeated server
//! restarts cannot keep a dead client's lock alive. Other durations, such as `max_hold` and wait timeouts, must not
//! restart. They are initialized in the same way, and `extras` then deducts the elapsed time that the store has
//! recorded. Requests that depend on a stream are kept for `recovery_grace`. If only the shard restarted and not the
//! server, their streams are still open and are reattached with `Command::Reattach`.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::command::Reattach;
use crate::config::Config;
use crate::options::LockOptions;
use crate::record::{ActivePeriod, ClaimRecord, HoldRecord, HolderState, Records, TicketRecord};
use crate::shard::state::ack::Ack;
use crate::shard::state::freeze_index::Freezes;
use crate::shard::state::hash_index::HashIndex;
use crate::shard::state::run_memory::RunMemory;
use crate::shard::state::skip_memory::SkipMemory;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::timer_heap::TimerHeap;
use crate::shard::state::unlock_memory::UnlockMemory;
use crate::shard::state::{Claim, Hold, PendingOutcome, Spares, Ticket, UNSORTED_KEYS, Wait};
use crate::shard::{Shard, Step};
use crate::types::{EventOptions, Mode, OnDisconnect, Outcome, TicketId, Time};

impl Shard {
    /// Creates a shard from the records in a store. For a new store, only `mark` and `base` are set. Call
    /// [`Shard::restore_extras`] next, because freezes, pools and runs are not part of the records.
    ///
    /// # Panics
    /// Panics if the records contradict each other, for example if the holders of a key are incompatible or a number
    /// exceeds the mark.
    #[must_use]
    pub fn recover(config: Config, mut records: Records, now: Time) -> Self {
        let hasher = || FixedState::with_seed(config.hash_seed);
        let mut shard = Self {
            keys_by_name: HashIndex::default(),
            sorted_keys: BTreeMap::new(),
            unsorted_keys: [None; UNSORTED_KEYS],
            keys: Slab::new(),
            contended_keys: BTreeSet::new(),
            tickets: Slab::new(),
            tickets_by_number: HashMap::with_hasher(hasher()),
            live_requests: HashIndex::default(),
            ends: BTreeMap::new(),
            ended_requests: HashIndex::default(),
            ended_tokens: HashMap::with_hasher(hasher()),
            token_unlocks: UnlockMemory::default(),
            timers: TimerHeap::default(),
            grant_backlog: VecDeque::new(),
            dirty_tickets: Vec::new(),
            spare_tickets: Spares::new(),
            spare_holds: Spares::new(),
            counter: records.mark,
            numbers_after: 0,
            mark: records.mark,
            base: records.base,
            period: records.periods.last().copied().unwrap_or_default(),
            created_ticket: None,
            holds: TicketList::default(),
            manual_tickets: BTreeSet::new(),
            revokes: BTreeMap::new(),
            runs: RunMemory::default(),
            skips: SkipMemory::default(),
            misses: SkipMemory::default(),
            further_members: BTreeMap::new(),
            freezes: Freezes::default(),
            pools: HashMap::with_hasher(hasher()),
            job_tickets: 0,
            unix_seconds: 0,
            now,
            stall_handled_until: now,
            presumes_acks: false,
            // Start just below the wraparound, so that tests exercise it.
            oldest_pending_step: u32::MAX - 8,
            unsynced_lease_max: None,
            lost_lease_max: None,
            is_rolled_back: false,
            pause_end: None,
            config,
        };

        // Returns the start time for the lease and timeouts of a client that was last seen in `period`. It is backdated
        // by the complete active periods since then.
        let start_of = |period| now.before(time_between(&records.periods, period));
        // Restore holders first, in token order, and then waiters in queue order.
        records.tickets.sort_by_key(|record| match &record.hold {
            Some(hold) => (0, hold.token.0),
            None => (1, record.order),
        });
        for record in records.tickets {
            shard.recover_ticket(&record, start_of(record.seen_in));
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
            let key = shard.get_or_create_key(&delay.key);
            let start = start_of(delay.started_in);
            shard.add_lock_delay(key, delay, start);
        }

        records.ends.sort_by_key(|end| end.number);
        for end in records.ends {
            shard.index_end(end, None, now);
        }

        // A key may have waiters but no holder, so add every key to the grant backlog, which the next steps process.
        for (index, key) in &mut shard.keys {
            key.is_in_backlog = true;
            shard.grant_backlog.push_back(index);
        }

        shard
    }

    /// Sets how long a recovered ticket has been holding its lock or waiting. Views and events report this duration,
    /// but no lease or timeout depends on it.
    pub fn set_age(&mut self, ticket: TicketId, age: Duration) {
        if let Some(&index) = self.tickets_by_number.get(&ticket.0) {
            let ticket = &mut *self.tickets[index];
            let since = match &mut ticket.hold {
                Some(hold) => &mut hold.since,
                None => &mut ticket.wait.since,
            };
            *since = self.now.before(age).min(*since);
        }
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

    /// Restores a ticket as a holder or waiter of its key. Its lease and timeouts are measured from `start`.
    fn recover_ticket(&mut self, record: &TicketRecord, start: Time) {
        assert!(
            record.ticket.0 <= self.mark && record.order <= self.mark,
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
                hold.token.0 <= self.mark,
                "internal error: a recovered fencing token exceeds the reserved range"
            );
            let is_compatible = self.keys[key].occupied.is_compatible(record.spec.mode);
            assert!(
                is_compatible,
                "internal error: the recovered holders of a key conflict with each other"
            );
            self.tickets_by_number.insert(hold.token.0, index);
            self.add_holder(index);
        } else {
            self.keys[key].queue.push_back(&mut self.tickets, index);
            self.update_contended_keys(key);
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
            holder_state: HolderState::Unstated,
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
            outcome_last_ticket: has_outcome.then(|| record.token.0.saturating_sub(1)),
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
