//! The encoding of changes in journal entries: Protocol Buffers messages, so that later versions can add fields.
//!
//! Durations are stored in nanoseconds. A record with an unknown value is refused, because a lock that is only partially understood
//! could be granted twice.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndReason, EndRecord, HoldRecord, OutcomeRecord, TicketEnd,
    TicketRecord,
};
use ticketlock_core::types::{
    LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner, TicketId,
    Token,
};

use super::driver::DriverError;
use super::messages::{
    Pair, WireChange, WireChangeKind, WireClaim, WireDelay, WireEnd, WireHold, WireOutcome, WireOutcomeRecord,
    WireSpec, WireTicket, WireTicketEnd,
};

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

/// Appends a change of a shard to an entry. Returns its size in bytes.
pub(super) fn encode_change(shard: u32, change: &Change, entry: &mut Vec<u8>) -> usize {
    let kind = match change {
        Change::Mark(mark) => WireChangeKind::Mark(*mark),
        Change::PutTicket(record) => WireChangeKind::PutTicket(ticket_to_wire(record)),
        Change::DeleteTicket(ticket, _) => WireChangeKind::DeleteTicket(ticket.0),
        Change::PutEnd(record) => WireChangeKind::PutEnd(end_to_wire(record)),
        Change::DeleteEnd(number) => WireChangeKind::DeleteEnd(*number),
        Change::PutOutcome(record) => WireChangeKind::PutOutcome(WireOutcomeRecord {
            key: record.key.to_string(),
            outcome: Some(outcome_to_wire(&record.outcome)),
            last_ticket: record.last_ticket,
        }),
        Change::DeleteOutcome(key) => WireChangeKind::DeleteOutcome(key.to_string()),
        Change::PutDelay(record) => WireChangeKind::PutDelay(delay_to_wire(record)),
        Change::DeleteDelay(token) => WireChangeKind::DeleteDelay(token.0),
    };
    let start = entry.len();
    let change = WireChange {
        shard,
        kind: Some(kind),
        end: match change {
            Change::DeleteTicket(_, end) => Some(ticket_end_to_wire(end)),
            _ => None,
        },
    };
    // A vector grows as necessary, so this cannot fail.
    let _ = change.encode_length_delimited(entry);
    entry.len() - start
}

/// Removes the first change from `entry`, and returns it with its shard.
pub(super) fn decode_change(entry: &mut &[u8]) -> Result<(u32, Change), Unreadable> {
    let change = WireChange::decode_length_delimited(entry).map_err(Unreadable::new)?;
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
    Ok((change.shard, decoded))
}

