//! The rules for the keys of one shard: queues, grants, leases and retries.
//!
//! # Rules
//!
//! Comments refer to these rules by name. `tests/rules/scripts` has examples for each of them.
//!
//! Queue
//! - **Q1** Each key has one FIFO queue. The ticket at its head is granted as soon as its mode is compatible with all
//!   holders, and no other ticket overtakes it, except by Q2 and Q7.
//! - **Q2** A ticket leaves the queue when it is granted, times out, is cancelled, or loses its client. If the client
//!   at the head is disconnected but may still return, the queue waits for it for at most `away_wait` and then skips
//!   its ticket. A ticket that was skipped twice, or whose grant was withdrawn twice, moves to the tail. The tickets of
//!   one closed session share one `away_wait` for each key.
//! - **Q3** Creating a ticket and connecting its stream are one step. A client that disconnects at any time leaves no
//!   ticket behind.
//! - **Q4** A key exists only while it has a holder, a waiter or a lock delay.
//! - **Q5** `TryLock` is refused whenever `Lock` would have to wait. The refusal contains the reason, and changes no
//!   lock.
//! - **Q6** Of the requests for a key that set `newest`, only the latest one waits.
//! - **Q7** An operator can promote a waiting ticket. It moves to the front of its queue, and no freeze applies to it.
//!   The other waiters are told. The promotion ends if the ticket moves to the tail (Q2). The operator can remove the
//!   overtaken tickets in the same step.
//!
//! Grants
//! - **G1** No event, reply or read reveals a change before it is committed.
//! - **G2** The holders of a key are always compatible. Each hold has its own fencing token, and the tokens of a key
//!   strictly increase, also across restarts.
//! - **G3** On a session, the client must acknowledge a grant that it had to wait for within `ack_timeout`, and may
//!   only rely on it for this time until then. A grant that is not acknowledged is withdrawn, and the next ticket is
//!   granted. While the stream is open, the withdrawal waits for the client's `ack_patience`, but not beyond the lease.
//! - **G4** A client whose hold ends without its own unlock receives the reason, if it can be reached.
//! - **G5** The outcome of a hold goes to the next holder, provided that its ticket was already in the queue when the
//!   hold ended.
//! - **G6** Each holder of permits has a number (`permit_slot`) below the capacity that no other holder of the key has.
//! - **G7** A holder can state that it is at work until it detaches its lock. Until then, an unlock with
//!   `outcome_if_detached` ends the hold with a failure, whether the holder is connected or not.
//! - **G8** A server can store the grant of a short lease as acknowledged in advance. It still withdraws the grant by
//!   G3, but a recovery gives it its full lease.
//! - **G9** A grant after a wait is *final* if its session accepts that, and was heard within `ack_timeout` and within
//!   a quarter of the lease. If a dead client would block the key for more than 10 s, it must have been heard within a
//!   fiftieth of `ack_timeout`. The grant is stored and kept like that of a free lock, so G3 does not apply. This
//!   excludes jobs, `newest`, `min_hold`, `lock_delay`, the policy LEASE, and leases that are too long for G8.
//! - **G10** A grant after a wait is *brief* if its session already holds permits of the key, and the request has set
//!   `queues_again`. It is not final, and gets no `ack_patience`. If it is withdrawn, such waiters leave the queue at
//!   their turn until the session is heard again. This excludes jobs, `newest` and promoted tickets. A session that was
//!   heard within a fiftieth of `ack_timeout` is exempt if that was after its latest grant of the key, or if another
//!   session holds permits, too.
//!
//! Time
//! - **T1** A hold is over at the end of its lease, even if no timer has fired yet. The end of a lease never moves
//!   backwards. If the server was stalled, leases that have expired meanwhile are extended by half of their TTL.
//! - **T2** A client may rely on a lease that the server sent in answer to one of its messages. The server never ends a
//!   hold earlier, except for an unlock, a disconnect by the client, or an operator.
//! - **T3** `on_disconnect` determines when a request ends after its stream has ended.
//! - **T4** After a recovery, each hold gets its full lease again, and clients have `recovery_grace` to resume requests
//!   that depend on a stream. Complete active periods of the server in which a client was silent are deducted.
//!   `min_hold`, `max_hold`, lock delays and wait timeouts continue: they lose the time in which a server was active,
//!   but no downtime.
//! - **T5** After a hold was lost, the key stays locked for incompatible requests for its `lock_delay`. After any hold,
//!   it stays locked until `min_hold` has passed since the grant, unless its client has cancelled the request before
//!   the grant was sent. A recovered grant counts as sent, because the store does not know if it was.
//! - **T6** A client can ask that only its own messages keep its hold, because an open stream may only show that a
//!   proxy is alive.
//! - **T7** An unlock on behalf of a dead client ends its request as a disconnect does, whatever its `on_disconnect`
//!   is.
//! - **T8** A manual hold has no client. It waits like a connected request, and ends at a fixed time as if it was
//!   unlocked. Clients can neither renew nor unlock it.
//! - **T9** If an operator asks a holder to release its lock, the earliest deadline is kept until the hold ends, also
//!   across restarts. A run that stops because of this names the operator.
//! - **T10** If no other server can take over, a renewal does not wait for earlier steps, provided that it changes no
//!   record, and that a recovery from the committed record would give the hold the same lease or a longer one.
//!
//! Claims, and the identity of requests
//! - **C1** The key, the owner and the request id identify a request. A retry attaches to the existing ticket, and its
//!   stream replaces the earlier one. If the request has already lost the lock or left the queue, retries receive the
//!   same answer for `request_memory`.
//! - **C2** If the owner already holds the key, `same_owner` determines whether another request waits, is refused, or
//!   joins the hold as a further *claim*.
//! - **C3** A request with `detect_deadlock` is refused if it would close a cycle of owners that wait for each other.
//!   The cycle can contain keys of several shards ([`deadlock`](crate::deadlock)).
//! - **C4** An unlock without the request id is remembered. A repetition with the same `unlock_id` gets the same reply
//!   for `request_memory`. A holder that was at work (G7) is told of the unlock for its lease and `request_memory`.
//!
//! Jobs
//! - **R1** The hold of a job is recorded as a run, in the step that ends it. A re-entry cannot undo its failure. The
//!   runs have a budget of their own, and beyond it, the identity that has the most loses its oldest.
//! - **R2** A request with `once` is never granted after a remembered run of its key with the same id has succeeded.
//! - **R3** A request with `sequence` is refused if one with a higher number waits, holds the key, or has succeeded.
//! - **R4** A job that is refused by R2, R3 or Q6 is recorded as a skip, with its cause. Skips push out no runs.
//! - **R5** An operator can remove the id of a success, or lower its number. R2 and R3 then use the corrected run, also
//!   after a move.
//! - **R6** Any other job that ends without a run is recorded as a miss, with its cause. Misses push out no skips. A
//!   retry replaces the miss of its request.
//!
//! Freezes
//! - **F1** While a freeze contains a key, only promoted tickets are granted. Holders may renew and re-enter, and
//!   waiters keep their places.
//! - **F2** A freeze ends at a fixed time. A recovery finds that time by the wall clock, but never leaves more than the
//!   whole duration.
//!
//! Pools
//! - **M1** On a key with a pool, each holder has a member of its own for each permit. A request is granted if all
//!   permits in use then fit into the pool, without the free members that are out. Removed members that are still in
//!   use only count in a numbered pool. A stated capacity only limits the slot that the request accepts. If necessary,
//!   a free named member moves to a vacant slot below it.
//! - **M2** A change of a pool ends no hold, and grants at once what has become available. A member never has two
//!   holders, even if it is removed and added again. A member that is out stays out then.
//! - **M3** The member that has been free for the longest time is chosen, also after a recovery.
//!
//! Stores that sync in the background
//! - **S1** A step may only be released before its sync if all its effects end within a bound, and no hold ends in it
//!   except by an unlock with its request id. A power loss may remove such steps, but only together with all later
//!   ones.
//! - **S2** After such a loss, nothing is granted for the bound.
//! - **S3** Until its client renews or resumes it, a recovered hold whose release may be lost is in doubt, and nothing
//!   else confirms it. A client that resumes a hold whose grant was lost is told that it has none. After a rollback, in
//!   which a store has lost steps of any kind, this applies to all tickets except for manual holds.
//!
//! # Files
//!
//! | file | content | rules |
//! |---|---|---|
//! | `state/mod.rs` | keys, tickets, claims, holds and waits | |
//! | `state/queue.rs`, `ticket_list.rs` | the lists of waiters and holders | |
//! | `state/lookup.rs`, `hash_index.rs` | the search for keys and requests | C1 |
//! | `state/timer_heap.rs` | the order of the timers | |
//! | `state/freeze_index.rs` | the search for the freezes of a key | F1 |
//! | `state/pool_state.rs` | the free members of a pool | M3 |
//! | `state/run_memory.rs`, `fair_budget.rs` | the remembered runs of each key, and which ones exceed the limits | R1 |
//! | `state/skip_memory.rs` | the latest skips or misses of each key | R4, R6 |
//! | `state/unlock_memory.rs` | the remembered unlocks by token | C4 |
//! | `rules/misses.rs` | the records of jobs that end without a run | R6 |
//! | `rules/lock.rs` | new requests and retries | Q1, Q5, C1, C2 |
//! | `rules/grant.rs` | grants to waiters, and withdrawn grants | Q1, Q2, G2, G3, G5, G9 |
//! | `rules/further_permits.rs` | grants to a session that already holds permits | G10 |
//! | `rules/release.rs` | the events of committed steps | G1 |
//! | `rules/lease.rs` | the start and the extension of leases | T1, T2, T6 |
//! | `rules/stored_lease.rs` | the acknowledgements and renewals that need no commit | G8, T10 |
//! | `rules/hold_end.rs` | when a hold ends, and why | T1 to T3, T8, G3 |
//! | `rules/timers.rs` | expired leases and other deadlines | T1 to T3 |
//! | `rules/end.rs` | the end of a hold or a wait | Q2, Q4, G4, G5, T7 |
//! | `rules/disconnect.rs` | the end of a stream | T3 |
//! | `rules/lock_delay.rs` | ended holds that keep a key locked | T5 |
//! | `rules/ended_requests.rs` | the memory of ended requests | C1 |
//! | `rules/token_unlocks.rs` | detached locks, and unlocks by others than the holder | G7, C4 |
//! | `rules/runs.rs` | the record of runs | R1 |
//! | `rules/jobs.rs` | the requests that are skipped | Q6, R2 to R4 |
//! | `rules/recover.rs` | the creation of a shard from its records | T4 |
//! | `rules/extras.rs` | the deadlines of operators, and what else is stored beside the records | T4, T9 |
//! | `rules/unsynced.rs` | the steps that need no sync, and the pause after a power loss | S1 to S3 |
//! | `operators/manual.rs` | locks that are taken by hand | T8 |
//! | `operators/freezes.rs` | freezes | F1, F2 |
//! | `operators/pools.rs` | the definitions of pools | M2 |
//! | `operators/members.rs` | permit slots, and the members of holders | G6, M1, M3 |
//! | `operators/corrections.rs` | corrected runs, and those of other partitions | R5 |
//! | `operators/promotions.rs` | promotions | Q7 |
//! | `reads/view.rs` | the state of keys and tokens | |
//! | `reads/survey.rs` | the longest holds and waits | |
//! | `reads/details.rs` | what events and views say about jobs, freezes, pools and promotions | |
//! | `scan.rs` | the public module [`scan`], which reads many keys without copying them | |
//! | `invariants.rs` | checks for tests | |
//!
//! # Processing of a step
//!
//! [`Shard::apply`] first handles the timers that are due, and then runs the command. Functions that change a ticket
//! call `mark_dirty`, so that its record is written once at the end of the step. Functions that free a key or change
//! its queue call `grant_waiters`, which grants all tickets that can be granted.
//!
//! Invariant: after each step, one of the following is true for every key with waiters, so no ticket that could be
//! granted is forgotten:
//! - The ticket at the head is incompatible with the holders or lock delays, its pool has no member for it, or the key
//!   is frozen.
//! - The shard pauses after a power loss (S2).
//! - The client at the head is disconnected, and a timer will fire when the queue has to skip it.
//! - The key is in `grant_backlog`, because it has more grants to make than a single step may contain.

