//! The output of a shard: steps with changes to persist and events to send, and the views that reads return.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::cause::Cause;
use crate::control::{ActiveFreeze, Member, Pool, Promotion};
use crate::deadlock::DeadlockStep;
use crate::job::{Job, JobRecord, Run};
use crate::record::{Change, NumberedRecord, Revoke};
use crate::types::{LockSpec, LostReason, Outcome, RefusedReason, StreamId, TicketId, Time, Token};

/// The output of the commands that have not been released yet. Each command appends one step, and the buffers are
/// reused.
///
/// First commit everything that [`take_changes`](Self::take_changes) returns, atomically. Then release the step, and
/// then send the command's reply.
#[derive(Debug)]
pub struct Step {
    /// The changes to persist before anything else of this step becomes visible (G1).
    pub changes: Vec<Change>,
    /// The `now` of the latest step.
    pub(crate) now: Time,
    /// Returns the Unix time in seconds. Only jobs need it, so a plain lock does not pay for reading it.
    pub(crate) wall_clock: fn() -> u64,
    /// The events to send, in this order.
    pub(crate) effects: VecDeque<Effect>,
    /// The leases that start when the step is released, one for each grant that it reports.
    pub(crate) lease_starts: VecDeque<LeaseStart>,
    /// The streams that get a turn notice when the step is released (G9).
    pub(crate) turn_notices: VecDeque<StreamId>,
    /// One entry for each step that has not been released yet, oldest first.
    pub(crate) lengths: VecDeque<StepLength>,
    /// The number of tickets that were granted in the latest step. Bound: `batch_max`.
    pub(crate) grant_count: usize,
    /// With background fsync: true if the latest step must wait for its fsync before it is released (S1).
    pub(crate) needs_sync: bool,
}

/// A lease that starts when its grant is sent.
#[derive(Debug)]
pub(crate) struct LeaseStart {
    pub ticket: TicketId,
    pub ttl: Duration,
}

/// How many of the effects, lease starts and turn notices accumulated in a [`Step`] belong to one individual step.
#[derive(Debug, Default)]
pub(crate) struct StepLength {
    pub effects: usize,
    pub lease_starts: usize,
    pub turn_notices: usize,
}

impl Step {
    /// Creates an output without steps. `wall_clock` timestamps the job history, in Unix seconds.
    #[must_use]
    pub fn new(wall_clock: fn() -> u64) -> Self {
        Self {
            changes: Vec::new(),
            now: Time::default(),
            wall_clock,
            effects: VecDeque::new(),
            lease_starts: VecDeque::new(),
            turn_notices: VecDeque::new(),
            lengths: VecDeque::new(),
            grant_count: 0,
            needs_sync: false,
        }
    }

    pub(crate) fn unix_seconds(&self) -> u64 {
        (self.wall_clock)()
    }

    /// Returns true if the store must fsync all changes so far before the latest step is released, even if that step
    /// has no changes of its own. Always false unless
    /// [`Config::unsynced_lease_max`](crate::Config::unsynced_lease_max) is set.
    #[must_use]
    #[inline]
    pub fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Removes the first `count` changes for a commit.
    pub fn take_changes(&mut self, count: usize) -> Vec<Change> {
        // Usually that is all of them, and a single bulk copy is faster than moving each change.
        if count == self.changes.len() {
            self.changes.split_off(0)
        } else {
            self.changes.drain(..count).collect()
        }
    }

    pub(crate) fn put_record(&mut self, record: NumberedRecord) {
        self.changes.push(Change::PutNumbered(record));
    }

    /// Deletes the [`NumberedRecord`] with this number.
    pub(crate) fn delete_record(&mut self, number: u64) {
        self.changes.push(Change::DeleteNumbered(number));
    }

    /// Returns the streams that get a turn notice from the next step to be released (G9). Send the notices just before
    /// releasing that step, because releasing it discards them.
    #[inline]
    pub fn next_turn_notices(&self) -> impl Iterator<Item = StreamId> {
        let count = self.lengths.front().map_or(0, |length| length.turn_notices);
        self.turn_notices.iter().take(count).copied()
    }

