//! The records that a store persists for a shard: one per ticket, remembered ended request, pending outcome and lock
//! delay, and the [`NumberedRecord`]s of jobs, freezes and pools.
//!
//! These records contain durations instead of timestamps, because a monotonic clock does not survive a restart (T4).
//! The exceptions are wall-clock times, as in [`Revoke`], and *active periods*, the spans of time during which a server
//! was active.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use smallvec::SmallVec;

use crate::cause::Cause;
use crate::control::{FreezeRecord, FurtherMembers, MemberRelease, Pool, Promotion};
use crate::job::{Job, PackedRun, UnrunJob};
use crate::types::{EndReason, LockSpec, Mode, Outcome, RequestId, TicketEnd, TicketId, Token};

/// A change to the records of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the mark, an upper bound on all tickets and tokens. The shard raises it before issuing a higher number
    /// (G2).
    Mark(u64),
    /// Inserts the record, or replaces the one with the same `ticket`.
    PutTicket(Box<TicketRecord>),
    /// Deletes the ticket's record. The store retains the most recent ends as the keys' history.
    DeleteTicket {
        ticket: TicketId,
        end: TicketEnd,
        /// Why a waiter left the queue without a grant.
        cause: Option<Arc<Cause>>,
    },
    /// Inserts the record of an ended request. Its `number` is new.
    PutEnd(EndRecord),
    /// Deletes the end record with this number.
    DeleteEnd(u64),
    /// Inserts the record, or replaces the one with the same `key`.
    PutOutcome(OutcomeRecord),
    /// Deletes the outcome record of this key.
    DeleteOutcome(Arc<str>),
    /// Inserts the record of a lock delay. Its `token` is new.
    PutDelay(DelayRecord),
    /// Deletes the record of the lock delay left by the hold with this token.
    DeleteDelay(Token),
    /// Inserts the record, or replaces the one with the same [number](NumberedRecord::number).
    PutNumbered(NumberedRecord),
    /// Deletes the [`NumberedRecord`] with this number.
    DeleteNumbered(u64),
}

/// The record of a waiter or holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketRecord {
    pub ticket: TicketId,
    /// The ticket's sort key in the queue. Equals `ticket` unless the ticket has been moved to the tail (Q2).
    pub order: u64,
    pub spec: Arc<LockSpec>,
    /// The length of the lease: the longest TTL of all claims.
    pub ttl: Duration,
    /// The requests that share this ticket. A waiter has exactly one; each re-entry adds one (C2).
    pub claims: SmallVec<ClaimRecord, 1>,
    /// Only set for holders. It is boxed because most tickets of a long queue are waiters.
    pub hold: Option<Box<HoldRecord>>,
    /// The latest active period in which the client sent a message for this ticket or was granted the lock.
    pub seen_in: ActivePeriod,
    pub job: Option<Arc<Job>>,
    pub promotion: Option<Arc<Promotion>>,
}

impl TicketRecord {
    /// Returns true if the ticket has a time limit that continues across a recovery instead of restarting (T4): a
    /// waiter's timeout, a holder's `max_hold` or `min_hold`, or the expiry of a manual hold.
    #[must_use]
    #[inline]
    pub fn has_running_time(&self) -> bool {
        match self.hold {
            Some(_) => self.spec.max_hold.is_some() || !self.spec.min_hold.is_zero() || self.spec.is_manual,
            None => self.spec.wait_timeout.is_some(),
        }
    }

    /// Returns true if this record's time limits continue from `earlier`, a previous version of the record, and false
    /// if they start anew.
    #[must_use]
    pub fn continues_times_of(&self, earlier: &Self) -> bool {
        let token = |record: &Self| record.hold.as_ref().map(|hold| hold.token);
        if self.spec.is_manual {
            self.spec == earlier.spec
        } else {
            token(self) == token(earlier)
        }
    }
}

/// A record that outlives the tickets of its key, or has none. All kinds share the numbers of their shard's counter.
///
/// Keep the variants small. A store holds every run in this form, and a larger one would prolong a failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NumberedRecord {
    Run(Arc<PackedRun>),
    /// A skipped or missed job.
    Unrun(Arc<UnrunJob>),
    /// An unlock by token. Its `token` is the record number.
    Unlock(Arc<TokenUnlock>),
    Freeze(u64, Arc<FreezeRecord>),
    Pool(u64, Arc<Pool>),
    Release(u64, Arc<MemberRelease>),
    Members(u64, Arc<FurtherMembers>),
}

impl NumberedRecord {
    /// Returns the number that identifies this record within its shard.
    #[must_use]
    pub fn number(&self) -> u64 {
        match self {
            Self::Run(run) => run.number,
            Self::Unrun(skip) => skip.number,
            Self::Unlock(unlock) => unlock.token.0,
            Self::Freeze(number, _) | Self::Pool(number, _) | Self::Release(number, _) | Self::Members(number, _) => {
                *number
            }
        }
    }
}

/// Whether a claim's client has declared itself at work, that is, inside its critical section (C4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HolderState {
    /// The client does not report when it detaches a lock.
    #[default]
    Unstated,
    /// The client has not left its critical section, although it may have crashed.
    AtWork,
    /// The client has detached the lock, leaving it to whoever has the token.
    Detached,
}

