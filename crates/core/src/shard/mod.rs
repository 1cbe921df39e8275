//! The locking state machine for one shard of the keyspace: queues, grants, leases and retries.
//!
//! Each request has a *ticket*, which first waits in its key's queue and then holds the lock. A *hold* lasts from the
//! grant until the lock is released or lost. Each command produces a *step*: the changes to commit, and the reply and
//! events to send afterwards. A *recovery* rebuilds the shard from the store after a restart, a failover or a failed
//! commit.
//!
//! # Reading order
//!
//! Read [`Shard::apply`] and then `lock/`, which is all that a plain lock needs. Each other directory adds one feature.
//! A directory's `mod.rs` states its rules, which comments and tests refer to by ID.
//!
//! | Directory | Feature | Rules |
//! |---|---|---|
//! | `lock/` | queues, grants, leases, disconnects and recovery | Q1 to Q4, G1, G2, G4, G5, T1 to T7, T10, T11 |
//! | `requests/` | `TryLock`, retries, re-entries and unlocks by token | Q5, C1 to C4, G7 |
//! | `sessions/` | acknowledgments, final grants and turn notices | G3, G8 to G10 |
//! | `jobs/` | runs, skips, misses and job IDs | R1 to R8, Q6 |
//! | `pools/` | semaphore slots and pool members | M1 to M3, G6 |
//! | `operators/` | freezes, promotions, manual holds and revokes | F1, F2, Q7, T8, T9 |
//! | `unsynced/` | background fsync, doubt and the grant pause | S1 to S3 |
//! | `reads/` | views, obstacles and scans | |
//!
//! # How a step runs
//!
//! [`Shard::apply`] fires the timers that are due, then runs the command. Code that changes a ticket calls
//! `mark_dirty`, so that the ticket's record is written once, at the end of the step. Code that frees a key or changes
//! its queue calls `grant_waiters`, which grants every eligible ticket.

#![expect(
    clippy::indexing_slicing,
    reason = "indexes come from the shard's own lists and maps, and `check_invariants` tests that they are valid"
)]

mod counter;
mod invariants;
mod jobs;
mod lock;
mod operators;
mod pools;
pub mod reads;
mod records;
mod requests;
mod sessions;
#[cfg(test)]
mod tests;
mod unsynced;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::command::{Command, Reply};
use crate::config::Config;
use crate::output::{PendingRevoke, Step, StepLength};
use crate::record::ActivePeriod;
use crate::recovery::Loss;
use crate::shard::counter::Counter;
use crate::shard::lock::indexes::hash_index::HashIndex;
use crate::shard::lock::indexes::spares::Spares;
use crate::shard::lock::indexes::ticket_list::{ALL_HOLDS, TicketList};
use crate::shard::lock::indexes::timer_heap::TimerHeap;
use crate::shard::lock::state::{Hold, Key, KeyIndex, RememberedEnd, Ticket, TicketIndex, UNSORTED_KEYS};
use crate::shard::operators::freeze_index::Freezes;
use crate::shard::pools::pool_state::{PoolState, StoredMembers};
use crate::shard::requests::unlock_memory::UnlockMemory;
use crate::types::{Time, Token};

pub use jobs::history::JobHistory;
pub use operators::manual::{ManualChange, ManualHold};
pub use reads::survey::Survey;

/// The state of all keys that belong to one shard. The [crate documentation](crate) explains how to use it.
#[derive(Debug)]
pub struct Shard {
    config: Config,
    keys_by_name: HashIndex<KeyIndex>,
    /// The keys in byte order, so that the cost of listing a page depends only on the page size. The most recently
    /// created keys are in `unsorted_keys` instead.
    sorted_keys: BTreeMap<Arc<str>, KeyIndex>,
    unsorted_keys: [Option<KeyIndex>; UNSORTED_KEYS],
    keys: Slab<Key>,
    /// The keys with at least one waiter.
    contended_keys: BTreeSet<KeyIndex>,
    /// The tickets are boxed, so that the slab can grow without copying them, and removed tickets free their memory.
    tickets: Slab<Box<Ticket>>,
    /// All tickets by ticket number, and holders also by token. Both numbers come from the same counter, so they never
    /// collide.
    tickets_by_number: HashMap<u64, TicketIndex, FixedState>,
    /// The waiting or holding requests that can be retried (C1).
    live_requests: HashIndex<TicketIndex>,
    /// The ended requests that are remembered to answer retries (C1), by record number. They are evicted in this order.
    ends: BTreeMap<u64, RememberedEnd>,
    /// Indexes into `ends`: this one by request identity, and `ended_tokens` by token.
    ended_requests: HashIndex<u64>,
    ended_tokens: HashMap<Token, u64, FixedState>,
    token_unlocks: UnlockMemory,
    /// At most one timer per ticket and per key. A timer never fires later than its ticket's or key's next deadline.
    timers: TimerHeap,
    /// The keys whose waiters a later step must grant or update, for example because their grants did not fit into one
    /// step, or because a freeze changed.
    grant_backlog: VecDeque<KeyIndex>,
    /// The tickets whose records must be written at the end of the step.
    dirty_tickets: Vec<TicketIndex>,
    spare_tickets: Spares<Ticket>,
    spare_holds: Spares<Hold>,
    counter: Counter,
    period: ActivePeriod,
    /// The ticket created by the current command. If it is granted within the same step, it did not have to wait.
    created_ticket: Option<TicketIndex>,
    /// All holders, in grant order.
    holds: TicketList<ALL_HOLDS>,
    manual_tickets: BTreeSet<TicketIndex>,
    revokes: BTreeMap<Token, PendingRevoke>,
    jobs: JobHistory,
    freezes: Freezes,
    pools: HashMap<Arc<str>, PoolState, FixedState>,
    /// The further members of each hold or lock delay that occupies several permits of a pool.
    further_members: BTreeMap<Token, StoredMembers>,
    job_tickets: usize,
    /// The time of the last step, to detect a clock that goes backwards.
    now: Time,
    /// When the last stall was detected. Deadlines up to this time are not extended a second time (T1).
    stall_handled_until: Time,
    /// The sequence number of the next step to be released. It wraps around.
    oldest_pending_step: u32,
    /// What the store may have lost before the recovery (S3).
    loss: Option<Loss>,
    /// When the grant pause ends. Nothing is granted while this is set (S2).
    pause_end: Option<Time>,
}