fn ticket_to_wire(record: &TicketRecord) -> WireTicket {
    let own = |claim: &ClaimRecord| Arc::ptr_eq(&claim.spec, &record.spec) || claim.spec == record.spec;
    let claims = record.claims.iter().map(|claim| WireClaim {
        spec: (!own(claim)).then(|| spec_to_wire(&claim.spec)),
        attach_number: claim.attach_number,
        ttl: nanos(claim.ttl),
    });
    let hold = record.hold.as_ref().map(|hold| WireHold {
        token: hold.token.0,
        unacked: hold.unacked,
        longest_lease: nanos(hold.longest_lease),
        permit_slot: hold.permit_slot,
        previous_outcome: (hold.previous_outcome != Outcome::default())
            .then(|| outcome_to_wire(&hold.previous_outcome)),
    });
    WireTicket {
        number: record.ticket.0,
        order: record.order,
        spec: Some(spec_to_wire(&record.spec)),
        ttl: nanos(record.ttl),
        claims: claims.collect(),
        hold,
        seen_in: period_to_wire(record.seen_in),
    }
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

fn end_to_wire(record: &EndRecord) -> WireEnd {
    let (reason, by, message) = reason_to_wire(&record.end);
    WireEnd {
        number: record.number,
        key: record.key.to_string(),
        owner: record.owner.to_string(),
        request_id: request_id_to_wire(record.request_id),
        token: record.token.map(|token| token.0),
        reason,
        by,
        message,
    }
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

fn ticket_end_to_wire(end: &TicketEnd) -> WireTicketEnd {
    let (reason, by, message) = end.reason.as_ref().map(reason_to_wire).unwrap_or_default();
    WireTicketEnd {
        lasted: nanos(end.lasted) / 1_000_000,
        reason,
        by,
        message,
        outcome: (end.outcome != Outcome::default()).then(|| outcome_to_wire(&end.outcome)),
    }
}

fn ticket_end_from_wire(wire: WireTicketEnd) -> Result<TicketEnd, Unreadable> {
    let reason = (wire.reason > 0).then(|| reason_from_wire(wire.reason, wire.by, wire.message));
    Ok(TicketEnd {
        lasted: Duration::from_millis(wire.lasted),
        reason: reason.transpose()?,
        outcome: outcome_from_wire(wire.outcome)?,
    })
}

/// Returns the number of a reason, and for a revoked lock the operator and the message.
fn reason_to_wire(reason: &EndReason) -> (u32, String, String) {
    let (by, message) = match reason {
        EndReason::Lost(LostReason::Revoked { by, message }) => (by.to_string(), message.to_string()),
        _ => Default::default(),
    };
    let number = match reason {
        EndReason::Lost(LostReason::Expired) => 1,
        EndReason::Lost(LostReason::Disconnected) => 2,
        EndReason::Lost(LostReason::Revoked { .. }) => 3,
        EndReason::Lost(LostReason::MaxHold) => 4,
        EndReason::Lost(LostReason::NotAcked) => 5,
        EndReason::Refused(RefusedReason::WouldWait) => 11,
        EndReason::Refused(RefusedReason::WaitTimeout) => 12,
        EndReason::Refused(RefusedReason::Cancelled) => 13,
        EndReason::Refused(RefusedReason::NotHeld) => 14,
        EndReason::Refused(RefusedReason::Disconnected) => 15,
        EndReason::Refused(RefusedReason::Revoked) => 16,
        EndReason::Refused(RefusedReason::Replaced) => 17,
        EndReason::Refused(RefusedReason::Deadlock) => 18,
    };
    (number, by, message)
}

fn reason_from_wire(number: u32, by: String, message: String) -> Result<EndReason, Unreadable> {
    Ok(match number {
        1 => EndReason::Lost(LostReason::Expired),
        2 => EndReason::Lost(LostReason::Disconnected),
        3 => EndReason::Lost(LostReason::Revoked {
            by: by.into(),
            message: message.into(),
        }),
        4 => EndReason::Lost(LostReason::MaxHold),
        5 => EndReason::Lost(LostReason::NotAcked),
        11 => EndReason::Refused(RefusedReason::WouldWait),
        12 => EndReason::Refused(RefusedReason::WaitTimeout),
        13 => EndReason::Refused(RefusedReason::Cancelled),
        14 => EndReason::Refused(RefusedReason::NotHeld),
        15 => EndReason::Refused(RefusedReason::Disconnected),
        16 => EndReason::Refused(RefusedReason::Revoked),
        17 => EndReason::Refused(RefusedReason::Replaced),
        18 => EndReason::Refused(RefusedReason::Deadlock),
        number => return Err(unknown("reason", number)),
    })
}

fn delay_to_wire(record: &DelayRecord) -> WireDelay {
    let (mode, permits, capacity) = mode_to_wire(record.mode);
    WireDelay {
        key: record.key.to_string(),
        owner: record.owner.to_string(),
        token: record.token.0,
        mode,
        permits,
        capacity,
        permit_slot: record.permit_slot,
        duration: nanos(record.duration),
        started_in: period_to_wire(record.started_in),
    }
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

/// For `tools/fuzz/`: if the bytes can be decoded, the result must be the same after it was encoded and decoded again.
///
/// # Panics
/// Panics if the result differs.
pub fn fuzz_record(mut bytes: &[u8]) {
    if let Ok((shard, change)) = decode_change(&mut bytes) {
        let mut encoded = Vec::new();
        encode_change(shard, &change, &mut encoded);
        assert_eq!(
            decode_change(&mut encoded.as_slice()),
            Ok((shard, change)),
            "the encoded change differs"
        );
    }
}

fn mode_to_wire(mode: Mode) -> (u32, u32, u32) {
    match mode {
        Mode::Exclusive => (0, 0, 0),
        Mode::Shared => (1, 0, 0),
        Mode::Permits { permits, capacity } => (2, permits, capacity),
    }
}

fn mode_from_wire(mode: u32, permits: u32, capacity: u32) -> Result<Mode, Unreadable> {
    match mode {
        0 => Ok(Mode::Exclusive),
        1 => Ok(Mode::Shared),
        2 if 1 <= permits && permits <= capacity => Ok(Mode::Permits { permits, capacity }),
        mode => Err(unknown("mode", format!("{mode} ({permits} of {capacity})"))),
    }
}

fn spec_to_wire(spec: &LockSpec) -> WireSpec {
    let (mode, permits, capacity) = mode_to_wire(spec.mode);
    let (on_disconnect, grace) = match spec.on_disconnect {
        OnDisconnect::Release => (0, 0),
        OnDisconnect::Grace(grace) => (1, nanos(grace)),
        OnDisconnect::Lease => (2, 0),
    };
    let pair = |(name, value): &(String, String)| Pair {
        name: name.clone(),
        value: value.clone(),
    };
    WireSpec {
        key: spec.key.to_string(),
        owner: spec.owner.to_string(),
        request_id: request_id_to_wire(spec.request_id),
        mode,
        permits,
        capacity,
        wait_timeout: spec.wait_timeout.map(nanos),
        on_disconnect,
        grace,
        same_owner: match spec.same_owner {
            SameOwner::Wait => 0,
            SameOwner::Reenter => 1,
            SameOwner::Refuse => 2,
        },
        lock_delay: nanos(spec.lock_delay),
        max_hold: spec.max_hold.map(nanos),
        metadata: spec.metadata.iter().map(pair).collect(),
        min_hold: nanos(spec.min_hold),
        newest: spec.newest,
        client: spec.client.as_deref().map(str::to_owned),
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
    let same_owner = match wire.same_owner {
        0 => SameOwner::Wait,
        1 => SameOwner::Reenter,
        2 => SameOwner::Refuse,
        policy => return Err(unknown("same_owner", policy)),
    };
    Ok(LockSpec {
        key: wire.key.into(),
        owner: wire.owner.into(),
        request_id: request_id_from_wire(&wire.request_id)?,
        mode,
        wait_timeout: wire.wait_timeout.map(Duration::from_nanos),
        on_disconnect,
        same_owner,
        lock_delay: Duration::from_nanos(wire.lock_delay),
        max_hold: wire.max_hold.map(Duration::from_nanos),
        metadata: wire.metadata.into_iter().map(|pair| (pair.name, pair.value)).collect(),
        min_hold: Duration::from_nanos(wire.min_hold),
        newest: wire.newest,
        client: wire.client.map(Into::into),
    })
}

fn outcome_to_wire(outcome: &Outcome) -> WireOutcome {
    WireOutcome {
        status: match outcome.status {
            OutcomeStatus::Unspecified => 0,
            OutcomeStatus::Success => 1,
            OutcomeStatus::Failure => 2,
            OutcomeStatus::Lost => 3,
        },
        note: outcome.note.clone(),
    }
}

fn outcome_from_wire(wire: Option<WireOutcome>) -> Result<Outcome, Unreadable> {
    let Some(wire) = wire else {
        return Ok(Outcome::default());
    };
    let status = match wire.status {
        0 => OutcomeStatus::Unspecified,
        1 => OutcomeStatus::Success,
        2 => OutcomeStatus::Failure,
        3 => OutcomeStatus::Lost,
        status => return Err(unknown("outcome", status)),
    };
    Ok(Outcome {
        status,
        note: wire.note,
    })
}

fn request_id_to_wire(id: Option<RequestId>) -> Vec<u8> {
    id.map(|id| id.0.to_vec()).unwrap_or_default()
}

fn request_id_from_wire(bytes: &[u8]) -> Result<Option<RequestId>, Unreadable> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| unknown("request_id", bytes.len()))?;
    Ok(Some(RequestId(id)))
}

/// Bound: five centuries; every limit of a time is far below.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