#![expect(
    clippy::indexing_slicing,
    reason = "indexes come from the shard's own lists and maps, and `check_invariants` tests that they are valid"
)]

mod invariants;
mod operators;
mod reads;
mod released;
mod rules;
pub mod scan;
mod state;
#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::command::{Command, LockRequest, Reply};
use crate::config::Config;
use crate::options::WithOptions;
use crate::output::{Effect, Event, KeyEvent, KeyEventKind, PendingRevoke, Step, StepLength, UnlockDetails};
use crate::record::{ActivePeriod, Change, HoldRecord};
use crate::types::{EventOptions, LockSpec, StreamId, TicketId, Time, Token};
use state::freeze_index::Freezes;
use state::hash_index::HashIndex;
use state::pool_state::{PoolState, StoredMembers};
use state::run_memory::RunMemory;
use state::skip_memory::SkipMemory;
use state::ticket_list::{ALL_HOLDS, TicketList};
use state::timer_heap::TimerHeap;
use state::unlock_memory::UnlockMemory;
use state::{Hold, Key, KeyIndex, RememberedEnd, Spares, Ticket, TicketIndex, UNSORTED_KEYS};

pub use operators::manual::{ManualChange, ManualHold};
pub use reads::survey::Survey;

/// The state of all keys that belong to one shard. The [crate documentation](crate) explains how to use it.
#[derive(Debug)]
pub struct Shard {
    config: Config,
    keys_by_name: HashIndex<KeyIndex>,
    /// The keys in byte order, so that the cost of a page depends only on its own size. The newest are in
    /// `unsorted_keys` instead.
    sorted_keys: BTreeMap<Arc<str>, KeyIndex>,
    unsorted_keys: [Option<KeyIndex>; UNSORTED_KEYS],
    keys: Slab<Key>,
    /// The keys for which at least one ticket waits.
    contended_keys: BTreeSet<KeyIndex>,
    /// The tickets are boxed, so that the slab can grow without copying them, and removed tickets free their memory.
    tickets: Slab<Box<Ticket>>,
    /// All tickets by ticket number, and holders also by token. Both numbers come from the same counter, so they never
    /// collide.
    tickets_by_number: HashMap<u64, TicketIndex, FixedState>,
    /// The waiting or holding requests that can be retried (C1).
    live_requests: HashIndex<TicketIndex>,
    /// The ends that are remembered to answer retries (C1), by record number. They are forgotten in this order.
    ends: BTreeMap<u64, RememberedEnd>,
    /// The numbers in `ends`, by the identity of the request and by the token.
    ended_requests: HashIndex<u64>,
    ended_tokens: HashMap<Token, u64, FixedState>,
    token_unlocks: UnlockMemory,
    /// Each ticket and key has at most one timer, which never fires later than the next deadline.
    timers: TimerHeap,
    /// The keys with more grants to make than a single step may contain.
    grant_backlog: VecDeque<KeyIndex>,
    /// The tickets whose records must be written at the end of the step.
    dirty_tickets: Vec<TicketIndex>,
    spare_tickets: Spares<Ticket>,
    spare_holds: Spares<Hold>,
    /// The last number that was used for a ticket, token or record.
    counter: u64,
    /// The counter skips the numbers up to this one.
    numbers_after: u64,
    /// The highest number that may be used. A change raises it before a higher number is used (G2).
    mark: u64,
    /// The number at which the counter of this store started. Only greater numbers were ever issued.
    base: u64,
    /// The current active period.
    period: ActivePeriod,
    /// The ticket that the current command has created. If it is granted within the same step, it did not have to wait.
    created_ticket: Option<TicketIndex>,
    /// All holders, in the order of their grants.
    holds: TicketList<ALL_HOLDS>,
    manual_tickets: BTreeSet<TicketIndex>,
    revokes: BTreeMap<Token, PendingRevoke>,
    runs: RunMemory,
    skips: SkipMemory,
    misses: SkipMemory,
    freezes: Freezes,
    pools: HashMap<Arc<str>, PoolState, FixedState>,
    /// The further members of the holds and lock delays that have several permits of a pool.
    further_members: BTreeMap<Token, StoredMembers>,
    /// The number of tickets that are jobs.
    job_tickets: usize,
    /// The time of the wall clock, for the records of runs.
    unix_seconds: u64,
    /// The time of the last step, to detect a clock that goes backwards.
    now: Time,
    /// The time of the last stall. Deadlines up to this time are not extended again (T1).
    stall_handled_until: Time,
    /// True if the grants of short leases are stored as acknowledged (G8).
    presumes_acks: bool,
    /// The number of the step that is released next. These numbers wrap around.
    oldest_pending_step: u32,
    /// The longest lease that needs no sync, or `None` if the store syncs each step (S1).
    unsynced_lease_max: Option<Duration>,
    /// The same for the steps that the store may have lost, or `None` if it has lost none (S3).
    lost_lease_max: Option<Duration>,
    /// True if the store has also lost steps that were synced (S3).
    is_rolled_back: bool,
    /// Nothing is granted while this is set (S2).
    pause_end: Option<Time>,
}