    /// Returns the streams that will receive a grant from the latest step.
    pub fn granted_streams(&self) -> impl Iterator<Item = StreamId> {
        let first = self.effects.len() - self.lengths.back().map_or(0, |length| length.effects);
        self.effects.range(first..).filter_map(|effect| match effect {
            Effect::Push {
                stream,
                event: Event::Granted(_),
                ..
            } => Some(*stream),
            _ => None,
        })
    }
}

/// An action for the caller to perform once the step's changes are committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send an event to a stream that is attached to a ticket.
    Push {
        stream: StreamId,
        ticket: TicketId,
        event: Event,
    },
    /// Send an event to the watchers of the key, and update metrics and logs.
    Publish(KeyEvent),
}

/// The state of a pool, as returned by reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolView {
    pub pool: Arc<Pool>,
    /// See [`Shard::pool_version`](crate::Shard::pool_version).
    pub version: u64,
    /// The number of members that are neither in use nor out of service.
    pub free: usize,
    /// The number of members, including removed members that are still in use.
    pub members_total: usize,
    /// The members that the caller has selected.
    pub members: Vec<MemberView>,
    /// The key's state, with its first waiters but without its holders.
    pub key: KeyView,
    /// How many members a request could be granted now.
    pub available: usize,
    /// The first holder of an exclusive or shared lock on the key. Such a lock blocks all members.
    pub whole_holder: Option<HolderView>,
}

/// Whether a request would be granted now, and if not, why. Assumes a request for one permit if the key has a pool, and
/// an exclusive request otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Availability {
    #[default]
    Free,
    Held,
    /// Other tickets are ahead in the queue.
    Waiters,
    LockDelay,
    Frozen,
    /// All of the pool's members are out of service, or the first waiter needs more members than are in service.
    TooFewMembers,
    /// The key is being moved to another partition. The shard cannot know this, so only the caller sets it.
    Moving,
    /// Grants are paused because the server may have lost locks (S2).
    Paused,
}

/// The result of [`Shard::promote`](crate::Shard::promote).
#[derive(Clone, Debug)]
pub struct Promoted {
    pub promotion: Arc<Promotion>,
    /// True if the ticket holds the lock now.
    pub is_held: bool,
    /// The first few waiters that joined the queue before the promoted ticket, excluding manual holds.
    pub overtaken: Vec<WaiterView>,
    pub overtaken_total: usize,
    /// The number of overtaken tickets that were removed.
    pub skipped_total: usize,
}

/// The state of a pool member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub member: Member,
    pub holder: Option<HolderView>,
    /// True if the member has a holder or a lock delay.
    pub is_taken: bool,
}

/// An event for a stream that is attached to a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Queued(Queued),
    Granted(Granted),
    /// Other clients are waiting for the lock that this client holds.
    Contended {
        /// The number of tickets in the queue.
        waiters: u64,
    },
    /// The lease is about to expire.
    Expiring {
        /// The time until the lease expires.
        left: Duration,
    },
    /// An operator asks the holder to release the lock.
    RevokeRequested {
        /// The time until the hold ends.
        left: Duration,
        by: Arc<str>,
        message: Arc<str>,
    },
    /// The hold has ended without an unlock (G4). This is the last event of the stream.
    Lost {
        /// The token, which is no longer valid.
        token: Token,
        reason: LostReason,
    },
    /// The request has ended without a grant. This is the last event of the stream.
    Refused(Refused),
    /// The hold was unlocked. This is the last event of the stream.
    Unlocked,
    /// A newer stream has attached to the same request (C1). This is the last event of the stream.
    Superseded,
}