/// The record of an unlock that identified the hold by its token alone, without the request ID (C4).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenUnlock {
    pub key: Arc<str>,
    /// The owner of the hold.
    pub owner: Arc<str>,
    /// The ID of the request that held the lock.
    pub request_id: Option<RequestId>,
    pub token: Token,
    /// The ID that identifies retries of the unlock.
    pub unlock_id: Option<RequestId>,
    /// True if a job ended as a failure because the application chose no outcome (G7).
    pub was_outcome_required: bool,
    /// How long the record is retained. This period restarts after a recovery.
    pub kept_for: Duration,
}

/// An operator's request that a holder release its lock within a given time (T9).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revoke {
    pub token: Token,
    /// The name of the operator.
    pub by: Arc<str>,
    pub message: Arc<str>,
    pub within: Duration,
    /// When the operator made the request, as wall-clock time since the Unix epoch. Used only for recovery.
    pub unix_time: Duration,
}

/// Identifies a period during which a server was active. The value is the total length of all earlier active periods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActivePeriod(pub Duration);

/// The record of a claim: one of the requests that share a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRecord {
    /// Same as the ticket's `spec`, unless this claim is a re-entry.
    pub spec: Arc<LockSpec>,
    /// The highest attach number received as of the last write of the ticket's record.
    pub attach_number: u64,
    /// The lease duration from the request, or from a later renewal that changed it.
    pub ttl: Duration,
    /// Always `Unstated` for a waiter.
    pub holder_state: HolderState,
}

/// The additional fields of a holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HoldRecord {
    pub token: Token,
    /// True if the client has not acknowledged the grant yet (G3), unless the grant is persisted as acked in advance
    /// (G8).
    pub unacked: bool,
    /// If the TTL has been shortened, the longest earlier lease, which the client may still rely on. Otherwise zero.
    pub longest_lease: Duration,
    /// The outcome sent with the grant (G5). If the grant is withdrawn, it is passed to the next holder.
    pub previous_outcome: Outcome,
    /// For a semaphore: the slot number, which is unique among the key's holders (G6).
    pub permit_slot: Option<u32>,
    /// For an unacknowledged grant: the highest ticket that may inherit `previous_outcome` if the grant is withdrawn
    /// (G5). `None` means the token minus one.
    pub outcome_last_ticket: Option<u64>,
    /// The job's outcome, if its own claim has ended but a re-entry still holds the lock (R1).
    pub job_outcome: Option<Box<Outcome>>,
    pub revoke: Option<Box<Revoke>>,
}

/// The record of a request that ended without an unlock. Retries of the request receive the same answer for
/// `request_memory` (C1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndRecord {
    /// Identifies this record within the shard.
    pub number: u64,
    pub key: Arc<str>,
    pub owner: Arc<str>,
    /// The request ID, if the request had one.
    pub request_id: Option<RequestId>,
    /// The token of the hold that ended. If the hold had several claims, only the first claim's record has it.
    pub token: Option<Token>,
    pub end: EndReason,
    /// Why a waiter left the queue without a grant.
    pub cause: Option<Arc<Cause>>,
}

/// The record of an outcome that the next holder of a key will receive (G5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeRecord {
    pub key: Arc<str>,
    pub outcome: Outcome,
    /// The highest ticket that may receive the outcome. Later tickets joined the queue after the previous hold ended.
    pub last_ticket: u64,
}

/// The record of a lock delay, which keeps a key locked after a hold has ended (T5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelayRecord {
    /// The token of the ended hold.
    pub token: Token,
    pub key: Arc<str>,
    /// The owner of the ended hold.
    pub owner: Arc<str>,
    pub mode: Mode,
    pub permit_slot: Option<u32>,
    /// The length of the delay. A recovery deducts the time during which a server was active.
    pub duration: Duration,
    /// The active period in which the delay started.
    pub started_in: ActivePeriod,
}

/// All records of a shard, as loaded from a store.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// The last value of [`Change::Mark`].
    pub mark: u64,
    /// The initial value of this store's counter. Every number ever issued is greater.
    pub base: u64,
    /// The waiters and holders, in any order.
    pub tickets: Vec<LoadedTicket>,
    /// The remembered ended requests, in any order.
    pub ends: Vec<EndRecord>,
    /// The pending outcomes, in any order.
    pub outcomes: Vec<OutcomeRecord>,
    /// The lock delays, in any order.
    pub delays: Vec<LoadedDelay>,
    /// The runs, freezes, pools and other numbered records, in any order.
    pub numbered: Vec<NumberedRecord>,
    /// The most recent active periods, oldest first. The last is the current period.
    pub periods: Vec<ActivePeriod>,
}

/// A ticket's record, with the times that the store has measured for it. A time that the store does not know is zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedTicket {
    pub record: TicketRecord,
    /// How long the ticket has been holding or waiting. Views and events report it, but no deadline depends on it.
    pub age: Duration,
    /// How long servers have been active since the ticket's time limits started. Must never exceed the time that has
    /// actually elapsed.
    pub spent: Duration,
}

/// A lock delay's record, with the time that the store has measured for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedDelay {
    pub record: DelayRecord,
    /// Like [`LoadedTicket::spent`].
    pub spent: Duration,
}
