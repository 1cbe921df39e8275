//! Reads the changes in journal entries. They are Protocol Buffers messages, so that later versions can add fields.
//!
//! Durations are stored in nanoseconds. A record with an unknown value is refused, because a lock that is only partially understood
//! could be granted twice.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use ticketlock_core::control::{Freeze, Member, MemberRelease, Notice, Pool, Promotion, Scope};
use ticketlock_core::job::{Job, Run};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndReason, EndRecord, Extra, HoldRecord, OutcomeRecord, Revoke,
    TicketEnd, TicketExtras, TicketRecord,
};
use ticketlock_core::types::{
    LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner, TicketId,
    Token,
};

use super::driver::DriverError;
use super::messages::{
    WireChange, WireChangeKind, WireClaim, WireDelay, WireEnd, WireExtras, WireJob, WireNotice, WireOutcome, WirePool,
    WireRun, WireSpec, WireTicket, WireTicketEnd,
};
use crate::store::shard_records::RecordChange;

/// The code of [`LostReason::Revoked`], which has further fields.
pub(super) const REVOKED: u32 = 3;
pub(super) static REASONS: [(u32, EndReason); 12] = [
    (1, EndReason::Lost(LostReason::Expired)),
    (2, EndReason::Lost(LostReason::Disconnected)),
    (4, EndReason::Lost(LostReason::MaxHold)),
    (5, EndReason::Lost(LostReason::NotAcked)),
    (11, EndReason::Refused(RefusedReason::WouldWait)),
    (12, EndReason::Refused(RefusedReason::WaitTimeout)),
    (13, EndReason::Refused(RefusedReason::Cancelled)),
    (14, EndReason::Refused(RefusedReason::NotHeld)),
    (15, EndReason::Refused(RefusedReason::Disconnected)),
    (16, EndReason::Refused(RefusedReason::Revoked)),
    (17, EndReason::Refused(RefusedReason::Replaced)),
    (18, EndReason::Refused(RefusedReason::Deadlock)),
];
pub(super) const SAME_OWNERS: [(u32, SameOwner); 3] =
    [(0, SameOwner::Wait), (1, SameOwner::Reenter), (2, SameOwner::Refuse)];
pub(super) const OUTCOME_STATUSES: [(u32, OutcomeStatus); 4] = [
    (0, OutcomeStatus::Unspecified),
    (1, OutcomeStatus::Success),
    (2, OutcomeStatus::Failure),
    (3, OutcomeStatus::Lost),
];

/// The error of an entry that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct Unreadable {
    problem: String,
    /// True if a newer version of the server can read the entry.
    is_newer: bool,
}

impl Unreadable {
    pub(super) fn new(problem: impl std::fmt::Display) -> Self {
        Self {
            problem: problem.to_string(),
            is_newer: false,
        }
    }

    pub(super) fn newer(problem: String) -> Self {
        Self {
            problem,
            is_newer: true,
        }
    }

    /// Adds the number of the entry, and converts the error.
    pub(super) fn in_entry(mut self, number: u64) -> DriverError {
        self.problem = format!("entry {number}: {}", self.problem);
        self.into()
    }
}

impl From<Unreadable> for DriverError {
    fn from(error: Unreadable) -> Self {
        if error.is_newer {
            Self::Newer(error.problem)
        } else {
            Self::Damaged(error.problem)
        }
    }
}

/// The error for a field with an unknown value.
fn unknown(field: &str, value: impl std::fmt::Display) -> Unreadable {
    Unreadable::newer(format!("{field}: {value} is not known to this version"))
}

/// What the journal keeps about a ticket or a lock delay beside its record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TicketNotes {
    /// The start of its hold or wait in seconds since 1970, or zero if that is unknown or left out.
    pub(super) since: u32,
    /// The active time in milliseconds at which its times have started, if it has any.
    pub(super) times_since: Option<u64>,
    pub(super) extras: Option<Box<TicketExtras>>,
}

/// Removes the first change from `entry`, and returns it with its shard.
pub(super) fn decode_change(entry: &mut &[u8]) -> Result<(u32, RecordChange, TicketNotes), Unreadable> {
    let mut change = WireChange::decode_length_delimited(entry).map_err(Unreadable::new)?;
    if let Some(extra) = take_extra(&mut change)? {
        return Ok((change.shard, RecordChange::Extra(extra), TicketNotes::default()));
    }
    let kind = change.kind.ok_or_else(|| unknown("change", "it"))?;
    let decoded = match kind {
        WireChangeKind::Mark(mark) => Change::Mark(mark),
        WireChangeKind::PutTicket(wire) => Change::PutTicket(Box::new(ticket_from_wire(wire)?)),
        WireChangeKind::DeleteTicket(ticket) => {
            let end = change.end.map(ticket_end_from_wire).transpose()?;
            Change::DeleteTicket(TicketId(ticket), end.unwrap_or_default())
        }
        WireChangeKind::PutEnd(wire) => Change::PutEnd(end_from_wire(wire)?),
        WireChangeKind::DeleteEnd(number) => Change::DeleteEnd(number),
        WireChangeKind::PutOutcome(wire) => Change::PutOutcome(OutcomeRecord {
            key: wire.key.into(),
            outcome: outcome_from_wire(wire.outcome)?,
            last_ticket: wire.last_ticket,
        }),
        WireChangeKind::DeleteOutcome(key) => Change::DeleteOutcome(key.into()),
        WireChangeKind::PutDelay(wire) => Change::PutDelay(delay_from_wire(wire)?),
        WireChangeKind::DeleteDelay(token) => Change::DeleteDelay(Token(token)),
    };
    let notes = TicketNotes {
        since: change.since,
        times_since: change.times_since,
        extras: change.extras.map(|it| Box::new(extras_from_wire(*it))),
    };
    Ok((change.shard, RecordChange::Plain(decoded), notes))
}

