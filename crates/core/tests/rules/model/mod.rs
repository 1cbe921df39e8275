//! A second, simple implementation of the locking rules, which the shard is compared with.
//!
//! It has a single list of tickets and no timers, indexes or limits on the size of a step. It identifies holds by the
//! order of their grants, because only the shard issues tokens.

mod commands;
mod control;
mod ends;
mod jobs;
mod pools;
mod restart;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::control::Scope;
use ticketlock_core::job::Job;
use ticketlock_core::types::{
    LostReason, Mode, OnDisconnect, OutcomeStatus, RefusedReason, RequestId, SameOwner, Stream, StreamKind, Time,
};

pub use jobs::ModelSkip;

/// This differs from all other time spans, so that deadlines that start at the same time do not end at the same time.
pub const AWAY_WAIT: Duration = Duration::from_millis(700);
const ACK_TIMEOUT: Duration = Duration::from_secs(1);
const RECOVERY_GRACE: Duration = Duration::from_secs(10);
const REQUEST_MEMORY: Duration = Duration::from_secs(60);

/// An event for a stream. Holds are identified by their index in [`Model::grants`].
#[derive(Clone, Debug, PartialEq)]
pub enum ModelEvent {
    Queued {
        position: usize,
        holders: usize,
    },
    Granted {
        grant: usize,
        lowest_valid: usize,
        ttl: Duration,
        claims: usize,
        waited: Duration,
        previous_outcome: OutcomeStatus,
    },
    Lost {
        grant: usize,
        reason: LostReason,
    },
    Refused(RefusedReason),
    AlreadyDone,
    Unlocked,
    Superseded,
}

