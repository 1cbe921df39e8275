//! The records that a store keeps for a shard: one for each ticket, remembered end and pending outcome.
//!
//! Records contain durations but no points in time, because a monotonic clock does not survive a restart (T4). The
//! exceptions are a [`Revoke`], and active periods: the times between the start of a server and its end.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use smallvec::SmallVec;

use crate::cause::Cause;
use crate::control::{Freeze, FurtherMembers, MemberRelease, Pool, Promotion};
use crate::job::{Job, Run, Skip};
use crate::types::{LockSpec, LostReason, Mode, Outcome, RefusedReason, RequestId, TicketId, Token};

/// A change to the records of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the mark: tickets and tokens never exceed it. The shard raises it before it uses a higher number (G2).
    Mark(u64),
    /// Inserts the record, or replaces the one with the same `ticket`.
    PutTicket(Box<TicketRecord>),
    /// Deletes the record of this ticket. The store keeps the latest ends as the history of their keys.
    DeleteTicket(TicketId, TicketEnd),
    /// Inserts the record. Its `number` is new.
    PutEnd(EndRecord),
    /// Deletes the end record with this number.
    DeleteEnd(u64),
    /// Inserts the record, or replaces the one with the same `key`.
    PutOutcome(OutcomeRecord),
    /// Deletes the outcome record of this key.
    DeleteOutcome(Arc<str>),
    /// Inserts the record. Its `token` is new.
    PutDelay(DelayRecord),
    /// Deletes the record of the lock delay that this hold has left behind.
    DeleteDelay(Token),
}

/// The record of a waiter or holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketRecord {
    pub ticket: TicketId,
    /// Defines the position in the queue. It differs from `ticket` once the ticket was moved to the tail (Q2).
    pub order: u64,
    pub spec: Arc<LockSpec>,
    /// The length of the lease: the longest TTL of all claims.
    pub ttl: Duration,
    /// The requests that share this ticket. A waiter has exactly one; each re-entry adds one (C2).
    pub claims: SmallVec<[ClaimRecord; 1]>,
    /// Only set for holders. It is boxed because most tickets of a long queue are waiters.
    pub hold: Option<Box<HoldRecord>>,
    /// The latest active period in which the client has sent a message for this ticket, or was granted the lock.
    pub seen_in: ActivePeriod,
}

impl TicketRecord {
    /// Returns true if the ticket has a time from which a recovery deducts what has passed (T4).
    #[must_use]
    #[inline]
    pub fn has_running_time(&self) -> bool {
        match self.hold {
            Some(_) => self.spec.max_hold.is_some() || !self.spec.min_hold.is_zero() || self.spec.is_manual(),
            None => self.spec.wait_timeout.is_some(),
        }
    }

    /// Returns true if its times have started with an earlier version of this record, and false if they start with this
    /// one.
    #[must_use]
    pub fn continues_times_of(&self, earlier: &Self) -> bool {
        let token = |record: &Self| record.hold.as_ref().map(|hold| hold.token);
        if self.spec.is_manual() {
            self.spec == earlier.spec
        } else {
            token(self) == token(earlier)
        }
    }
}

/// A change for which the released [`Change`] has no variant. It is committed together with one of those.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Extra {
    /// Belongs to a [`Change::PutTicket`], or with only a `cause` to a [`Change::DeleteTicket`] or a
    /// [`Change::PutEnd`].
    Ticket(TicketExtras),
    /// Inserts the record. Its `number` is new.
    PutRun(Arc<Run>),
    /// Inserts the record with this number, which is new.
    PutFreeze(u64, Arc<Freeze>),
    /// The same for a pool.
    PutPool(u64, Arc<Pool>),
    /// The same for the release of a member.
    PutRelease(u64, MemberRelease),
    /// Deletes the record with this number.
    Delete(u64),
    /// Inserts the record. Its `number` is new.
    PutSkip(Arc<Skip>),
    /// Inserts the record with this number, which is new.
    PutMembers(u64, Arc<FurtherMembers>),
    /// Inserts the record. Its number is its `token`.
    PutUnlock(Arc<TokenUnlock>),
}

impl Extra {
    /// Returns the number of the record that this inserts. It identifies the record within its shard.
    #[must_use]
    pub fn inserted_number(&self) -> Option<u64> {
        match self {
            Self::PutRun(run) => Some(run.number),
            Self::PutSkip(skip) => Some(skip.number),
            Self::PutUnlock(unlock) => Some(unlock.token.0),
            Self::PutFreeze(number, _)
            | Self::PutPool(number, _)
            | Self::PutRelease(number, _)
            | Self::PutMembers(number, _) => Some(*number),
            Self::Ticket(_) | Self::Delete(_) => None,
        }
    }

    /// Returns true for a freeze and a pool. A server that does not know them would grant what it must not.
    #[must_use]
    pub fn is_definition(&self) -> bool {
        matches!(self, Self::PutFreeze(..) | Self::PutPool(..))
    }
}

/// What a store keeps for a shard beside its [`Records`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardExtras {
    pub tickets: Vec<(TicketId, TicketExtras)>,
    /// The extras that have inserted the present records, in any order.
    pub records: Vec<Extra>,
    /// The time in which servers were active since the times of a ticket have started. It must never be more than has
    /// really passed.
    pub spent_by_tickets: Vec<(TicketId, Duration)>,
    /// The same for the lock delays of these keys and tokens.
    pub spent_by_delays: Vec<(Arc<str>, Token, Duration)>,
    /// The causes of the [`EndRecord`]s with these numbers.
    pub causes_of_ends: Vec<(u64, Arc<Cause>)>,
}