/// The size of a shard, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub keys: u64,
    pub holders: u64,
    pub waiters: u64,
}

/// The distance by which the mark is raised above the counter, so that few commits have to raise it.
const MARK_AHEAD: u64 = 4096;
/// The same if the store syncs in the background, because the requests of all shards wait for the sync of a mark.
const UNSYNCED_MARK_AHEAD: u64 = 65_536;

impl Shard {
    /// Handles the timers that are due, and then runs the command.
    ///
    /// # Panics
    /// Panics if `now` is earlier than in the previous call, or if an invariant is violated.
    pub fn apply(&mut self, command: Command, now: Time) -> Step {
        let mut step = Step::default();
        step.reply = self.apply_into(Some(command), now, &mut step);
        step
    }

    /// As [`Shard::apply`], or as [`Shard::expire_due`] without a command, but appends the step to earlier ones. The
    /// caller commits what [`Step::take_changes`] returns, and then calls [`Shard::release_with_details`] once for each
    /// step.
    pub fn apply_into(&mut self, command: Option<Command>, now: Time, steps: &mut Step) -> Reply {
        match command {
            Some(command) => self.apply_with_options(command.into(), now, steps),
            None => self.add_step(now, steps, |_, _| Reply::Done),
        }
    }

    /// As [`Shard::apply_into`], for a command with options.
    pub fn apply_with_options(&mut self, command: WithOptions<Command>, now: Time, steps: &mut Step) -> Reply {
        self.add_step(now, steps, |shard, step| shard.run_command(command, step))
    }