/// The reply to a command. Holds are identified by their index in [`Model::grants`].
#[derive(Clone, Debug, PartialEq)]
pub enum ModelReply {
    Attached(bool),
    Granted { grant: usize },
    Refused(RefusedReason),
    Denied(&'static str),
    Released { claims: usize },
    Cancelled,
    AlreadyReleased(Option<LostReason>),
    NotFound,
    LockByOther,
    Renewed(Option<Duration>),
    Revoked,
    Done,
}

#[derive(Clone, Debug)]
pub struct ModelClaim {
    pub id: Option<RequestId>,
    attach_number: u64,
    pub stream: Option<Stream>,
    on_disconnect: OnDisconnect,
    /// True if the default policy replaces `RELEASE` (T11).
    has_default_policy: bool,
    same_owner: SameOwner,
    ttl: Duration,
    /// For a claim without a stream, the time until which it is kept. `None` if there is no such limit.
    kept_until: Option<Time>,
}

#[derive(Clone, Debug)]
pub struct ModelHold {
    pub grant: usize,
    waited: Duration,
    lease_end: Time,
    promised_end: Time,
    max_hold_end: Option<Time>,
    ack_deadline: Option<Time>,
    previous_outcome: OutcomeStatus,
    /// Until the grant is acknowledged: tickets below this number may receive `previous_outcome`, if the grant is
    /// withdrawn.
    outcome_limit: Option<usize>,
    /// The slot of a holder of permits, followed by those of its further members.
    slots: Vec<u32>,
    /// The outcome of a job whose own claim has ended before a re-entry.
    job_outcome: Option<OutcomeStatus>,
}

#[derive(Clone, Debug)]
pub struct ModelTicket {
    number: usize,
    /// Negative after a promotion.
    order: isize,
    pub key: Arc<str>,
    pub owner: Arc<str>,
    pub mode: Mode,
    ttl: Duration,
    /// The longest lease that was granted during this hold.
    longest_lease: Duration,
    wait_timeout: Option<Duration>,
    lock_delay: Duration,
    max_hold: Option<Duration>,
    min_hold: Duration,
    newest: bool,
    job: Option<Arc<Job>>,
    /// The start of the times of the present wait or hold.
    times_since: Time,
    pub claims: Vec<ModelClaim>,
    since: Time,
    timeout_at: Option<Time>,
    skip_at: Option<Time>,
    away_wait_left: Duration,
    skip_count: u8,
    withdrawal_count: u8,
    /// The grant that was withdrawn last.
    withdrawn_grant: Option<usize>,
    pub hold: Option<ModelHold>,
    /// The first restart after the last message of the client.
    restarted_at: Option<Time>,
}

pub struct ModelEnd {
    key: Arc<str>,
    owner: Arc<str>,
    id: Option<RequestId>,
    grant: Option<usize>,
    reason: Result<RefusedReason, LostReason>,
    until: Time,
}

pub struct ModelLockDelay {
    pub key: Arc<str>,
    mode: Mode,
    slots: Vec<u32>,
    until: Time,
    /// The hold that has left the delay behind.
    grant: usize,
}

/// The state of all keys, and the events that were not compared yet.
#[derive(Default)]
pub struct Model {
    pub now: Time,
    /// All tickets. The waiters are in queue order.
    pub tickets: Vec<ModelTicket>,
    pub lock_delays: Vec<ModelLockDelay>,
    pub outcomes: BTreeMap<Arc<str>, (OutcomeStatus, usize)>,
    /// The key of each grant so far.
    pub grants: Vec<Arc<str>>,
    pub events: Vec<(u64, ModelEvent)>,
    pub waiters_max: usize,
    pub claims_max: usize,
    pub ends: Vec<ModelEnd>,
    pub next_number: usize,
    pub successes: Vec<jobs::ModelSuccess>,
    pub skips: Vec<ModelSkip>,
    /// The end of each freeze, by its scope and operator.
    pub freezes: BTreeMap<(Scope, Arc<str>), Time>,
    pub pools: BTreeMap<Arc<str>, pools::ModelPool>,
}

/// Returns true if holds with these modes are compatible, regardless of the number of permits.
fn are_compatible(one: Mode, other: Mode) -> bool {
    matches!(
        (one, other),
        (Mode::Shared, Mode::Shared) | (Mode::Permits { .. }, Mode::Permits { .. })
    )
}

fn permits(mode: Mode) -> u32 {
    match mode {
        Mode::Permits { permits, .. } => permits,
        _ => 0,
    }
}

impl ModelTicket {
    pub fn is_connected(&self) -> bool {
        self.claims.iter().any(|claim| claim.stream.is_some())
    }

    /// Returns the time at which the claim ends without further messages from the client (T2, T3), or `None` if it does
    /// not end.
    fn claim_end(&self, claim: &ModelClaim) -> Option<Time> {
        let hold = self.hold.as_ref().unwrap();
        match (claim.on_disconnect, claim.stream) {
            (OnDisconnect::Lease, _) => Some(hold.lease_end),
            (_, Some(stream)) if stream.kind == StreamKind::Plain => None,
            (_, Some(_)) => Some(hold.lease_end),
            (_, None) => claim.kept_until.map(|end| end.max(hold.promised_end)),
        }
    }

    fn end(&self) -> Option<Time> {
        let max = self.hold.as_ref().unwrap().max_hold_end;
        let claims: Option<Vec<Time>> = self.claims.iter().map(|claim| self.claim_end(claim)).collect();
        let last = claims.map(|ends| ends.into_iter().max().unwrap());
        [last, max].into_iter().flatten().min()
    }

    /// Returns the lease in a grant to a claim that has a stream.
    fn lease_of(&self, claim: &ModelClaim, now: Time) -> Duration {
        let hold = self.hold.as_ref().unwrap();
        let is_renewed_by_server = |claim: &ModelClaim| self.claim_end(claim).is_none();
        let mut end = self.claim_end(claim).unwrap_or(Time::NEVER);
        if self.claims.iter().any(is_renewed_by_server) {
            end = end.min(now.after(self.ttl));
        }
        hold.max_hold_end.map_or(end, |max| max.min(end)).since(now)
    }

