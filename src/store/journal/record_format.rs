//! Decodes the changes in journal entries. They are Protobuf messages, so that later versions can add fields.
//!
//! Durations are stored in nanoseconds, with a few exceptions in milliseconds. A record with an unknown value is
//! rejected, because a lock that is only partially understood could be granted twice.
//!
//! Invariant: each message is destructured without `..`, so a field added to `messages` breaks the build until it is
//! decoded here.

mod details;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use ticketlock_core::cause::WinnerState;
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndRecord, HoldRecord, HolderState, NumberedRecord, OutcomeRecord,
    TicketRecord,
};
use ticketlock_core::types::{
    EndReason, LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner,
    TicketEnd, TicketId, Token,
};

use self::details::{
    add_extras, cause_in, freezes_from_wire, further_members_from_wire, pool_from_wire, release_from_wire,
    run_from_wire, skip_from_wire, unlock_from_wire,
};
use super::messages::{
    Pair, WireChange, WireChangeKind, WireClaim, WireDelay, WireEnd, WireExtras, WireHold, WireOutcome,
    WireOutcomeRecord, WireSpec, WireTicket, WireTicketEnd,
};

/// A manual hold is stored with this text as its client (T8). It cannot collide with a network address.
pub(super) const MANUAL_CLIENT: &str = "by hand";

/// No end record has this number, so the format uses its deletion as a no-op `kind`.
pub(super) const NO_END: u64 = 0;

/// The code for [`LostReason::Revoked`], which is not in `REASONS` because it has additional fields.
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
    (17, EndReason::Refused(RefusedReason::Skipped)),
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
pub(super) const HOLDER_STATES: [(u32, HolderState); 3] = [
    (0, HolderState::Unstated),
    (1, HolderState::AtWork),
    (2, HolderState::Detached),
];
pub(super) const WINNER_STATES: [(u32, WinnerState); 3] = [
    (0, WinnerState::Waiting),
    (1, WinnerState::Running),
    (2, WinnerState::Succeeded),
];

/// The error returned when a journal entry cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}")]
pub struct Unreadable {
    pub(super) problem: String,
    /// True if the entry is unsupported rather than corrupt: it needs a newer server version, or belongs to another
    /// partition.
    pub(super) is_newer: bool,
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
}

/// The error for a field with an unknown value.
fn unknown(field: &str, value: impl std::fmt::Display) -> Unreadable {
    Unreadable::newer(format!("{field}: this version does not support the value {value}"))
}

/// A newer version may have replaced the field with one that this version skips, so this does not count as corruption.
fn missing(field: &str) -> Unreadable {
    Unreadable::newer(format!(
        "{field}: missing, or in a form that this version does not support"
    ))
}

/// The times that the journal stores alongside the record of a ticket or a lock delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StartTimes {
    /// The Unix time, in seconds, at which the ticket's hold or wait began. Zero if unknown or omitted.
    pub(super) since: u32,
    /// The active time, in milliseconds, at which the lock delay or the ticket's timers (such as its wait timeout)
    /// started. `None` if there are none.
    pub(super) times_since: Option<u64>,
}

/// Decodes the first change in `entry` and advances past it. Returns the shard, the change and its times, or
/// `None` for a no-op, which may carry the job list or a record that this version can skip.
pub(super) fn decode_change(entry: &mut &[u8]) -> Result<Option<(u32, Change, StartTimes)>, Unreadable> {
    let WireChange {
        shard,
        kind,
        end,
        since,
        extras,
        times_since,
        put_run,
        delete_extra,
        put_release,
        put_freeze,
        put_pool,
        put_skip,
        put_members,
        put_unlock,
    } = WireChange::decode_length_delimited(entry).map_err(Unreadable::new)?;

    // Order: check for a numbered record first, because its `kind` is only a placeholder.
    let numbered = if let Some(run) = put_run {
        Some(run_from_wire(*run)?)
    } else if let Some(release) = put_release {
        Some(release_from_wire(*release))
    } else if let Some(freeze) = put_freeze {
        Some(NumberedRecord::Freeze(freeze.number, freezes_from_wire(*freeze)))
    } else if let Some(pool) = put_pool {
        Some(pool_from_wire(*pool))
    } else if let Some(skip) = put_skip {
        skip_from_wire(*skip)?
    } else if let Some(members) = put_members {
        Some(further_members_from_wire(*members))
    } else if let Some(unlock) = put_unlock {
        Some(unlock_from_wire(*unlock)?)
    } else {
        None
    };
    let change = match (numbered, delete_extra, kind) {
        (Some(record), _, _) => Change::PutNumbered(record),
        (None, Some(number), _) => Change::DeleteNumbered(number),
        (None, None, Some(WireChangeKind::DeleteEnd(NO_END))) => return Ok(None),
        (None, None, Some(kind)) => change_from_wire(kind, end, extras)?,
        (None, None, None) => return Err(missing("change")),
    };
    Ok(Some((shard, change, StartTimes { since, times_since })))
}