/// The size of a shard, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub keys: u64,
    pub holders: u64,
    pub waiters: u64,
}

impl Shard {
    /// Fires the timers that are due, runs the command, and appends the step to `steps`. The caller commits what
    /// [`Step::take_changes`] returns and calls [`Shard::release_step`] before it sends the reply.
    ///
    /// # Panics
    /// Panics if `now` is earlier than in the previous call, or if an invariant is violated.
    pub fn apply(&mut self, command: Command, now: Time, steps: &mut Step) -> Reply {
        self.add_step(now, steps, |shard, step| shard.run_command(command, step))
    }

    /// Appends one step to `steps`: handles the timers that are due, calls `run`, and writes the records of the changed
    /// tickets.
    fn add_step<T>(&mut self, now: Time, steps: &mut Step, run: impl FnOnce(&mut Self, &mut Step) -> T) -> T {
        assert!(
            now >= self.now,
            "internal error: the shard's monotonic clock went backwards"
        );

        let earlier_effects = steps.effects.len();
        let earlier_lease_starts = steps.lease_starts.len();
        let earlier_turn_notices = steps.turn_notices.len();
        let earlier_changes = steps.changes.len();
        steps.now = now;
        steps.grant_count = 0;
        steps.needs_sync = false;

        if self.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.handle_due_timers(steps);
            // The command has a separate limit: it must not fail because many leases have expired in the same step.
            steps.grant_count = 0;
        }

        self.now = now;
        let reply = run(self, steps);

        self.write_records(steps);
        self.sync_unless_changes_safe_to_lose(earlier_changes, steps);

        steps.lengths.push_back(StepLength {
            effects: steps.effects.len() - earlier_effects,
            lease_starts: steps.lease_starts.len() - earlier_lease_starts,
            turn_notices: steps.turn_notices.len() - earlier_turn_notices,
        });
        reply
    }

    fn run_command(&mut self, command: Command, step: &mut Step) -> Reply {
        match command {
            Command::Lock(ref request) => Reply::Lock(self.lock(request, step)),
            Command::TryLock(ref request) => Reply::TryLock(self.try_lock(request, step)),
            Command::Unlock(unlock) => Reply::Unlock(self.unlock(unlock, step)),
            Command::Renew(renew) if renew.detaches => Reply::Renew(self.renew_and_detach(&renew, step)),
            Command::Renew(renew) => Reply::Renew(self.renew(&renew, step)),
            Command::Heartbeat(holds) => Reply::Heartbeat(self.heartbeat(&holds, step)),
            Command::Reattach(reattach) => Reply::Reattach(self.reattach(reattach, step)),
            Command::Detach {
                key,
                ticket,
                stream,
                cause,
            } => {
                self.detach(&key, ticket, stream, cause, step);
                Reply::Done
            }
            Command::ForceUnlock {
                key,
                token,
                by,
                message,
            } => Reply::ForceUnlock(self.force_unlock(&key, token, by, message, step)),
            Command::CancelTicket { key, ticket, by } => {
                Reply::CancelTicket(self.cancel_ticket(&key, ticket, by, step))
            }
            Command::FireTimers => Reply::Done,
        }
    }

    /// Returns when [`Command::FireTimers`] must be applied next. That time has already been reached if work is left over
    /// from an earlier step.
    #[must_use]
    #[inline]
    pub fn next_deadline(&self) -> Option<Time> {
        if !self.grant_backlog.is_empty() {
            return Some(self.now);
        }
        let timer = self.timers.first().map(|entry| entry.at);
        let memory = self.ends.first_key_value().map(|(_, end)| end.forget_at);
        let earlier = |one: Option<Time>, other: Option<Time>| match (one, other) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (one, other) => one.or(other),
        };
        let memory = earlier(memory, self.token_unlocks.next_end());
        earlier(earlier(timer, memory), earlier(self.freezes.next_end, self.pause_end))
    }

    /// Returns an upper bound on the tickets and tokens that this shard has issued.
    #[must_use]
    pub fn last_number(&self) -> u64 {
        self.counter.last
    }

    /// Makes all future tickets and tokens greater than `number`, which another partition may have issued for one of
    /// this shard's keys (P3).
    pub fn continue_after(&mut self, number: u64) {
        self.counter.floor = self.counter.floor.max(number);
    }
}