fn take_extra(change: &mut WireChange) -> Result<Option<Extra>, Unreadable> {
    Ok(Some(if let Some(wire) = change.put_run.take() {
        Extra::PutRun(run_from_wire(*wire)?)
    } else if let Some(wire) = change.put_release.take() {
        let mut release = MemberRelease::default();
        (release.key, release.slot) = (wire.key.into(), wire.slot);
        Extra::PutRelease(wire.number, release)
    } else if let Some(wire) = change.put_freeze.take() {
        let mut freeze = Freeze::default();
        (freeze.scope, freeze.notice) = (Scope::new(wire.prefix, wire.is_exact), notice_from_wire(wire.notice));
        (freeze.duration, freeze.unix_time) = (
            Duration::from_nanos(wire.duration),
            Duration::from_nanos(wire.unix_time),
        );
        Extra::PutFreeze(wire.number, Arc::new(freeze))
    } else if let Some(wire) = change.put_pool.take() {
        Extra::PutPool(wire.number, Arc::new(pool_from_wire(*wire)))
    } else {
        return Ok(change.delete_extra.map(Extra::Delete));
    }))
}

fn notice_from_wire(wire: Option<WireNotice>) -> Notice {
    wire.map(|it| Notice::new(it.by, it.reason)).unwrap_or_default()
}

fn pool_from_wire(wire: WirePool) -> Pool {
    let mut pool = Pool::default();
    (pool.key, pool.is_numbered, pool.notice) = (wire.key.into(), wire.is_numbered, notice_from_wire(wire.notice));
    for wire in wire.members {
        let mut member = Member::default();
        (member.name, member.slot, member.is_removed) = (wire.name.into(), wire.slot, wire.is_removed);
        member.out = wire.out.map(Some).map(notice_from_wire);
        pool.members.push(member);
    }
    pool
}

fn run_from_wire(wire: WireRun) -> Result<Arc<Run>, Unreadable> {
    let spec = spec_from_wire(wire.spec.ok_or_else(|| unknown("spec", "nothing"))?)?;
    let end = ticket_end_from_wire(wire.end.unwrap_or_default())?;
    let mut run = Run::new(Arc::new(spec), job_from_wire(wire.job.unwrap_or_default()), end);
    (run.number, run.ticket, run.token) = (wire.number, TicketId(wire.ticket), Token(wire.token));
    (run.unix_seconds, run.follows_gap) = (wire.unix_seconds, wire.follows_gap);
    Ok(Arc::new(run))
}

fn job_from_wire(wire: WireJob) -> Arc<Job> {
    let mut job = Job::default();
    (job.once, job.sequence) = (wire.once.map(Into::into), wire.sequence);
    Arc::new(job)
}

fn extras_from_wire(wire: WireExtras) -> TicketExtras {
    let mut extras = TicketExtras::default();
    extras.outcome_last_ticket = wire.outcome_last_ticket;
    extras.job = wire.job.map(job_from_wire);
    extras.promotion = wire.promotion.map(|wire| {
        let mut promotion = Promotion::default();
        (promotion.number, promotion.key, promotion.ticket) = (wire.number, wire.key.into(), TicketId(wire.ticket));
        (promotion.owner, promotion.notice) = (wire.owner.into(), notice_from_wire(wire.notice));
        Arc::new(promotion)
    });
    extras.revoke = wire.revoke.map(|wire| {
        let mut revoke = Revoke::default();
        (revoke.token, revoke.by, revoke.message) = (Token(wire.token), wire.by.into(), wire.message.into());
        (revoke.within, revoke.unix_time) = (Duration::from_nanos(wire.within), Duration::from_nanos(wire.unix_time));
        revoke
    });
    extras
}

