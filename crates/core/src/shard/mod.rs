//! The locking state machine for one shard of the keyspace: queues, grants, leases and retries.
//!
//! Each request has a *ticket*, which first waits in its key's queue and then holds the lock. A *hold* lasts from the
//! grant until the lock is released or lost. A *session* is one stream that carries many requests of a client. Each
//! command produces a *step*: the changes to commit, and the reply and events to send afterwards. A *recovery* rebuilds
//! the shard from the store after a restart, a failover or a failed commit.
//!
//! # Rules
//!
//! Comments and tests refer to these rules by ID. [Tests](#tests) shows where each rule is tested.
//!
//! ## Queues
//!
//! - **Q1** Each key has one FIFO queue. The ticket at the head is granted as soon as its mode is compatible with all
//!   holders. Only Q2 and Q7 let another ticket overtake it.
//! - **Q2** A ticket leaves the queue when it is granted, times out, is cancelled or loses its client. If the client at
//!   the head is disconnected but may still reconnect, the queue waits up to `away_wait` and then skips its ticket.
//!   After two skips or two withdrawn grants, the ticket moves to the tail. The tickets of a closed session share one
//!   `away_wait` per key.
//! - **Q3** A ticket is created and attached to its stream atomically, so a disconnect never leaves an orphaned ticket.
//! - **Q4** A key exists only while it has a holder, a waiter or a lock delay.
//! - **Q5** `TryLock` is rejected whenever `Lock` would have to wait. The rejection states why and changes no lock.
//! - **Q6** Among the requests for a key that set `newest`, only the most recent one stays in the queue.
//! - **Q7** An operator can *promote* a waiter, which moves it to the head of the queue and exempts it from freezes.
//!   The other waiters are notified, and the operator can remove the overtaken ones in the same step. A ticket that
//!   moves to the tail (Q2) loses its promotion.
//!
//! ## Grants
//!
//! - **G1** No event, reply or read exposes an uncommitted change.
//! - **G2** The holders of a key are always compatible with each other. Each hold has its own fencing token, and a
//!   key's tokens strictly increase, even across restarts.
//! - **G4** If a hold ends without its client unlocking it, the client is told why, provided that it is reachable.
//! - **G5** The outcome of a hold (such as success or failure) is passed to the next holder if that ticket was already
//!   queued when the hold ended.
//! - **G6** Each semaphore holder gets a `permit_slot` that is below the capacity and unique among the key's holders.
//! - **G7** A holder can declare itself *at work* (inside its critical section) until it detaches the lock. During that
//!   time, an unlock with `outcome_if_detached` records a failure, whether or not the holder is connected. So does an
//!   unlock of a job with `once` or `sequence` whose outcome the application did not choose.
//!
//! ## Grant acknowledgements (G3, G8, G9, G10)
//!
//! A waiter may have died by the time its turn comes, so the client must acknowledge (ack) some grants. Until it does,
//! it may rely on the lock only for `ack_timeout` (1 s by default). If it misses the ack deadline, the server withdraws
//! the grant and grants the next ticket. The first matching row applies:
//!
//! | Rule | Condition | Ack deadline | Persisted as |
//! |---|---|---|---|
//! | | The request did not wait, or is not on a session. | No ack needed | Acked |
//! | **G10** (*brief* grant) | It asks for *additional permits*. | `ack_timeout` | Unacked, unless G8 also matches |
//! | **G9** (*final* grant) | It is *short* and *simple*, and its session is *responsive*. | No ack needed | Acked |
//! | **G8** | It is *short*, and the store is not shared between servers. | Same as G3 | Acked |
//! | **G3** | Any other request. | `ack_timeout` + `ack_patience` | Unacked |
//!
//! The conditions depend on the session's *idle time*, which is the time since its last message, and on the request's
//! *retention*, which is its TTL or its `GRACE` period, whichever is longer.
//!
//! - *Additional permits*: the session already holds permits of this key under the same owner, and the request asks for
//!   permits, sets `queues_again` and is not a job, `newest` or promoted. A session whose idle time is at most
//!   `ack_timeout` / 50 is exempt if it has sent a message since its latest grant of the key, or if a holder outside
//!   the session owes no ack. Each of these lookups checks at most 64 holders.
//! - *Short*: retention plus `lock_delay` is at most 60 s, and so is `min_hold`.
//! - *Simple*: the request is not a job, and does not use `newest`, `min_hold`, `lock_delay` or the `LEASE` policy.
//! - *Responsive*: the session accepts final grants, and its idle time exceeds neither `ack_timeout` nor a quarter of
//!   the TTL. If retention is over 10 s, `ack_timeout` / 50 replaces `ack_timeout`. Here, `max_hold` caps both the TTL
//!   and the retention.
//!
//! `ack_patience` applies only while the stream is open, and never extends the deadline beyond the lease (G3). A grant
//! that was persisted as acked gets its full lease after a recovery, even if the ack never arrived (G8). If a session
//! sends nothing between a brief grant and its withdrawal, its other waiters that match G10 are dropped when their turn
//! comes, until the session sends another message.
//!
//! A session can opt in to *turn notices*, which ask its client for a message. When a ticket first becomes the next
//! waiter for a held key, it gets a notice if its grant would be final only with such a message. Its turn is expected
//! after the key's mean hold time, divided by the number of holders for a semaphore. It gets no notice if that wait
//! exceeds the allowed idle time by over 0.5 s, if its session holds the key, or during a freeze or a pause. The caller
//! repeats the notice for those 0.5 s.
//!
//! ## Leases and timeouts
//!
//! - **T1** A hold expires with its lease, even if the timer has not fired yet. A lease's expiry never moves backward.
//!   Leases that ran out while the server was stalled get another half TTL.
//! - **T2** A client may rely on any lease that the server sent in response to one of its messages. Only an unlock, an
//!   operator or, with `RELEASE`, closing the stream can end the hold earlier. On a plain stream, a grant's lease counts
//!   only with the default policy, with `LEASE`, or with `GRACE` if nothing but renewals keeps the hold (T6).
//! - **T3** `on_disconnect` determines how long a request outlives its stream.
//! - **T4** A recovery restarts every lease in full, and gives clients `recovery_grace` to resume requests that depend
//!   on a stream. If a client sent nothing during an entire period in which a server was active, that period is
//!   deducted. `min_hold`, `max_hold`, lock delays and wait timeouts do not restart: they count the time during which a
//!   server was active, but not downtime. If the recovered holders of a key conflict, they lose their locks, and the
//!   key stays blocked until their leases would have expired.
//! - **T5** After a lock is lost, the key blocks incompatible requests for its `lock_delay`. However a hold ends, the
//!   key also stays locked until `min_hold` has elapsed since the grant, unless the client cancelled the request before
//!   the grant was sent. A recovered grant counts as sent, because the store does not record whether it was.
//! - **T6** A client can ask that only its own messages keep its hold alive, because an open stream may prove only that
//!   a proxy is running.
//! - **T7** An unlock on behalf of a dead client ends the request as disconnected, regardless of `on_disconnect`.
//! - **T8** A *manual* hold is taken by an operator and has no client. It queues like a connected request, and is
//!   released at a fixed time as if by an unlock. Clients can neither renew nor unlock it.
//! - **T9** When operators ask a holder to release its lock, the earliest deadline applies until the hold ends, even
//!   across restarts. A client that resumes the hold is told again. A run that stops for this reason records the operator.
//! - **T10** If failover is impossible, a renewal does not wait for pending commits, provided that it changes no record
//!   and that a recovery from the committed record would give the hold at least the same lease.
//! - **T11** With the *default* policy, a hold lasts until one TTL after its client's last sign of life: a renewal, or a
//!   stream that keeps the hold alive (T6). After such a stream, that is the longest TTL that the hold has had. It ends
//!   with its stream only if no client can have received the grant. A waiter leaves the queue with its stream, or earlier
//!   if its call's deadline is near, so that it is not granted just as it gives up. The policy is stored as `RELEASE`,
//!   which a recovery keeps for a lease (T4), and each retry reapplies it.
//!
//! ## Request identity and reentrancy
//!
//! - **C1** A request is identified by its key, owner and request ID. A retry attaches to the existing ticket and
//!   replaces its stream. Once the request has lost the lock or left the queue, retries get that same result for
//!   `request_memory`. A retry counts as a new request if the waiter was removed after a disconnect or by R2, or if the
//!   hold expired or was disconnected while in doubt (S3).
//! - **C2** If the owner already holds the key, `same_owner` determines whether a new request waits, is rejected, or
//!   reenters the lock as an additional *claim* on the same hold.
//! - **C3** A request with `detect_deadlock` is rejected if it would create a cycle of owners waiting for each other.
//!   The cycle can span shards (see [`deadlock`](crate::deadlock)).
//! - **C4** The shard remembers unlocks that carry no request ID, for two purposes. A retry with the same `unlock_id`
//!   gets the same reply for `request_memory`. A holder that was at work (G7) learns of the unlock if it reconnects
//!   within its lease plus `request_memory`.
//!
//! ## Jobs
//!
//! A *job* is a request whose result the server records.
//!
//! - **R1** The step that ends a job's hold records it as a *run*. A reentrant claim cannot overwrite a failure. Runs
//!   have their own budget; when it is exceeded, the identity that uses the most has its oldest run evicted.
//! - **R2** A request with `once` is never granted while the shard retains a successful run with the same key and ID.
//! - **R3** A request with `sequence` is rejected if one with a higher number is waiting, holds the key or has
//!   succeeded.
//! - **R4** A job rejected by R2, R3 or Q6 is recorded as a *skip*, with its cause. Skips never evict runs.
//! - **R5** An operator can clear the `once` ID of a successful run or lower its `sequence`. R2 and R3 then use the
//!   corrected run, even after the key moves to another partition.
//! - **R6** Any other job that ends without a run is recorded as a *miss*, with its cause. Misses never evict skips. A
//!   retry replaces the miss recorded for the same request.
//! - **R7** A successful `once` ID is *protected* until its key has been used on two later days without a request for
//!   it, or has been idle for 35 days. R1 neither counts nor evicts a protected ID or its key. An ID that causes a skip
//!   on a later day is also *pinned*, if it fits under the ceilings on protected IDs per key and per shard. At a
//!   ceiling, an unpinned ID loses its protection: the oldest of the largest key of the largest identity. If pinned IDs
//!   alone fill a ceiling, new IDs of the key are rejected; for the shard's ceiling, only if the key has at least
//!   `ids_per_key_max` of them.
//!
//! ## Freezes
//!
//! A *freeze* lets an operator suspend grants for a key or prefix.
//!
//! - **F1** On a frozen key, only promoted tickets are granted. Holders can still renew and reenter, and waiters keep
//!   their queue positions.
//! - **F2** A freeze expires at a fixed time. A recovery computes the remaining time from the wall clock, capped at the
//!   freeze's full duration.
//!
//! ## Pools
//!
//! A *pool* is a semaphore whose permits are named or numbered *members*. An operator can take members out of service.
//!
//! - **M1** A holder gets exclusive use of one member per permit. A request is granted if its permits and those in use
//!   fit into the pool, not counting free members that are out of service. A removed member that is still held counts
//!   as in use only in a numbered pool. The request's own capacity only limits which slots it accepts; if necessary, a
//!   free named member moves to a vacant slot below that capacity.
//! - **M2** Changing a pool never ends a hold, and members that become available are granted immediately. A member
//!   never has two holders, even if it is removed and added again. Nor does that return it to service.
//! - **M3** A grant picks the member that has been free the longest, even after a recovery.
//!
//! ## Stores with background fsync
//!
//! - **S1** A step's reply and events may be sent before its fsync only if all its effects expire within a configured
//!   bound, and it ends no hold except by an unlock with that hold's request ID. A power loss may drop such a step, but
//!   only together with all later steps.
//! - **S2** After such a loss, the shard pauses grants for the length of that bound.
//! - **S3** A recovered hold whose unlock may have been lost is *in doubt* until its client renews or resumes it. Until
//!   then, no other request can confirm the hold, such as a retry, a re-entry or a token check. A client that resumes a
//!   hold whose grant was lost is told that it does not hold the lock. After a store rollback, which can lose any kind
//!   of step, this applies to all tickets except manual holds.
//!
//! # Tests
//!
//! Most rules have an example script named after them in this crate's `tests/rules/scripts`, such as
//! `q1_queue_order.txt`. The others have Rust tests in `tests/rules`:
//!
//! | Rules | File |
//! |---|---|
//! | G7, C4 | `token_unlocks.rs` |
//! | G8, T10 | `stored_leases.rs` |
//! | G9 | `sessions.rs`, `turn_notices.rs`, `session_invariants/` |
//! | G10 | `additional_permits.rs`, `session_invariants/` |
//! | T2 | `promises.rs` |
//! | T8 | `manual.rs` |
//! | T9 | `revokes.rs` |
//! | C3 | `deadlocks.rs` |
//! | R6 | `jobs/records.rs` |
//! | R7 | `jobs/protection.rs`, `jobs/protection_model.rs`, `jobs/workload.rs` |
//! | S1, S2, S3 | `unsynced.rs` |
//!
//! # Files
//!
//! | File | Contents | Rules |
//! |---|---|---|
//! | `state/mod.rs` | keys, tickets, claims, holds and waits | |
//! | `state/ack.rs` | the acknowledgement table, and the state that it gives a hold | G3, G8 to G10 |
//! | `state/queue.rs`, `ticket_list.rs` | waiter and holder lists | |
//! | `state/lookup.rs`, `hash_index.rs` | key and request lookup | C1 |
//! | `state/timer_heap.rs` | timers, ordered by deadline | |
//! | `state/freeze_index.rs` | freeze lookup by key | F1 |
//! | `state/pool_state.rs` | free pool members | M3 |
//! | `state/run_memory.rs`, `fair_budget.rs` | run history and eviction | R1 |
//! | `state/key_runs.rs` | one key's runs and their indexes | R1, R7 |
//! | `state/protection_budget.rs` | the shard's ceiling on protected IDs | R7 |
//! | `state/skip_memory.rs` | recent skips and misses per key | R4, R6 |
//! | `state/unlock_memory.rs` | recent unlocks by token | C4 |
//! | `rules/misses.rs` | recording misses | R6 |
//! | `rules/lock.rs` | new requests and retries | Q1, Q5, C1, C2 |
//! | `rules/grant.rs` | making and withdrawing grants | Q1, Q2, G2, G3, G5 |
//! | `rules/ack_conditions.rs` | the conditions in the acknowledgement table | G8, G9 |
//! | `rules/additional_permits.rs` | grants to a session that already holds permits | G10 |
//! | `rules/turn_notices.rs` | asking the next waiter for a message | G9 |
//! | `rules/release_step.rs` | emitting events after a commit | G1 |
//! | `rules/lease.rs` | starting and renewing leases | T1, T2, T6 |
//! | `rules/stored_lease.rs` | renewals that need no commit | G8, T10 |
//! | `rules/hold_end.rs` | when and why a hold ends | T1 to T3, T8, G3 |
//! | `rules/timers.rs` | lease expiry and other deadlines | T1 to T3 |
//! | `rules/end.rs` | removing holders and waiters | Q2, Q4, G4, G5, T7 |
//! | `rules/disconnect.rs` | disconnects | T3, T11 |
//! | `rules/lock_delay.rs` | keeping a key locked after a hold | T5 |
//! | `rules/ended_requests.rs` | results retained for retries | C1 |
//! | `rules/token_unlocks.rs` | detached locks and third-party unlocks | G7, C4 |
//! | `rules/runs.rs` | recording runs | R1 |
//! | `rules/jobs.rs` | skipping jobs | Q6, R2 to R4 |
//! | `rules/protected_ids.rs` | renewing the protection of IDs, and rejecting new ones | R7 |
//! | `rules/recover.rs` | rebuilding a shard from its records | T4 |
//! | `rules/revokes.rs` | revoke deadlines | T9 |
//! | `rules/unsynced.rs` | steps that need no fsync, and the pause after a power loss | S1 to S3 |
//! | `operators/manual.rs` | manual holds | T8 |
//! | `operators/freezes.rs` | freezes | F1, F2 |
//! | `operators/pools.rs` | pool definitions | M2 |
//! | `operators/members.rs` | assigning permit slots and pool members | G6, M1, M3 |
//! | `operators/corrections.rs` | corrected runs, and runs from other partitions | R5 |
//! | `operators/promotions.rs` | promotions | Q7 |
//! | `reads/view.rs` | key and token state | |
//! | `reads/survey.rs` | the longest holds and waits | |
//! | `reads/availability.rs` | whether a key or pool is available | |
//! | `scan.rs` | the public [`scan`] module, which reads many keys without copying them | |
//! | `invariants.rs` | invariant checks for tests | |
//!
//! # How a step runs
//!
//! [`Shard::apply`] fires the timers that are due, then runs the command. Code that changes a ticket calls
//! `mark_dirty`, so that the ticket's record is written once, at the end of the step. Code that frees a key or changes
//! its queue calls `grant_waiters`, which grants every eligible ticket.
//!
//! Invariant: no eligible waiter is left stranded. After each step, one of these is true for every key with waiters:
//! - The ticket at the head conflicts with a holder or lock delay, the pool has no member for it, or the key is frozen.
//! - Grants are paused after possible data loss (S2).
//! - The client at the head is disconnected, and a timer is set to skip it.
//! - The key is in `grant_backlog`, because it has more pending grants than fit into one step.

