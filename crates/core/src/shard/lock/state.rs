//! The state of the locks: keys, tickets, claims, waits and holds.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use smallvec::SmallVec;

use crate::control::Promotion;
use crate::job::Job;
use crate::options::LockOptions;
use crate::record::{ActivePeriod, DelayRecord, EndRecord, HolderState};
use crate::shard::lock::indexes::occupancy::Occupancy;
use crate::shard::lock::indexes::queue::Queue;
use crate::shard::lock::indexes::ticket_list::{Links, TicketList};
use crate::shard::pools::permit_slots::PermitSlots;
use crate::shard::sessions::ack::Ack;
use crate::types::{EventOptions, LockSpec, OnDisconnect, Outcome, Stream, StreamKind, TicketId, Time, Token};

/// The index of a ticket in [`Shard::tickets`](crate::Shard).
pub(crate) type TicketIndex = usize;

/// The index of a key in [`Shard::keys`](crate::Shard).
pub(crate) type KeyIndex = usize;

/// Bound: the keys per shard that are not in `sorted_keys` yet. Most keys are removed before a newer key needs their
/// slot.
pub(crate) const UNSORTED_KEYS: usize = 64;

/// The state of a key with at least one waiter, holder or lock delay.
#[derive(Debug)]
pub(crate) struct Key {
    pub name: Arc<str>,
    pub hash: u64,
    pub queue: Queue,
    /// The holders, sorted by token.
    pub holders: TicketList,
    /// The shared and permit holders, by owner. An exclusive holder is not indexed, because it is the only holder.
    pub holders_by_owner: BTreeMap<(Arc<str>, Token), TicketIndex>,
    /// Running totals over all holders and lock delays, so that a grant does not have to iterate over them.
    pub occupied: Occupancy,
    /// Holds that have ended but still block incompatible requests, because of `lock_delay` or `min_hold` (T5).
    pub lock_delays: Vec<LockDelay>,
    /// The semaphore's capacity, as set by its waiters and holders. Only valid while `permit_tickets` is nonzero.
    pub capacity: u32,
    /// The number of waiters and holders in `Permits` mode.
    pub permit_tickets: u32,
    /// The permit slots in use by holders and by lock delays (G6).
    pub permit_slots: Option<Box<PermitSlots>>,
    /// The latest promotion, which is reported to the waiters (Q7).
    pub last_promotion: Option<Arc<Promotion>>,
    /// True if the next update goes to all subscribed waiters, even those whose position is unchanged. Set when a
    /// freeze of the key changes, a grant pause ends or a waiter is promoted.
    pub updates_all_waiters: bool,
    pub outcome: Option<PendingOutcome>,
    /// The number of claims that receive `Queued` or `Contended` updates. If it is zero, no updates are scheduled.
    pub update_subscribers: u32,
    /// When those updates were last sent.
    pub last_update_at: Option<Time>,
    /// When the next updates are due, or `None` if there is nothing to report.
    pub next_update_at: Option<Time>,
    /// A moving average of recent hold times, used to estimate wait times.
    pub mean_hold: Option<Duration>,
    /// True if the key is in [`Shard::grant_backlog`](crate::Shard).
    pub is_in_backlog: bool,
    /// True if the key is in [`Shard::contended_keys`](crate::Shard).
    pub is_contended: bool,
}

impl Key {
    pub(crate) fn new(name: Arc<str>, hash: u64) -> Self {
        Self {
            name,
            hash,
            queue: Queue::default(),
            holders: TicketList::default(),
            holders_by_owner: BTreeMap::new(),
            occupied: Occupancy::default(),
            lock_delays: Vec::new(),
            capacity: 0,
            permit_tickets: 0,
            permit_slots: None,
            last_promotion: None,
            updates_all_waiters: false,
            outcome: None,
            update_subscribers: 0,
            last_update_at: None,
            next_update_at: None,
            mean_hold: None,
            is_in_backlog: false,
            is_contended: false,
        }
    }

    /// Returns the semaphore's capacity, or `None` if the key has no waiters or holders in `Permits` mode.
    pub(crate) fn capacity(&self) -> Option<u32> {
        (self.permit_tickets > 0).then_some(self.capacity)
    }

    pub(crate) fn is_slot_taken(&self, slot: u32) -> bool {
        self.permit_slots.as_ref().is_some_and(|slots| slots.is_taken(slot))
    }

    /// Returns true if the key can be removed (Q4).
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.holders.is_empty() && self.lock_delays.is_empty() && !self.is_in_backlog
    }
}

/// An ended hold that still keeps its key locked (T5).
#[derive(Debug)]
pub(crate) struct LockDelay {
    pub record: DelayRecord,
    pub until: Time,
}

/// The outcome of the previous hold of a key, which the next holder receives (G5).
#[derive(Clone, Debug)]
pub(crate) struct PendingOutcome {
    pub outcome: Outcome,
    /// The highest ticket number that may receive the outcome. Later tickets joined the queue after the hold ended.
    pub last_ticket: u64,
}