/// The state of a waiting ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queued {
    pub ticket: TicketId,
    /// The number of tickets ahead in the queue.
    pub position: u64,
    /// The number of current holders.
    pub holders: u64,
    /// The estimated remaining wait, based on recent holds of the key or on the end of a grant pause.
    pub eta: Option<Duration>,
    pub reason: WaitReason,
    /// The key's latest promotion since the ticket joined the queue, which may be its own (Q7).
    pub promotion: Option<Arc<Promotion>>,
    /// The key's oldest holder.
    pub holder: Option<Box<HolderView>>,
}

/// The reason why a ticket is waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The ticket is at the head of the queue, and the lock is held in an incompatible mode.
    Held,
    /// Other tickets are ahead in the queue.
    Queue,
    /// The ticket is at the head of the queue, and a previous holder's lock delay has not expired yet (T5).
    LockDelay,
    /// The key is frozen, and the ticket is not promoted (F1). This takes precedence over all other reasons.
    Frozen(ActiveFreeze),
    /// Grants are paused because the server may have lost locks (S2).
    Paused,
}

/// The state of a granted ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Granted {
    pub ticket: TicketId,
    /// The fencing token, which is greater than every earlier token of the key (G2).
    pub token: Token,
    /// The smallest token that is currently valid for the key.
    pub lowest_valid: Token,
    /// The length of the lease, which never exceeds `max_hold_left`.
    pub ttl: Duration,
    /// The number of claims on the hold (C2).
    pub claims: u32,
    /// The time that the ticket spent in the queue.
    pub waited: Duration,
    /// The result that the previous holder left (G5).
    pub previous_outcome: Outcome,
    /// The time left until `max_hold` is reached, if the request set it.
    pub max_hold_left: Option<Duration>,
    /// For a semaphore: a number below the capacity that is unique among the key's holders (G6).
    pub permit_slot: Option<u32>,
    /// The names of the assigned members (M1), or `None` if the key has no pool.
    pub members: Option<Box<[Arc<str>]>>,
    /// True for a grant after a wait that needs no ack (G9).
    pub is_final: bool,
}

/// Why a request ended without a grant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub reason: RefusedReason,
    /// Set for `WouldWait`, `WaitTimeout` and `Deadlock`. It is not persisted, so a retry may not get it.
    pub obstacle: Option<Obstacle>,
    pub cause: Option<Arc<Cause>>,
}

impl Refused {
    #[must_use]
    pub const fn new(reason: RefusedReason) -> Self {
        Self::because(reason, None)
    }

    #[must_use]
    pub const fn because(reason: RefusedReason, cause: Option<Arc<Cause>>) -> Self {
        Self {
            reason,
            obstacle: None,
            cause,
        }
    }
}

/// Why a request would have to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A holder with an incompatible mode.
    Holder(Box<HolderView>),
    /// A ticket that is ahead in the queue.
    Waiter(Box<WaiterView>),
    /// The lock delay of an ended hold (T5).
    LockDelay {
        /// The time until the lock delay expires.
        left: Duration,
    },
    /// A freeze, a grant pause, or pool members that are out of service.
    Operator {
        /// The operator who froze the key or defined its pool, or `server` for a grant pause.
        by: Arc<str>,
        message: Arc<str>,
    },
    /// The cycle of owners that would wait for each other, starting with the rejected request's owner (C3).
    Deadlock(Arc<[DeadlockStep]>),
}

/// The state of a holder, as returned by reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderView {
    pub spec: Arc<LockSpec>,
    pub ticket: TicketId,
    pub token: Token,
    /// The number of claims on the hold (C2).
    pub claims: u32,
    /// The time since the grant. A recovery takes it from the store.
    pub held: Duration,
    /// The remaining lease. If the server renews the lease itself, this is its full length.
    pub lease_left: Duration,
    /// The same number as in [`Granted::permit_slot`].
    pub permit_slot: Option<u32>,
    /// True if the shard was recovered after the grant and has received no message from the client since.
    pub recovered: bool,
    /// True if a stream is attached to the ticket.
    pub connected: bool,
    /// The time since the client's last sign of life. `None` if `connected` or `recovered` is true.
    pub last_heard: Option<Duration>,
    /// If the grant has not been acknowledged, the time until it is withdrawn (G3).
    pub withdrawn_in: Option<Duration>,
    /// The names of the assigned pool members (M1).
    pub members: Vec<Arc<str>>,
    pub job: Option<Arc<Job>>,
    pub promotion: Option<Arc<Promotion>>,
}