#![expect(
    clippy::indexing_slicing,
    reason = "indexes come from the shard's own lists and maps, and `check_invariants` tests that they are valid"
)]

mod invariants;
mod operators;
mod reads;

mod rules;
pub mod scan;
mod state;
#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

use crate::command::{Command, Reply};
use crate::config::Config;
use crate::output::{Effect, Event, KeyEvent, KeyEventKind, PendingRevoke, Step, StepLength};
use crate::record::{ActivePeriod, Change};
use crate::recovery::Loss;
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
    /// The last number issued for a ticket, token or record.
    counter: u64,
    /// A floor for the counter: every new number is greater than this value (P3).
    numbers_after: u64,
    /// The highest number that may be issued. A `Change::Mark` raises it before a higher number is used (G2).
    mark: u64,
    /// The initial value of this store's counter. Every number ever issued is greater.
    base: u64,
    period: ActivePeriod,
    /// The ticket created by the current command. If it is granted within the same step, it did not have to wait.
    created_ticket: Option<TicketIndex>,
    /// All holders, in grant order.
    holds: TicketList<ALL_HOLDS>,
    manual_tickets: BTreeSet<TicketIndex>,
    revokes: BTreeMap<Token, PendingRevoke>,
    runs: RunMemory,
    skips: SkipMemory,
    misses: SkipMemory,
    freezes: Freezes,
    pools: HashMap<Arc<str>, PoolState, FixedState>,
    /// The further members of each hold or lock delay that occupies several permits of a pool.
    further_members: BTreeMap<Token, StoredMembers>,
    job_tickets: usize,
    /// The wall-clock time in Unix seconds, used to timestamp runs.
    unix_seconds: u64,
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