fn ticket_from_wire(wire: WireTicket) -> Result<TicketRecord, Unreadable> {
    let spec = Arc::new(spec_from_wire(wire.spec.ok_or_else(|| unknown("spec", "nothing"))?)?);
    let claim = |claim: WireClaim| {
        Ok(ClaimRecord {
            spec: claim
                .spec
                .map_or_else(|| Ok(Arc::clone(&spec)), |it| spec_from_wire(it).map(Arc::new))?,
            attach_number: claim.attach_number,
            ttl: Duration::from_nanos(claim.ttl),
        })
    };
    let claims: smallvec::SmallVec<_> = wire.claims.into_iter().map(claim).collect::<Result<_, Unreadable>>()?;
    if claims.is_empty() {
        return Err(unknown("claims", "none"));
    }
    let hold = wire.hold.map(|hold| {
        Ok(Box::new(HoldRecord {
            token: Token(hold.token),
            unacked: hold.unacked,
            longest_lease: Duration::from_nanos(hold.longest_lease),
            permit_slot: hold.permit_slot,
            previous_outcome: outcome_from_wire(hold.previous_outcome)?,
        }))
    });
    Ok(TicketRecord {
        ticket: TicketId(wire.number),
        order: wire.order,
        spec: Arc::clone(&spec),
        ttl: Duration::from_nanos(wire.ttl),
        claims,
        hold: hold.transpose()?,
        seen_in: period_from_wire(wire.seen_in),
    })
}

fn end_from_wire(wire: WireEnd) -> Result<EndRecord, Unreadable> {
    Ok(EndRecord {
        number: wire.number,
        key: wire.key.into(),
        owner: wire.owner.into(),
        request_id: request_id_from_wire(&wire.request_id)?,
        token: wire.token.map(Token),
        end: reason_from_wire(wire.reason, wire.by, wire.message)?,
    })
}

fn ticket_end_from_wire(wire: WireTicketEnd) -> Result<TicketEnd, Unreadable> {
    let reason = (wire.reason > 0).then(|| reason_from_wire(wire.reason, wire.by, wire.message));
    Ok(TicketEnd {
        lasted: Duration::from_millis(wire.lasted),
        reason: reason.transpose()?,
        outcome: outcome_from_wire(wire.outcome)?,
    })
}

fn reason_from_wire(number: u32, by: String, message: String) -> Result<EndReason, Unreadable> {
    if number != REVOKED {
        return value_of("reason", &REASONS, number);
    }
    let (by, message) = (by.into(), message.into());
    Ok(EndReason::Lost(LostReason::Revoked { by, message }))
}

fn value_of<T: Clone>(field: &str, codes: &[(u32, T)], code: u32) -> Result<T, Unreadable> {
    let found = codes.iter().find(|it| it.0 == code);
    found.map(|it| it.1.clone()).ok_or_else(|| unknown(field, code))
}

fn delay_from_wire(wire: WireDelay) -> Result<DelayRecord, Unreadable> {
    Ok(DelayRecord {
        key: wire.key.into(),
        owner: wire.owner.into(),
        token: Token(wire.token),
        mode: mode_from_wire(wire.mode, wire.permits, wire.capacity)?,
        permit_slot: wire.permit_slot,
        duration: Duration::from_nanos(wire.duration),
        started_in: period_from_wire(wire.started_in),
    })
}

/// Periods have whole milliseconds.
pub(super) fn period_to_wire(period: ActivePeriod) -> u64 {
    u64::try_from(period.0.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn period_from_wire(milliseconds: u64) -> ActivePeriod {
    ActivePeriod(Duration::from_millis(milliseconds))
}

fn mode_from_wire(mode: u32, permits: u32, capacity: u32) -> Result<Mode, Unreadable> {
    match mode {
        0 => Ok(Mode::Exclusive),
        1 => Ok(Mode::Shared),
        2 if 1 <= permits && permits <= capacity => Ok(Mode::Permits { permits, capacity }),
        mode => Err(unknown("mode", format!("{mode} ({permits} of {capacity})"))),
    }
}

fn spec_from_wire(wire: WireSpec) -> Result<LockSpec, Unreadable> {
    let mode = mode_from_wire(wire.mode, wire.permits, wire.capacity)?;
    let on_disconnect = match wire.on_disconnect {
        0 => OnDisconnect::Release,
        1 => OnDisconnect::Grace(Duration::from_nanos(wire.grace)),
        2 => OnDisconnect::Lease,
        policy => return Err(unknown("on_disconnect", policy)),
    };
    Ok(LockSpec {
        key: wire.key.into(),
        owner: wire.owner.into(),
        request_id: request_id_from_wire(&wire.request_id)?,
        mode,
        wait_timeout: wire.wait_timeout.map(Duration::from_nanos),
        on_disconnect,
        same_owner: value_of("same_owner", &SAME_OWNERS, wire.same_owner)?,
        lock_delay: Duration::from_nanos(wire.lock_delay),
        max_hold: wire.max_hold.map(Duration::from_nanos),
        metadata: wire.metadata.into_iter().map(|pair| (pair.name, pair.value)).collect(),
        min_hold: Duration::from_nanos(wire.min_hold),
        newest: wire.newest,
        client: wire.client.map(Into::into),
    })
}

fn outcome_from_wire(wire: Option<WireOutcome>) -> Result<Outcome, Unreadable> {
    let WireOutcome { status, note } = wire.unwrap_or_default();
    value_of("outcome", &OUTCOME_STATUSES, status).map(|status| Outcome { status, note })
}

fn request_id_from_wire(bytes: &[u8]) -> Result<Option<RequestId>, Unreadable> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| unknown("request_id", bytes.len()))?;
    Ok(Some(RequestId(id)))
}