    fn lost_reason(&self, now: Time) -> Option<LostReason> {
        let hold = self.hold.as_ref()?;
        let is_leased = |claim: &ModelClaim| {
            claim.on_disconnect == OnDisconnect::Lease || claim.has_default_policy || claim.stream.is_some()
        };
        if hold.max_hold_end.is_some_and(|max| max <= now) {
            Some(LostReason::MaxHold)
        } else if hold.ack_deadline.is_some_and(|ack| ack <= now) {
            Some(LostReason::NotAcked)
        } else if self.end().is_some_and(|end| end <= now) {
            let is_expired = self.claims.iter().any(is_leased);
            Some(if is_expired {
                LostReason::Expired
            } else {
                LostReason::Disconnected
            })
        } else {
            None
        }
    }
}

impl Model {
    fn push_event(&mut self, stream: Option<Stream>, event: ModelEvent) {
        self.events.extend(stream.map(|stream| (stream.id.0, event)));
    }

    fn push_to_claims(&mut self, ticket: &ModelTicket, event: &ModelEvent) {
        for claim in &ticket.claims {
            self.push_event(claim.stream, event.clone());
        }
    }

    pub fn queue(&self, key: &str) -> Vec<usize> {
        let waits = |index: &usize| *self.tickets[*index].key == *key && self.tickets[*index].hold.is_none();
        (0..self.tickets.len()).filter(waits).collect()
    }

    /// Returns the tickets that hold the key, in the order of their grants.
    pub fn holders(&self, key: &str) -> Vec<usize> {
        let held = |index: &usize| *self.tickets[*index].key == *key && self.tickets[*index].hold.is_some();
        let mut holders: Vec<usize> = (0..self.tickets.len()).filter(held).collect();
        holders.sort_by_key(|index| self.tickets[*index].hold.as_ref().unwrap().grant);
        holders
    }

    fn capacity(&self, key: &str) -> Option<u32> {
        let of_key = self.tickets.iter().filter(|ticket| *ticket.key == *key);
        of_key.into_iter().find_map(|ticket| match ticket.mode {
            Mode::Permits { capacity, .. } => Some(capacity),
            _ => None,
        })
    }

    /// Returns the modes of all holders and lock delays.
    fn occupied(&self, key: &str) -> Vec<Mode> {
        let holders = self.holders(key).into_iter().map(|index| self.tickets[index].mode);
        let lock_delays = self
            .lock_delays
            .iter()
            .filter(|delay| *delay.key == *key)
            .map(|delay| delay.mode);
        holders.chain(lock_delays).collect()
    }

    /// Returns true if `mode` is compatible with all holders and lock delays (Q1, T5).
    fn admits(&self, key: &str, mode: Mode) -> bool {
        self.has_room(key, mode) && self.occupied(key).iter().all(|other| are_compatible(mode, *other))
    }

    fn is_skipped(&self, index: usize) -> bool {
        let ticket = &self.tickets[index];
        !ticket.is_connected() && ticket.skip_at.is_some_and(|until| until <= self.now)
    }