/// The facts about a ticket for which the released [`TicketRecord`] has no field. They are written, replaced and
/// deleted with that record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TicketExtras {
    pub revoke: Option<Revoke>,
    pub job: Option<Arc<Job>>,
    pub promotion: Option<Arc<Promotion>>,
    /// For a grant that is not acknowledged: the highest ticket that may receive its `previous_outcome` if it is
    /// withdrawn (G5). `None` stands for the number before its token.
    pub outcome_last_ticket: Option<u64>,
    /// The outcome of a job whose own claim has ended while a re-entry keeps the hold (R1).
    pub job_outcome: Option<Outcome>,
    /// For a hold: the state of each claim, in their order. Empty if no client has stated one.
    pub holder_states: SmallVec<[HolderState; 8]>,
    /// Why a wait has ended.
    pub cause: Option<Arc<Cause>>,
}

/// What the client of a claim has said about its work (G7).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum HolderState {
    /// The client does not tell when it detaches a lock.
    #[default]
    Unstated,
    /// The client has not finished. It may have crashed.
    AtWork,
    /// The client has left the lock to whoever has its token.
    Detached,
}

/// The record of an unlock that has named the token of a hold, but not its request id (C4).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenUnlock {
    pub key: Arc<str>,
    /// The owner of the hold.
    pub owner: Arc<str>,
    /// The id of the request that had the hold.
    pub request_id: Option<RequestId>,
    pub token: Token,
    /// The id of the unlock itself.
    pub unlock_id: Option<RequestId>,
    /// True if the hold has ended with a failure because its client was at work (G7).
    pub was_at_work: bool,
    /// The time for which the record is kept. It starts again with a recovery.
    pub kept_for: Duration,
}

/// The request of an operator to release a lock within some time (T9).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoke {
    pub token: Token,
    /// The name of the operator.
    pub by: Arc<str>,
    pub message: Arc<str>,
    pub within: Duration,
    /// The time of the request on the wall clock, since 1970. Only a recovery uses it.
    pub unix_time: Duration,
}

/// Identifies an active period by the total length of all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActivePeriod(pub Duration);

/// The record of a request that shares a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRecord {
    /// The same as in the ticket, except for a re-entry.
    pub spec: Arc<LockSpec>,
    /// The highest attach number that was received before the ticket was last recorded.
    pub attach_number: u64,
    /// The requested length of the lease, or the one of a later renewal.
    pub ttl: Duration,
}

/// The additional fields of a holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldRecord {
    pub token: Token,
    /// True if the client has not acknowledged the grant yet (G3), unless the server presumes that it will (G8).
    pub unacked: bool,
    /// The longest lease that the client was ever granted, if the TTL is shorter now; otherwise zero.
    pub longest_lease: Duration,
    /// The outcome that the grant contains (G5). If the grant is withdrawn, the next holder receives it.
    pub previous_outcome: Outcome,
    /// For permits: the number that no other holder of the key has (G6).
    pub permit_slot: Option<u32>,
}

/// The record of a request that ended without an unlock. Retries of the request receive the same answer for
/// `request_memory` (C1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndRecord {
    /// Identifies this record within the shard.
    pub number: u64,
    pub key: Arc<str>,
    pub owner: Arc<str>,
    /// The request id, if the request had one.
    pub request_id: Option<RequestId>,
    /// The token of the hold that ended. If the hold had several claims, only the record of the first one contains it.
    pub token: Option<Token>,
    pub end: EndReason,
}

/// The reason why a request ended without an unlock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// The request held the lock and lost it.
    Lost(LostReason),
    /// The request was waiting and was refused.
    Refused(RefusedReason),
}

/// The end of a hold or of a wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TicketEnd {
    /// The duration of the hold, or of the wait if the request was never granted.
    pub lasted: Duration,
    /// `None` if the holder has unlocked.
    pub reason: Option<EndReason>,
    /// The outcome that the holder has reported.
    pub outcome: Outcome,
}

/// The record of an outcome that the next holder of a key will receive (G5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeRecord {
    pub key: Arc<str>,
    pub outcome: Outcome,
    /// The highest ticket that may receive the outcome. Later tickets joined the queue after the previous hold had
    /// ended.
    pub last_ticket: u64,
}

/// The record of a lock delay: an ended hold that still keeps its key locked (T5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelayRecord {
    /// The token of the ended hold.
    pub token: Token,
    pub key: Arc<str>,
    /// The owner of the ended hold.
    pub owner: Arc<str>,
    pub mode: Mode,
    pub permit_slot: Option<u32>,
    /// The length of the delay. A recovery deducts the time in which servers were active.
    pub duration: Duration,
    /// The active period in which the delay has started.
    pub started_in: ActivePeriod,
}

/// All records of a shard, as loaded from a store.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// The last value of [`Change::Mark`].
    pub mark: u64,
    /// The number at which the counter of this store started. Only greater numbers were ever issued.
    pub base: u64,
    /// The waiters and holders, in any order.
    pub tickets: Vec<TicketRecord>,
    /// The remembered ends, in any order.
    pub ends: Vec<EndRecord>,
    /// The pending outcomes, in any order.
    pub outcomes: Vec<OutcomeRecord>,
    /// The lock delays, in any order.
    pub delays: Vec<DelayRecord>,
    /// The latest active periods, in their order. The last one is the current one.
    pub periods: Vec<ActivePeriod>,
}