/// Decodes a change. `end` is only used for `DeleteTicket`. `extras` completes a ticket, or has the cause of an end.
fn change_from_wire(
    kind: WireChangeKind,
    end: Option<WireTicketEnd>,
    extras: Option<Box<WireExtras>>,
) -> Result<Change, Unreadable> {
    Ok(match kind {
        WireChangeKind::Mark(mark) => Change::Mark(mark),
        WireChangeKind::PutTicket(wire) => {
            let mut record = Box::new(ticket_from_wire(wire)?);
            if let Some(extras) = extras {
                add_extras(&mut record, *extras)?;
            }
            Change::PutTicket(record)
        }
        WireChangeKind::DeleteTicket(ticket) => Change::DeleteTicket {
            ticket: TicketId(ticket),
            end: end.map(ticket_end_from_wire).transpose()?.unwrap_or_default(),
            cause: cause_in(extras)?,
        },
        WireChangeKind::PutEnd(wire) => Change::PutEnd(end_from_wire(wire, extras)?),
        WireChangeKind::DeleteEnd(number) => Change::DeleteEnd(number),
        WireChangeKind::PutOutcome(wire) => Change::PutOutcome(outcome_record_from_wire(wire)?),
        WireChangeKind::DeleteOutcome(key) => Change::DeleteOutcome(key.into()),
        WireChangeKind::PutDelay(wire) => Change::PutDelay(delay_from_wire(wire)?),
        WireChangeKind::DeleteDelay(token) => Change::DeleteDelay(Token(token)),
    })
}

fn ticket_from_wire(wire: WireTicket) -> Result<TicketRecord, Unreadable> {
    let WireTicket {
        number,
        order,
        spec,
        ttl,
        claims,
        hold,
        seen_in,
    } = wire;

    let spec = spec.ok_or_else(|| missing("spec"))?;
    let spec = Arc::new(spec_from_wire(spec)?);
    if claims.is_empty() {
        return Err(missing("claims"));
    }
    let claims = claims
        .into_iter()
        .map(|claim| claim_from_wire(claim, &spec))
        .collect::<Result<_, Unreadable>>()?;
    let hold = match hold {
        Some(hold) => Some(Box::new(hold_from_wire(hold)?)),
        None => None,
    };

    Ok(TicketRecord {
        ticket: TicketId(number),
        order,
        spec,
        ttl: Duration::from_nanos(ttl),
        claims,
        hold,
        seen_in: period_from_wire(seen_in),
        job: None,
        promotion: None,
    })
}

/// Decodes a claim. If its spec was omitted, it shares the ticket's.
fn claim_from_wire(wire: WireClaim, ticket_spec: &Arc<LockSpec>) -> Result<ClaimRecord, Unreadable> {
    let WireClaim {
        spec,
        attach_number,
        ttl,
    } = wire;
    let spec = match spec {
        Some(spec) => Arc::new(spec_from_wire(spec)?),
        None => Arc::clone(ticket_spec),
    };
    Ok(ClaimRecord {
        spec,
        attach_number,
        ttl: Duration::from_nanos(ttl),
        holder_state: HolderState::Unstated,
    })
}

fn hold_from_wire(wire: WireHold) -> Result<HoldRecord, Unreadable> {
    let WireHold {
        token,
        unacked,
        previous_outcome,
        longest_lease,
        permit_slot,
    } = wire;
    Ok(HoldRecord {
        token: Token(token),
        unacked,
        longest_lease: Duration::from_nanos(longest_lease),
        permit_slot,
        previous_outcome: outcome_from_wire(previous_outcome)?,
        ..HoldRecord::default()
    })
}

fn end_from_wire(wire: WireEnd, extras: Option<Box<WireExtras>>) -> Result<EndRecord, Unreadable> {
    let WireEnd {
        number,
        key,
        owner,
        request_id,
        token,
        reason,
        by,
        message,
    } = wire;
    Ok(EndRecord {
        number,
        key: key.into(),
        owner: owner.into(),
        request_id: request_id_from_wire(&request_id)?,
        token: token.map(Token),
        end: reason_from_wire(reason, by, message)?,
        cause: cause_in(extras)?,
    })
}