    /// Grants all tickets that can be granted (Q1, Q2). `created_ticket` is the ticket that the current command has
    /// created.
    pub fn grant_waiters(&mut self, key: &Arc<str>, created_ticket: Option<usize>) {
        let is_exclusive = |model: &Self| {
            let held = model
                .holders(key)
                .into_iter()
                .any(|index| model.tickets[index].mode == Mode::Exclusive);
            held || model
                .lock_delays
                .iter()
                .any(|delay| delay.key == *key && delay.mode == Mode::Exclusive)
        };

        self.update_members();
        while !is_exclusive(self) {
            let mut queue = self.queue(key);
            queue.retain(|index| !self.is_frozen(key) || self.tickets[*index].order < 0);
            let is_connected =
                |index: usize| self.tickets[index].is_connected() || created_ticket == Some(self.tickets[index].number);
            let disconnected = queue.iter().take_while(|index| !is_connected(**index)).count();
            let (disconnected, rest) = queue.split_at(disconnected);

            let waited_for = disconnected.iter().find(|index| !self.is_skipped(**index));
            if let Some(index) = waited_for {
                if self.tickets[*index].skip_at.is_none() {
                    if self.tickets[*index].away_wait_left.is_zero() {
                        self.tickets[*index].skip_at = Some(self.now);
                        continue;
                    }
                    let first = disconnected.iter().position(|other| other == index).unwrap();
                    let started: Vec<usize> = disconnected[first..]
                        .iter()
                        .copied()
                        .take_while(|index| self.tickets[*index].skip_at.is_none())
                        .collect();
                    for index in started {
                        self.tickets[index].skip_at = Some(self.now.after(self.tickets[index].away_wait_left));
                    }
                }
                return;
            }

            let Some(&next) = rest
                .first()
                .filter(|index| self.admits(key, self.tickets[**index].mode) && !self.is_done_waiter(**index))
            else {
                return;
            };

            let disconnected: Vec<usize> = disconnected.iter().map(|index| self.tickets[*index].number).collect();
            self.grant(next, created_ticket == Some(self.tickets[next].number));
            for number in disconnected {
                self.skip_ticket(number);
            }
        }
    }

    fn skip_ticket(&mut self, number: usize) {
        let index = self.tickets.iter().position(|ticket| ticket.number == number).unwrap();
        self.tickets[index].skip_count += 1;
        if self.tickets[index].skip_count >= 2 {
            self.move_to_tail(index);
        }
    }

    fn move_to_tail(&mut self, index: usize) {
        let mut ticket = self.tickets.remove(index);
        ticket.skip_count = 0;
        ticket.withdrawal_count = 0;
        ticket.order = self.next_number.cast_signed();
        self.next_number += 1;
        self.tickets.push(ticket);
    }

    fn grant(&mut self, index: usize, is_new: bool) {
        let now = self.now;
        let ticket = &self.tickets[index];
        let key = ticket.key.clone();
        let has_session = |claim: &ModelClaim| claim.stream.is_some_and(|stream| stream.kind == StreamKind::Session);
        let is_on_session = ticket.claims.iter().any(has_session);

        let outcome = self
            .outcomes
            .get(&key)
            .filter(|(_, number)| ticket.number < *number)
            .cloned();
        if outcome.is_some() {
            self.outcomes.remove(&key);
        }

        let grant = self.grants.len();
        let slots = self.choose_slots(&key, self.tickets[index].mode);
        self.grants.push(key);

        let ticket = &mut self.tickets[index];
        ticket.longest_lease = ticket.ttl;
        (ticket.restarted_at, ticket.times_since) = (None, now);
        ticket.hold = Some(ModelHold {
            grant,
            waited: now.since(ticket.since),
            lease_end: now.after(ticket.ttl),
            promised_end: Time(0),
            max_hold_end: ticket.max_hold.map(|max| now.after(max)),
            ack_deadline: (is_on_session && !is_new).then(|| now.after(ACK_TIMEOUT)),
            previous_outcome: outcome.map(|(status, _)| status).unwrap_or_default(),
            outcome_limit: outcome.map(|(_, number)| number),
            slots,
            job_outcome: None,
        });
        self.update_members();

        let ticket = self.tickets[index].clone();
        self.push_granted(&ticket);
        self.delete_outcome_if_queue_is_empty(&ticket.key);
    }

    fn push_granted(&mut self, ticket: &ModelTicket) {
        for claim in &ticket.claims {
            let event = self.granted_event(ticket, claim);
            self.push_event(claim.stream, event);
        }
    }

    fn granted_event(&self, ticket: &ModelTicket, claim: &ModelClaim) -> ModelEvent {
        let hold = ticket.hold.as_ref().unwrap();
        let lowest = self.holders(&ticket.key)[0];
        ModelEvent::Granted {
            grant: hold.grant,
            lowest_valid: self.tickets[lowest].hold.as_ref().unwrap().grant,
            ttl: ticket.lease_of(claim, self.now),
            claims: ticket.claims.len(),
            waited: hold.waited,
            previous_outcome: hold.previous_outcome,
        }
    }