/// The result of a request that has ended, retained to answer its retries (C1).
#[derive(Debug)]
pub(crate) struct RememberedEnd {
    pub record: EndRecord,
    pub forget_at: Time,
}

/// The requests that share a ticket. There is more than one only if the owner has re-entered the lock (C2).
pub(crate) type Claims = SmallVec<Claim, 1>;

/// A request in the queue of a key (a waiter), or a request that was granted (a holder).
#[derive(Debug)]
pub(crate) struct Ticket {
    pub id: TicketId,
    /// The sort key among unpromoted waiters. It equals `id` until the ticket moves to the tail of the queue.
    pub order: u64,
    pub key: KeyIndex,
    /// The request that created the ticket.
    pub spec: Arc<LockSpec>,
    /// The length of the lease: the longest TTL of all claims.
    pub ttl: Duration,
    /// The requests that share the ticket. Never empty.
    pub claims: Claims,
    pub wait: Wait,
    /// Only set for holders. It is boxed because most tickets of a long queue are waiters.
    pub hold: Option<Box<Hold>>,
    /// Intrusive list links: one pair for the key's queue or holder list, and one for the shard-wide holder list.
    pub links: [Links; 2],
    /// Set if the request is a job, whose hold is recorded as a run (R1).
    pub job: Option<Arc<Job>>,
    pub promotion: Option<Arc<Promotion>>,
    /// The latest active period in which the client sent a message for this ticket or was granted the lock (T4).
    pub seen_in: ActivePeriod,
    /// A reference that lets the caller count a client's tickets. See
    /// [`LockRequest::client_tickets`](crate::command::LockRequest::client_tickets).
    pub client_tickets: Option<Arc<()>>,
    /// For a holder, the number of the latest step that may have lengthened the lease that a recovery would give it.
    /// Renewals cannot skip the commit until that step is released (T10).
    pub lease_step: u32,
    /// True if the ticket has changed in this step, so that its record must be written at the end of the step.
    pub is_dirty: bool,
    /// True if the store has a record of this ticket.
    pub is_stored: bool,
}

impl Ticket {
    /// Returns the ticket's hold. Panics if the ticket is a waiter.
    #[inline]
    pub(crate) fn hold(&self) -> &Hold {
        self.hold
            .as_ref()
            .expect("internal error: expected a holder, but the ticket is still waiting")
    }

    /// Returns the ticket's sort key in the queue. Promoted tickets come first, starting with the latest promotion
    /// (Q7).
    #[inline]
    pub(crate) fn place(&self) -> i64 {
        // Bound: all numbers are below 2^53, so the casts cannot wrap.
        match &self.promotion {
            Some(promotion) => -promotion.number.cast_signed(),
            None => self.order.cast_signed(),
        }
    }

    /// Returns `None` for a waiter.
    pub(crate) fn token(&self) -> Option<Token> {
        self.hold.as_ref().map(|hold| hold.token)
    }

    /// Returns true if `owner` matches the ticket's owner or is empty, because a call without an owner only needs the
    /// token. Always false for a manual hold.
    pub(crate) fn is_owned_by(&self, owner: &str) -> bool {
        !self.spec.is_manual && (owner.is_empty() || *owner == *self.spec.owner)
    }

    /// Returns true if at least one claim has an open stream. A manual hold always counts as connected.
    pub(crate) fn is_connected(&self) -> bool {
        self.claims.iter().any(|claim| claim.stream.is_some()) || self.spec.is_manual
    }

    /// Returns true if the client is disconnected and the queue has stopped waiting for it to reconnect (Q2).
    pub(crate) fn is_skipped(&self, now: Time) -> bool {
        !self.is_connected() && self.wait.skip_at.is_some_and(|until| until <= now)
    }

    /// Returns when this waiter leaves the queue because the deadline of its call is near, or `NEVER` (T11).
    pub(crate) fn leaves_queue_at(&self) -> Time {
        // A waiter has exactly one claim.
        let claim = &self.claims[0];
        match claim.options.leaves_queue_at {
            Some(at) if claim.has_default_policy() => at,
            _ => Time::NEVER,
        }
    }

    /// Changes the ticket's TTL. If the new TTL is shorter, the client may still rely on the old one, which is
    /// therefore saved in `longest_lease`.
    pub(crate) fn set_ttl(&mut self, ttl: Duration) {
        if let Some(hold) = &mut self.hold
            && ttl < self.ttl
        {
            hold.longest_lease = hold.longest_lease.max(self.ttl);
        }
        self.ttl = ttl;
    }
}

