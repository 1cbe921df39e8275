//! Writes the records of changed tickets, and hands the recovered records of other features to their directories.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::config::Config;
use crate::output::Step;
use crate::record::{Change, ClaimRecord, HoldRecord, HolderState, NumberedRecord, Records, TicketRecord};
use crate::shard::Shard;
use crate::shard::counter::Counter;
use crate::shard::jobs::history::JobHistory;
use crate::shard::lock::indexes::hash_index::HashIndex;
use crate::shard::lock::indexes::spares::Spares;
use crate::shard::lock::indexes::ticket_list::TicketList;
use crate::shard::lock::indexes::timer_heap::TimerHeap;
use crate::shard::lock::state::{Claim, Hold, Ticket, TicketIndex, UNSORTED_KEYS};
use crate::shard::operators::freeze_index::Freezes;
use crate::shard::requests::unlock_memory::UnlockMemory;
use crate::types::{Outcome, Time};

impl Shard {
    /// Schedules the ticket's record to be written at the end of the current step.
    pub(crate) fn mark_dirty(&mut self, index: TicketIndex) {
        let ticket = &mut self.tickets[index];
        if !ticket.is_dirty {
            ticket.is_dirty = true;
            self.dirty_tickets.push(index);
        }
    }

    /// Writes the record of each dirty ticket once, however often the ticket changed during the step.
    pub(crate) fn write_records(&mut self, step: &mut Step) {
        while let Some(index) = self.dirty_tickets.pop() {
            let Some(ticket) = self.tickets.get_mut(index).filter(|ticket| ticket.is_dirty) else {
                continue;
            };

            ticket.is_dirty = false;
            ticket.is_stored = true;
            let mut record = Box::new(ticket.record());
            if !self.revokes.is_empty()
                && let Some(hold) = &mut record.hold
            {
                hold.revoke = self
                    .revokes
                    .get(&hold.token)
                    .map(|pending| Box::new(pending.revoke.clone()));
            }

            step.changes.push(Change::PutTicket(record));
            self.sync_unless_safe_to_lose(index, step);
        }
    }

    /// Restores the runs, freezes, pools and other numbered records. They arrive in any order, so pools are added last,
    /// once the use of their members is known.
    pub(crate) fn recover_numbered(&mut self, records: Vec<NumberedRecord>, unix_time: Duration) {
        let mut pools = Vec::new();
        let mut runs = Vec::new();
        let mut unrun = Vec::new();
        // For each key, the record number of each slot's latest release.
        let mut releases: BTreeMap<Arc<str>, BTreeMap<u32, u64>> = BTreeMap::new();
        for record in records {
            match record {
                NumberedRecord::Run(run) => runs.push(run),
                NumberedRecord::Unrun(job) => unrun.push(job),
                NumberedRecord::Unlock(unlock) => self.index_unlock(unlock),
                NumberedRecord::Members(number, members) => self.add_further_members(number, members),
                NumberedRecord::Freeze(number, record) => self.recover_freezes(number, &record, unix_time),
                NumberedRecord::Pool(number, pool) => pools.push((number, pool)),
                NumberedRecord::Release(number, release) => {
                    let of_key = releases.entry(Arc::clone(&release.key)).or_default();
                    of_key.insert(release.slot, number);
                }
            }
        }

        self.jobs = JobHistory::recover(&self.config, &runs, unrun, unix_time.as_secs());
        for (number, pool) in pools {
            let releases = releases.remove(&pool.key).unwrap_or_default();
            self.add_pool(number, pool, releases);
        }
    }

    /// Creates a shard that has the counter and the active period of `records`, and nothing else.
    pub(crate) fn empty(config: Config, records: &Records, now: Time) -> Self {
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
            counter: Counter::recover(records, &config),
            period: records.periods.last().copied().unwrap_or_default(),
            created_ticket: None,
            holds: TicketList::default(),
            manual_tickets: BTreeSet::new(),
            revokes: BTreeMap::new(),
            jobs: JobHistory::recover(&config, &[], Vec::new(), 0),
            further_members: BTreeMap::new(),
            freezes: Freezes::default(),
            pools: HashMap::with_hasher(hasher()),
            job_tickets: 0,
            now,
            stall_handled_until: now,
            // Start just below the wraparound, so that tests exercise it.
            oldest_pending_step: u32::MAX - 8,
            loss: None,
            pause_end: None,
            config,
        }
    }
}

impl Ticket {
    #[inline]
    fn record(&self) -> TicketRecord {
        let is_held = self.hold.is_some();
        TicketRecord {
            ticket: self.id,
            order: self.order,
            spec: self.spec.clone(),
            ttl: self.ttl,
            claims: match &*self.claims {
                [claim] => [claim.record(is_held)].into(),
                claims => claims.iter().map(|claim| claim.record(is_held)).collect(),
            },
            hold: self.hold.as_ref().map(|hold| Box::new(hold.record())),
            seen_in: self.seen_in,
            job: self.job.clone(),
            promotion: self.promotion.clone(),
        }
    }
}

impl Claim {
    fn record(&self, is_held: bool) -> ClaimRecord {
        ClaimRecord {
            spec: self.spec.clone(),
            attach_number: self.attach_number,
            ttl: self.ttl,
            holder_state: if is_held {
                self.holder_state
            } else {
                HolderState::Unstated
            },
        }
    }
}

impl Hold {
    /// Returns the record without its `revoke`, which the shard keeps.
    fn record(&self) -> HoldRecord {
        let unacked = self.ack.is_stored_as_unacked();
        let may_pass_on = unacked && self.previous_outcome != Outcome::default();
        HoldRecord {
            token: self.token,
            unacked,
            longest_lease: self.longest_lease,
            previous_outcome: self.previous_outcome.clone(),
            permit_slot: self.permit_slot,
            // Recovery defaults to the token minus one, so that value need not be persisted.
            outcome_last_ticket: self
                .outcome_last_ticket
                .filter(|last| may_pass_on && last + 1 != self.token.0),
            job_outcome: self.job_outcome.clone(),
            revoke: None,
        }
    }
}
