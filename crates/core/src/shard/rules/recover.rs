//! Rebuilds a shard from its persisted records (rule T4).
//!
//! Leases restart in full, minus any complete active periods in which the client sent nothing, so that repeated server
//! restarts cannot keep a dead client's lock alive. Other durations, such as `max_hold` and wait timeouts, must not
//! restart. They are initialized in the same way, and then backdated by the elapsed time that the store has
//! recorded. Requests that depend on a stream are kept for `recovery_grace`. If only the shard restarted and not the
//! server, their streams are still open and are reattached with `Command::Reattach`.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::command::Reattach;
use crate::config::Config;
use crate::control::ActiveFreeze;
use crate::options::LockOptions;
use crate::record::{
    ActivePeriod, ClaimRecord, HoldRecord, LoadedDelay, LoadedTicket, NumberedRecord, Records, TicketRecord,
};
use crate::recovery::Recovery;
use crate::shard::state::ack::Ack;
use crate::shard::state::freeze_index::{Freezes, StoredFreeze};
use crate::shard::state::hash_index::HashIndex;
use crate::shard::state::run_memory::RunMemory;
use crate::shard::state::skip_memory::SkipMemory;
use crate::shard::state::ticket_list::TicketList;
use crate::shard::state::timer_heap::TimerHeap;
use crate::shard::state::unlock_memory::UnlockMemory;
use crate::shard::state::{Claim, Hold, KeyIndex, PendingOutcome, Spares, Ticket, TicketIndex, UNSORTED_KEYS, Wait};
use crate::shard::{Shard, Step};
use crate::types::{EventOptions, LockSpec, Mode, OnDisconnect, Outcome, Time, Token};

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

    /// Creates a shard that has the counter and the active period of `records`, and nothing else.
    fn empty(config: Config, records: &Records, now: Time) -> Self {
        let hasher = || FixedState::with_seed(config.hash_seed);
        Self {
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
            runs: RunMemory::new(config.run_limits),
            skips: SkipMemory::default(),
            misses: SkipMemory::default(),
            further_members: BTreeMap::new(),
            freezes: Freezes::default(),
            pools: HashMap::with_hasher(hasher()),
            job_tickets: 0,
            unix_seconds: 0,
            now,
            stall_handled_until: now,
            // Start just below the wraparound, so that tests exercise it.
            oldest_pending_step: u32::MAX - 8,
            loss: None,
            pause_end: None,
            config,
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
    fn recover_ticket(&mut self, record: &TicketRecord, start: Time) -> TicketIndex {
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
            self.tickets_by_number.insert(hold.token.0, index);
            self.add_holder(index);
        } else {
            self.keys[key].queue.push_back(&mut self.tickets, index);
            self.update_contended_keys(key);
        }

        self.arm_ticket_timer(index, self.now);
        index
    }

    /// Returns the key of `record` if it is a holder that conflicts with those recovered so far. Only a damaged store, or
    /// one that mixes two histories, has such holders.
    fn key_in_conflict_with(&self, record: &TicketRecord) -> Option<KeyIndex> {
        let hold = record.hold.as_ref()?;
        let index = self.find_key(&record.spec.key)?;
        let key = &self.keys[index];
        let shares_slot = hold.permit_slot.is_some_and(|slot| key.is_slot_taken(slot));
        (shares_slot || !key.occupied.is_compatible(record.spec.mode)).then_some(index)
    }

    /// Makes the first step end all holds of a key, so that none of them is confirmed again. Each leaves a lock delay for
    /// as long as any of their clients may still be working. A manual hold has no client, and stays.
    fn end_conflicting_holds(&mut self, key: KeyIndex, on_conflict: fn(&LockSpec, Token)) {
        let mut leased = Vec::new();
        let mut work_end = self.now;
        for (index, ticket) in self.keys[key].holders.iter(&self.tickets) {
            on_conflict(&ticket.spec, ticket.hold().token);
            if !ticket.spec.is_manual {
                leased.push(index);
                work_end = work_end.max(ticket.hold_end(self.now).lease.after(ticket.spec.lock_delay));
            }
        }

        for index in leased {
            if let Some(hold) = &mut self.tickets[index].hold {
                hold.min_hold_end = hold.min_hold_end.max(work_end);
                hold.max_hold_end = self.now;
            }
            self.arm_ticket_timer(index, self.now);
        }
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

    /// Restores a lock delay that counts from `start`, or from earlier if the store has measured more time (T4).
    fn recover_lock_delay(&mut self, delay: LoadedDelay, start: Time) {
        let LoadedDelay { record, spent } = delay;
        let key = self.get_or_create_key(&record.key);
        // A delay that is over ends now. A deadline in the past would look like a stalled server (T1).
        let start = start.min(self.now.before(spent)).max(self.now.before(record.duration));
        self.add_lock_delay(key, record, start);
    }

    /// Restores the runs, freezes, pools and other numbered records. They arrive in any order, so pools are added last,
    /// once the use of their members is known.
    fn recover_numbered(&mut self, records: Vec<NumberedRecord>, unix_time: Duration) {
        let mut freezes = Vec::new();
        let mut pools = Vec::new();
        let mut runs = Vec::new();
        // For each key, the record number of each slot's latest release.
        let mut releases: BTreeMap<Arc<str>, BTreeMap<u32, u64>> = BTreeMap::new();
        for record in records {
            match record {
                NumberedRecord::Run(run) => runs.push(run),
                NumberedRecord::Skip(skip) if skip.is_miss() => self.misses.insert(skip),
                NumberedRecord::Skip(skip) => self.skips.insert(skip),
                NumberedRecord::Unlock(unlock) => self.index_unlock(unlock),
                NumberedRecord::Members(number, members) => self.add_further_members(number, members),
                NumberedRecord::Freeze(number, freeze) => {
                    let active = ActiveFreeze::new(freeze, unix_time, self.now);
                    freezes.push(StoredFreeze { number, active });
                }
                NumberedRecord::Pool(number, pool) => pools.push((number, pool)),
                NumberedRecord::Release(number, release) => {
                    let of_key = releases.entry(Arc::clone(&release.key)).or_default();
                    of_key.insert(release.slot, number);
                }
            }
        }

        self.runs.restore(runs, unix_time.as_secs());
        self.freezes = Freezes::new(freezes);
        for (number, pool) in pools {
            let releases = releases.remove(&pool.key).unwrap_or_default();
            self.add_pool(number, pool, releases);
        }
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