/// One request on a ticket: the original request or a re-entry.
#[derive(Debug)]
pub(crate) struct Claim {
    pub spec: Arc<LockSpec>,
    /// The cached hash of the request's `RequestIdentity`.
    pub hash: u64,
    /// The highest attach number received so far. A retry with a lower number is rejected as stale (C1).
    pub attach_number: u64,
    /// The stream that receives the events, or `None` if the client is disconnected.
    pub stream: Option<Stream>,
    /// The requested TTL, or the TTL set by a later renewal.
    pub ttl: Duration,
    pub events: EventOptions,
    /// When a disconnected claim expires. `NEVER` for a claim with a stream, and for a hold with the `LEASE` policy.
    pub kept_until: Time,
    /// The options of the most recently attached request.
    pub options: LockOptions,
    /// Whether the client is at work (C4). Persisted only for holders: a recovered waiter's client reports it again
    /// when it attaches, and cannot be granted the lock before then.
    pub holder_state: HolderState,
}

impl Claim {
    pub(crate) fn has_stream(&self, kind: StreamKind) -> bool {
        self.stream.is_some_and(|stream| stream.kind == kind)
    }

    /// Returns true if the default disconnect policy applies (T11).
    pub(crate) fn has_default_policy(&self) -> bool {
        self.options.outlives_stream && self.spec.on_disconnect == OnDisconnect::Release
    }

    pub(crate) fn wants_updates(&self) -> bool {
        self.events.queue_updates || self.events.contended
    }
}

/// The state of a ticket in the queue. It is kept during the hold, because a withdrawn grant returns to the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wait {
    /// The time at which the ticket joined the queue.
    pub since: Time,
    /// The end of the wait timeout, or `NEVER`. A manual hold has no lease, and ends at this time (T8).
    pub timeout_at: Time,
    /// When the queue starts to skip this ticket because its client is disconnected (Q2). Set when a disconnected
    /// ticket reaches the head, and by a recovery.
    pub skip_at: Option<Time>,
    /// The ticket's remaining `away_wait` budget. Each disconnect at the head of the queue uses some of it.
    pub away_wait_left: Duration,
    /// How often the ticket has been skipped. Reset when it moves to the tail or is promoted.
    pub skip_count: u8,
    /// How many of the ticket's grants have been withdrawn. Reset when it moves to the tail or is promoted.
    pub withdrawal_count: u8,
    /// The token of the most recently withdrawn grant, or 0.
    pub withdrawn_token: Token,
    /// The position in the last `Queued` event that was sent.
    pub sent_position: u64,
    /// True if the waiter is due for immediate removal by its timer, because its job is unnecessary (R2, R3) or its
    /// session is unresponsive (G10).
    pub is_dismissed: bool,
    /// True once the ticket has been next in line and was considered for a turn notice. Reset when it moves to the
    /// tail.
    pub has_been_next: bool,
}

impl Wait {
    pub(crate) fn new(now: Time, timeout: Option<Duration>, away_wait: Duration) -> Self {
        Self {
            since: now,
            timeout_at: timeout.map_or(Time::NEVER, |timeout| now.after(timeout)),
            away_wait_left: away_wait,
            ..Self::default()
        }
    }
}

/// The additional state of a ticket that holds the lock.
#[derive(Debug, Default)]
pub(crate) struct Hold {
    pub token: Token,
    /// The time of the grant. No lease depends on it, because after a recovery it is derived from the wall clock.
    pub since: Time,
    /// The client's last sign of life. Only views use it.
    pub heard_at: Time,
    pub min_hold_end: Time,
    /// The time that the ticket spent in the queue, or zero if it was granted immediately.
    pub waited: Duration,
    /// When the lease expires: one TTL after the grant was sent or the last renewal was received. It never moves
    /// backward (T1).
    pub lease_end: Time,
    /// The latest lease expiry that the client may rely on, because the server sent that lease in response to a message
    /// from the client (T2).
    pub promised_end: Time,
    /// The longest TTL that the hold had before its TTL was last shortened, or zero if it never was. A recovery gives
    /// the hold a lease of at least this length, because it cannot know how much of the longer lease is left.
    pub longest_lease: Duration,
    /// The end of `max_hold`, or `NEVER`.
    pub max_hold_end: Time,
    pub ack: Ack,
    /// The number of this hold's `Granted` events in unreleased steps. The lease starts when they are sent, so the hold
    /// cannot expire while this is nonzero.
    pub unsent_grants: u32,
    /// True until the first `Granted` event is sent. Until then, no client can have entered its critical section (T5,
    /// T11).
    pub is_unannounced: bool,
    /// True if `Expiring` was sent for the current lease.
    pub is_expiring_sent: bool,
    /// The number of waiters in the last `Contended` event that was sent.
    pub sent_waiters: u64,
    /// The previous holder's outcome, which is sent in the `Granted` event (G5).
    pub previous_outcome: Outcome,
    /// The highest ticket number that may receive `previous_outcome`. It is needed to pass the outcome on to the next
    /// holder if this grant is withdrawn.
    pub outcome_last_ticket: Option<u64>,
    /// For a semaphore holder, a slot number that is unique among the key's holders (G6).
    pub permit_slot: Option<u32>,
    /// True from a recovery until the client next renews or resumes the hold. Always false for a manual hold.
    pub recovered: bool,
    /// The outcome of the job's own claim, if that claim has ended while a re-entry keeps the hold (R1).
    pub job_outcome: Option<Box<Outcome>>,
}