    /// Advances the time to `now`, and handles everything that is due.
    pub fn handle_due_timers(&mut self, now: Time) {
        self.now = now;
        self.ends.retain(|end| end.until > now);

        let mut waited_for = Vec::new();
        while let Some(index) = self.find_due_ticket(&waited_for) {
            if let Some(reason) = self.tickets[index].lost_reason(now) {
                self.end_lost(index, reason);
            } else if let Some(claim_index) = self.find_ended_claim(index) {
                self.end_lost_claim(index, claim_index);
            } else if self.is_done_waiter(index) {
                self.end_done_wait(index);
            } else if self.is_wait_over(index, RefusedReason::WaitTimeout) {
                self.end_wait(index, RefusedReason::WaitTimeout);
            } else if self.is_wait_over(index, RefusedReason::Disconnected) {
                self.end_wait(index, RefusedReason::Disconnected);
            } else {
                waited_for.push(self.tickets[index].number);
                let key = self.tickets[index].key.clone();
                self.grant_waiters(&key, None);
            }
        }

        let before = self.lock_delays.len() + self.freezes.len();
        self.lock_delays.retain(|delay| delay.until > now);
        self.freezes.retain(|_, end| *end > now);
        if before != self.lock_delays.len() + self.freezes.len() {
            self.grant_all_keys();
        }
    }

    /// Returns the oldest ticket for which something is due. This includes the time at which the queue may skip it.
    fn find_due_ticket(&self, waited_for: &[usize]) -> Option<usize> {
        let due = |index: &usize| {
            let ticket = &self.tickets[*index];
            ticket.lost_reason(self.now).is_some()
                || self.find_ended_claim(*index).is_some()
                || self.is_done_waiter(*index)
                || self.is_wait_over(*index, RefusedReason::WaitTimeout)
                || self.is_wait_over(*index, RefusedReason::Disconnected)
                || (ticket.hold.is_none() && ticket.skip_at == Some(self.now) && !waited_for.contains(&ticket.number))
        };
        (0..self.tickets.len())
            .filter(due)
            .min_by_key(|index| self.tickets[*index].number)
    }

    fn find_ended_claim(&self, index: usize) -> Option<usize> {
        let ticket = &self.tickets[index];
        ticket.hold.as_ref()?;
        let over =
            |claim: &ModelClaim| claim.stream.is_none() && ticket.claim_end(claim).is_some_and(|end| end <= self.now);
        ticket.claims.iter().position(over)
    }

    fn is_wait_over(&self, index: usize, reason: RefusedReason) -> bool {
        let ticket = &self.tickets[index];
        let gone = |claim: &ModelClaim| claim.stream.is_none() && claim.kept_until.is_some_and(|end| end <= self.now);
        ticket.hold.is_none()
            && match reason {
                RefusedReason::WaitTimeout => ticket.timeout_at.is_some_and(|until| until <= self.now),
                _ => ticket.claims.iter().all(gone),
            }
    }

    fn end_if_due(&mut self, index: usize) -> Option<LostReason> {
        let reason = self.tickets[index].lost_reason(self.now)?;
        self.end_lost(index, reason.clone());
        Some(reason)
    }

    fn find_ticket(&self, key: &str, owner: &str, id: Option<RequestId>) -> Option<usize> {
        id?;
        let named = |ticket: &ModelTicket| {
            *ticket.key == *key && *ticket.owner == *owner && ticket.claims.iter().any(|claim| claim.id == id)
        };
        self.tickets.iter().position(named)
    }

    fn find_end(&self, key: &str, owner: &str, id: Option<RequestId>) -> Option<&ModelEnd> {
        let named = |end: &&ModelEnd| id.is_some() && *end.key == *key && *end.owner == *owner && end.id == id;
        self.ends.iter().rfind(named)
    }
}