/// How far ahead of the counter the mark is set, so that few commits have to raise it.
const MARK_AHEAD: u64 = 4096;
/// Replaces `MARK_AHEAD` with background fsync. It is larger because raising the mark needs an fsync, which delays
/// requests on all shards.
const UNSYNCED_MARK_AHEAD: u64 = 65_536;

impl Shard {
    /// Fires the timers that are due, runs the command, and appends the step to `steps`. The caller commits what
    /// [`Step::take_changes`] returns and calls [`Shard::release`] before it sends the reply.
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
                within,
            } => Reply::ForceUnlock(self.force_unlock(&key, token, by, message, within, step)),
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

    /// Returns true if the request is waiting or holds the lock, so that a retry would attach to its ticket instead of
    /// creating a new one.
    #[must_use]
    pub fn has_ticket(&self, spec: &LockSpec) -> bool {
        self.find_request(self.identity_of(spec)).is_some()
    }

    /// Returns an upper bound on the tickets and tokens that this shard has issued.
    #[must_use]
    pub fn last_number(&self) -> u64 {
        self.counter
    }

    /// Makes all future tickets and tokens greater than `number`, which another partition may have issued for one of
    /// this shard's keys (P3).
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

    /// Writes the record of each dirty ticket once, however often the ticket changed during the step.
    fn write_records(&mut self, step: &mut Step) {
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

    /// Schedules the ticket's record to be written at the end of the current step.
    fn mark_dirty(&mut self, index: TicketIndex) {
        let ticket = &mut self.tickets[index];
        if !ticket.is_dirty {
            ticket.is_dirty = true;
            self.dirty_tickets.push(index);
        }
    }

    /// Returns a new number for a ticket, token or record. If the number exceeds the mark, the same step raises the
    /// mark (G2).
    fn next_number(&mut self, step: &mut Step) -> u64 {
        self.counter = self.counter.max(self.numbers_after) + 1;
        // Bound: clients may store these numbers as doubles, which represent integers exactly up to 2^53.
        assert!(
            self.counter < 1 << 53,
            "the shard has run out of ticket numbers and fencing tokens (the limit is 2^53)"
        );
        if self.counter > self.mark {
            let ahead = match self.config.unsynced_lease_max {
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

    /// Adds an event to the step for every stream attached to the ticket.
    fn push_to_claims(&self, index: TicketIndex, event: impl Fn() -> Event, step: &mut Step) {
        self.push_to_subscribers(index, event, |_| true, step);
    }

    /// Like `push_to_claims`, but only for the streams that have subscribed to the event.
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
            Self::push_event(step, stream.id, ticket.id, event());
        }
    }

    /// Adds a `KeyEvent` about the ticket to the step, for the key's watchers, metrics and logs.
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
            is_job: ticket.job.is_some(),
            finished: None,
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