/// The state of a waiter, as returned by reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterView {
    pub spec: Arc<LockSpec>,
    pub ticket: TicketId,
    /// The number of tickets ahead in the queue.
    pub position: u64,
    /// The time since the ticket joined the queue. A recovery takes it from the store.
    pub waited: Duration,
    /// True if a stream is attached to the ticket.
    pub connected: bool,
    pub job: Option<Arc<Job>>,
    pub promotion: Option<Arc<Promotion>>,
}

/// The state of a key, as returned by reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyView {
    pub key: Arc<str>,
    /// The holders with the lowest tokens, at most 1,000.
    pub holders: Vec<HolderView>,
    /// The total number of holders.
    pub holders_total: u64,
    /// True if the `caller` passed to `Shard::get` holds the key.
    pub is_held_by_caller: bool,
    /// The first waiters in queue order, up to the requested number.
    pub waiters: Vec<WaiterView>,
    /// The total number of waiters.
    pub waiters_total: u64,
    /// The capacity, if the key has a pool or semaphore tickets.
    pub capacity: Option<u32>,
    /// The time until the key's last lock delay expires (T5).
    pub lock_delay_left: Option<Duration>,
    /// The token of the hold that left that lock delay behind.
    pub lock_delay_token: Option<Token>,
    /// The outcome for the next holder (G5).
    pub pending_outcome: Option<Outcome>,
    pub availability: Availability,
    pub freeze: Option<ActiveFreeze>,
    pub has_pool: bool,
    pub jobs: JobRecord,
}

/// A hold whose client an operator has asked to release the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRevoke {
    pub key: Arc<str>,
    pub ticket: TicketId,
    pub revoke: Revoke,
    pub deadline: Time,
}

/// The state of a fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenView {
    /// The holder with this token, if it is valid.
    pub holder: Option<HolderView>,
    /// The lowest valid token of the key.
    pub lowest_valid: Option<Token>,
}

/// A change to a lock, for watchers, metrics and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    pub kind: KeyEventKind,
    /// The request that the event is about, including its key and owner.
    pub spec: Arc<LockSpec>,
    pub ticket: TicketId,
    /// The token, if the ticket holds the lock or its hold has just ended.
    pub token: Option<Token>,
    /// The length of the queue after this event.
    pub waiters: u64,
    /// True if the request is a job (R1).
    pub is_job: bool,
    /// Set if the event ends the hold of a job (R1).
    pub run: Option<Arc<Run>>,
}

/// The kinds of [`KeyEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyEventKind {
    /// A ticket has joined the queue and has to wait.
    Queued,
    /// A ticket has become a holder.
    Granted {
        /// The time in the queue, or `None` if the ticket did not have to wait.
        waited: Option<Duration>,
        /// True if the end of another hold made this grant possible.
        handoff: bool,
    },
    /// A hold was unlocked.
    Released {
        /// The duration of the hold.
        held: Duration,
        /// The result that the holder has reported.
        outcome: Outcome,
    },
    /// A hold has ended without an unlock.
    Lost {
        reason: LostReason,
        /// The duration of the hold.
        held: Duration,
    },
    /// A ticket has left the queue without a grant.
    Left {
        refused: Refused,
        /// The time in the queue.
        waited: Duration,
        /// True if a freeze blocked the ticket at that time (F1).
        was_frozen: bool,
    },
    /// A grant was withdrawn because it was not acknowledged (G3), and its ticket is waiting again.
    Withdrawn,
}