    /// As [`Shard::apply_with_options`] with [`Command::Lock`], for a request that is not boxed.
    pub fn lock_with_options(&mut self, request: &WithOptions<LockRequest>, now: Time, steps: &mut Step) -> Reply {
        self.add_step(now, steps, |shard, step| Reply::Lock(shard.lock(request, step)))
    }

    /// Appends one step to `steps`: handles the timers that are due, calls `run`, and writes the records of the changed
    /// tickets.
    fn add_step<T>(&mut self, now: Time, steps: &mut Step, run: impl FnOnce(&mut Self, &mut Step) -> T) -> T {
        assert!(now >= self.now, "`now` is earlier than in the previous step");

        let earlier_effects = steps.effects.len();
        let earlier_lease_starts = steps.lease_starts.len();
        let earlier_changes = steps.changes.len();
        steps.now = now;
        steps.grant_count = 0;
        steps.needs_sync = false;
        steps.unlock = UnlockDetails::default();

        if self.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.handle_due_timers(steps);
            // The command has a separate limit: it must not fail because many leases have expired in the same step.
            steps.grant_count = 0;
        }

        self.now = now;
        let reply = run(self, steps);

        self.write_records(steps);
        self.sync_lasting_changes(earlier_changes, steps);

        steps.lengths.push_back(StepLength {
            effects: steps.effects.len() - earlier_effects,
            lease_starts: steps.lease_starts.len() - earlier_lease_starts,
        });
        reply
    }

    fn run_command(&mut self, command: WithOptions<Command>, step: &mut Step) -> Reply {
        let WithOptions { request, options } = command;
        match request {
            Command::Lock(request) => Reply::Lock(self.lock(&request.with(options), step)),
            Command::TryLock(request) => {
                let tried = self.try_lock(&request.with(options), step);
                Reply::TryLock(tried.map(|tried| tried.reply))
            }
            Command::Unlock(unlock) => Reply::Unlock(self.unlock(unlock.with(options), step)),
            Command::Renew(renew) if options.detaches => Reply::Renew(self.renew_and_detach(&renew, step)),
            Command::Renew(renew) => Reply::Renew(self.renew(&renew, step)),
            Command::Heartbeat(holds) => Reply::Heartbeat(self.heartbeat(&holds, step)),
            Command::Reattach(reattach) => Reply::Reattach(self.reattach(&reattach, options, step)),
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
                within,
            } => Reply::ForceUnlock(self.force_unlock(&key, token, by, message, within, step)),
            Command::CancelTicket {
                key,
                ticket,
                reason,
                by,
            } => Reply::CancelTicket(self.cancel_ticket(&key, ticket, reason, by, step)),
        }
    }

    /// Handles the timers that are due and continues unfinished grants. The size of a step is limited, so call this
    /// again until [`Shard::next_deadline`] is later than `now`.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Shard::apply`].
    pub fn expire_due(&mut self, now: Time) -> Step {
        let mut step = Step::default();
        self.apply_into(None, now, &mut step);
        step
    }

    /// Returns the time at which [`Shard::expire_due`] must be called next. It is in the past if unfinished work is
    /// left.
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

    /// Returns true if the request waits or holds the lock. Repeating it then attaches to this ticket and creates no
    /// new one.
    #[must_use]
    pub fn has_ticket(&self, spec: &LockSpec) -> bool {
        self.find_request(self.identity_of(spec)).is_some()
    }

    /// No ticket or token of this shard is greater than this number.
    #[must_use]
    pub fn last_number(&self) -> u64 {
        self.counter
    }

    /// Makes all further tickets and tokens greater than `number`, because another shard has assigned it to one of the
    /// keys (P3).
    pub fn continue_after(&mut self, number: u64) {
        self.numbers_after = self.numbers_after.max(number);
    }

    #[must_use]
    pub fn totals(&self) -> Totals {
        Totals {
            keys: self.keys.len() as u64,
            holders: self.holds.len(),
            waiters: self.tickets.len() as u64 - self.holds.len(),
        }
    }

    /// Writes the record of each changed ticket once, regardless of the number of changes in this step.
    fn write_records(&mut self, step: &mut Step) {
        while let Some(index) = self.dirty_tickets.pop() {
            let Some(ticket) = self.tickets.get_mut(index).filter(|ticket| ticket.is_dirty) else {
                continue;
            };

            ticket.is_dirty = false;
            ticket.is_stored = true;
            let record = Box::new(ticket.record());

            let has_hold_extras = |hold: &HoldRecord| hold.unacked || !self.revokes.is_empty();
            let may_have_extras = ticket.job.is_some()
                || ticket.promotion.is_some()
                || record.hold.as_deref().is_some_and(has_hold_extras);
            if may_have_extras {
                self.write_extras(index, step);
            } else if ticket.hold.is_some() && ticket.has_holder_states() {
                ticket.write_holder_states(step);
            }

            step.changes.push(Change::PutTicket(record));
            self.sync_if_lasting(index, step);
        }
    }

    /// Makes the current step write the record of this ticket.
    fn mark_dirty(&mut self, index: TicketIndex) {
        let ticket = &mut self.tickets[index];
        if !ticket.is_dirty {
            ticket.is_dirty = true;
            self.dirty_tickets.push(index);
        }
    }

    /// Returns a new number for a ticket, token or record. If necessary, the step raises the mark first (G2).
    fn next_number(&mut self, step: &mut Step) -> u64 {
        self.counter = self.counter.max(self.numbers_after) + 1;
        // Bound: clients may store these numbers as doubles, which are exact up to this limit.
        assert!(self.counter < 1 << 53, "the shard has used all numbers below 2^53");
        if self.counter > self.mark {
            let ahead = match self.unsynced_lease_max {
                Some(_) => UNSYNCED_MARK_AHEAD,
                None => MARK_AHEAD,
            };
            self.mark = self.counter + ahead;
            step.changes.push(Change::Mark(self.mark));
        }
        self.counter
    }

    fn push_event(step: &mut Step, stream: StreamId, ticket: TicketId, event: Event) {
        step.effects.push_back(Effect::Push { stream, ticket, event });
    }

    /// Adds an event to the step for every stream that follows the ticket.
    fn push_to_claims(&self, index: TicketIndex, event: impl Fn() -> Event, step: &mut Step) {
        self.push_to_subscribers(index, event, |_| true, step);
    }

    /// As `push_to_claims`, for the streams that have requested the event.
    fn push_to_subscribers(
        &self,
        index: TicketIndex,
        event: impl Fn() -> Event,
        is_subscribed: impl Fn(EventOptions) -> bool,
        step: &mut Step,
    ) {
        let ticket = &self.tickets[index];
        let claims = ticket.claims.iter().filter(|claim| is_subscribed(claim.events));
        for stream in claims.filter_map(|claim| claim.stream) {
            self.push_ticket_event(index, stream.id, event(), step);
        }
    }

    /// Adds an event about the ticket to the step, for the watchers of its key, and for metrics and logs.
    #[inline]
    fn publish(&self, index: TicketIndex, kind: KeyEventKind, step: &mut Step) {
        let ticket = &self.tickets[index];
        let key = &self.keys[ticket.key];
        step.effects.push_back(Effect::Publish(KeyEvent {
            kind,
            spec: ticket.spec.clone(),
            ticket: ticket.id,
            token: ticket.token(),
            waiters: key.queue.len(),
        }));
    }

    /// Returns the waiter or holder of `key` with this ticket number.
    fn find_ticket(&self, key: &str, id: TicketId) -> Option<TicketIndex> {
        let index = *self.tickets_by_number.get(&id.0)?;
        let ticket = &self.tickets[index];
        (ticket.id == id && *self.keys[ticket.key].name == *key).then_some(index)
    }

    /// Returns the ticket that currently holds `key` with this token.
    #[inline]
    fn find_hold(&self, key: &str, token: Token) -> Option<TicketIndex> {
        let index = *self.tickets_by_number.get(&token.0)?;
        let ticket = &self.tickets[index];
        (ticket.token() == Some(token) && *self.keys[ticket.key].name == *key).then_some(index)
    }
}