fn ticket_end_from_wire(wire: WireTicketEnd) -> Result<TicketEnd, Unreadable> {
    let WireTicketEnd {
        lasted,
        reason,
        by,
        message,
        outcome,
    } = wire;

    let reason = match reason {
        // The holder unlocked.
        0 => None,
        code => Some(reason_from_wire(code, by, message)?),
    };
    Ok(TicketEnd {
        lasted: Duration::from_millis(lasted),
        reason,
        outcome: outcome_from_wire(outcome)?,
    })
}

/// Decodes an end reason. `by` and `message` are only used for a hold that an operator revoked.
fn reason_from_wire(code: u32, by: String, message: String) -> Result<EndReason, Unreadable> {
    if code != REVOKED {
        return value_of("reason", &REASONS, code);
    }
    Ok(EndReason::Lost(LostReason::Revoked {
        by: by.into(),
        message: message.into(),
    }))
}

/// Looks up the value for a wire code in a code table. `field` is the name to use in the error message.
fn value_of<T: Clone>(field: &str, codes: &[(u32, T)], code: u32) -> Result<T, Unreadable> {
    match codes.iter().find(|(known, _)| *known == code) {
        Some((_, value)) => Ok(value.clone()),
        None => Err(unknown(field, code)),
    }
}

fn outcome_record_from_wire(wire: WireOutcomeRecord) -> Result<OutcomeRecord, Unreadable> {
    let WireOutcomeRecord {
        key,
        outcome,
        last_ticket,
    } = wire;
    Ok(OutcomeRecord {
        key: key.into(),
        outcome: outcome_from_wire(outcome)?,
        last_ticket,
    })
}

fn delay_from_wire(wire: WireDelay) -> Result<DelayRecord, Unreadable> {
    let WireDelay {
        key,
        owner,
        token,
        mode,
        permits,
        capacity,
        permit_slot,
        duration,
        started_in,
    } = wire;
    Ok(DelayRecord {
        key: key.into(),
        owner: owner.into(),
        token: Token(token),
        mode: mode_from_wire(mode, permits, capacity)?,
        permit_slot,
        duration: Duration::from_nanos(duration),
        started_in: period_from_wire(started_in),
    })
}

/// Converts a duration to whole milliseconds.
pub(super) fn millis_to_wire(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn period_to_wire(period: ActivePeriod) -> u64 {
    millis_to_wire(period.0)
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
    let WireSpec {
        key,
        owner,
        request_id,
        mode,
        permits,
        capacity,
        wait_timeout,
        on_disconnect,
        grace,
        same_owner,
        lock_delay,
        max_hold,
        metadata,
        min_hold,
        newest,
        client,
    } = wire;

    let mode = mode_from_wire(mode, permits, capacity)?;
    let on_disconnect = match on_disconnect {
        0 => OnDisconnect::Release,
        1 => OnDisconnect::Grace(Duration::from_nanos(grace)),
        2 => OnDisconnect::Lease,
        policy => return Err(unknown("on_disconnect", policy)),
    };
    let is_manual = client.as_deref() == Some(MANUAL_CLIENT);
    Ok(LockSpec {
        key: key.into(),
        owner: owner.into(),
        request_id: request_id_from_wire(&request_id)?,
        mode,
        wait_timeout: wait_timeout.map(Duration::from_nanos),
        on_disconnect,
        same_owner: value_of("same_owner", &SAME_OWNERS, same_owner)?,
        lock_delay: Duration::from_nanos(lock_delay),
        max_hold: max_hold.map(Duration::from_nanos),
        metadata: metadata.into_iter().map(|Pair { name, value }| (name, value)).collect(),
        min_hold: Duration::from_nanos(min_hold),
        newest,
        client: client.filter(|_| !is_manual).map(Into::into),
        is_manual,
    })
}

fn outcome_from_wire(wire: Option<WireOutcome>) -> Result<Outcome, Unreadable> {
    let WireOutcome { status, note } = wire.unwrap_or_default();
    let status = value_of("outcome", &OUTCOME_STATUSES, status)?;
    Ok(Outcome { status, note })
}

fn request_id_from_wire(bytes: &[u8]) -> Result<Option<RequestId>, Unreadable> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| unknown("request_id", bytes.len()))?;
    Ok(Some(RequestId(id)))
}
