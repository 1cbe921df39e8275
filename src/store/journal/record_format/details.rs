//! Decodes the messages about jobs and operator actions: the numbered records, the causes, and the fields of a ticket
//! that the format keeps in `WireExtras`.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::{Cause, Miss, Winner};
use ticketlock_core::control::{
    Freeze, FreezeRecord, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope,
};
use ticketlock_core::job::{Correction, Job, PackedRun, Run, UnrunJob, short_time};
use ticketlock_core::record::{NumberedRecord, Revoke, TicketRecord, TokenUnlock};
use ticketlock_core::types::{TicketId, Token};

use super::{
    HOLDER_STATES, REASONS, Unreadable, WINNER_STATES, missing, outcome_from_wire, request_id_from_wire,
    spec_from_wire, ticket_end_from_wire, value_of,
};
use crate::store::journal::messages::{
    WireCause, WireCorrection, WireExtras, WireFreeze, WireFurtherMembers, WireJob, WireMember, WireMiss, WireNotice,
    WirePool, WirePromotion, WireRelease, WireRevoke, WireRun, WireSkip, WireUnlock, WireWinner,
};

pub(super) fn release_from_wire(wire: WireRelease) -> NumberedRecord {
    let WireRelease { number, key, slot } = wire;
    let release = MemberRelease { key: key.into(), slot };
    NumberedRecord::Release(number, Arc::new(release))
}

pub(super) fn further_members_from_wire(wire: WireFurtherMembers) -> NumberedRecord {
    let WireFurtherMembers {
        number,
        key,
        token,
        slots,
    } = wire;
    let members = FurtherMembers {
        key: key.into(),
        token: Token(token),
        slots,
    };
    NumberedRecord::Members(number, Arc::new(members))
}

pub(super) fn unlock_from_wire(wire: WireUnlock) -> Result<NumberedRecord, Unreadable> {
    let WireUnlock {
        key,
        owner,
        request_id,
        token,
        unlock_id,
        kept_for,
        was_outcome_required,
    } = wire;

    let unlock = TokenUnlock {
        key: key.into(),
        owner: owner.into(),
        request_id: request_id_from_wire(&request_id)?,
        token: Token(token),
        unlock_id: request_id_from_wire(&unlock_id)?,
        was_outcome_required,
        kept_for: Duration::from_nanos(kept_for),
    };
    Ok(NumberedRecord::Unlock(Arc::new(unlock)))
}

pub(super) fn freezes_from_wire(mut wire: WireFreeze) -> Arc<FreezeRecord> {
    let others = wire.others.drain(..).map(freeze_from_wire).collect();
    let longest = freeze_from_wire(wire);
    Arc::new(FreezeRecord { longest, others })
}

fn freeze_from_wire(wire: WireFreeze) -> Arc<Freeze> {
    let WireFreeze {
        number: _,
        prefix,
        is_exact,
        notice,
        duration,
        unix_time,
        part_of,
        others: _,
    } = wire;

    let freeze = Freeze {
        scope: Scope::new(prefix, is_exact),
        notice: notice.map(notice_from_wire).unwrap_or_default(),
        duration: Duration::from_nanos(duration),
        unix_time: Duration::from_nanos(unix_time),
        part_of: part_of.map(Into::into),
    };
    Arc::new(freeze)
}

fn notice_from_wire(wire: WireNotice) -> Notice {
    let WireNotice { by, reason } = wire;
    Notice::new(by, reason)
}

pub(super) fn pool_from_wire(wire: WirePool) -> NumberedRecord {
    let WirePool {
        number,
        key,
        is_numbered,
        notice,
        members,
        removed_while_out,
    } = wire;
    let pool = Pool {
        key: key.into(),
        is_numbered,
        notice: notice.map(notice_from_wire).unwrap_or_default(),
        members: members.into_iter().map(member_from_wire).collect(),
        removed_while_out: removed_while_out.into_iter().map(member_from_wire).collect(),
    };
    NumberedRecord::Pool(number, Arc::new(pool))
}

fn member_from_wire(wire: WireMember) -> Member {
    let WireMember {
        name,
        slot,
        out,
        is_removed,
    } = wire;
    Member {
        name: name.into(),
        slot,
        out: out.map(notice_from_wire),
        is_removed,
    }
}

pub(super) fn run_from_wire(wire: WireRun) -> Result<NumberedRecord, Unreadable> {
    let WireRun {
        number,
        ticket,
        token,
        spec,
        job,
        end,
        unix_seconds,
        follows_gap,
        is_stopped,
        members,
        correction,
        revoked,
        days,
        day_clock,
    } = wire;

    let spec = spec.ok_or_else(|| missing("spec"))?;
    let spec = spec_from_wire(spec)?;
    let end = ticket_end_from_wire(end.unwrap_or_default())?;
    let job = job_from_wire(job.unwrap_or_default());

    let mut run = Run::new(Arc::new(spec), job, end);
    run.number = number;
    run.ticket = TicketId(ticket);
    run.token = Token(token);
    run.unix_seconds = unix_seconds;
    run.follows_gap = follows_gap;
    run.is_stopped = is_stopped;
    run.members = members.into_iter().map(Into::into).collect();
    run.correction = correction.map(correction_from_wire);
    run.revoked = revoked.map(notice_from_wire).map(Arc::new);
    for (start, stored) in run.days.starts.iter_mut().zip(days) {
        *start = short_time(stored);
    }
    run.days.clock = day_clock.unwrap_or(run.days.latest());
    Ok(NumberedRecord::Run(Arc::new(PackedRun::new(&run))))
}

fn correction_from_wire(wire: WireCorrection) -> Arc<Correction> {
    let WireCorrection {
        requested,
        notice,
        unix_seconds,
    } = wire;
    let correction = Correction {
        requested: job_from_wire(requested.unwrap_or_default()),
        notice: notice.map(notice_from_wire).unwrap_or_default(),
        unix_seconds,
    };
    Arc::new(correction)
}

/// Returns `None` if this version does not know the skip's cause. Dropping the skip is safe, because no locking rule
/// depends on it.
pub(super) fn skip_from_wire(wire: WireSkip) -> Result<Option<NumberedRecord>, Unreadable> {
    let WireSkip {
        number,
        ticket,
        spec,
        job,
        cause,
        waited,
        unix_seconds,
        follows_gap,
    } = wire;

    let Some(cause) = cause_from_wire(cause.unwrap_or_default())? else {
        return Ok(None);
    };
    let spec = spec.ok_or_else(|| missing("spec"))?;
    let spec = spec_from_wire(spec)?;

    let mut skip = UnrunJob::new(Arc::new(spec), job_from_wire(job.unwrap_or_default()), cause);
    skip.number = number;
    skip.ticket = TicketId(ticket);
    skip.waited = Duration::from_millis(waited);
    skip.unix_seconds = unix_seconds;
    skip.follows_gap = follows_gap;
    Ok(Some(NumberedRecord::Unrun(Arc::new(skip))))
}

/// Returns `None` if this version does not know the cause.
fn cause_from_wire(wire: WireCause) -> Result<Option<Arc<Cause>>, Unreadable> {
    let WireCause {
        done,
        replaced,
        cancelled,
        frozen,
        missed,
        paused,
    } = wire;

    let cause = if let Some(winner) = done {
        Cause::Done(winner_from_wire(winner)?)
    } else if let Some(winner) = replaced {
        Cause::Replaced(winner_from_wire(winner)?)
    } else if let Some(notice) = cancelled {
        Cause::Cancelled(notice_from_wire(notice))
    } else if let Some(freeze) = frozen {
        Cause::Frozen(freeze_from_wire(freeze))
    } else if let Some(miss) = missed {
        Cause::Missed(miss_from_wire(*miss)?)
    } else if paused {
        Cause::Paused
    } else {
        return Ok(None);
    };
    Ok(Some(Arc::new(cause)))
}

fn miss_from_wire(wire: WireMiss) -> Result<Miss, Unreadable> {
    let WireMiss { cause, token, reason } = wire;
    let mut miss = Miss::new(value_of("reason", &REASONS, reason)?);
    miss.cause = cause_from_wire(cause.unwrap_or_default())?;
    miss.token = token.map(Token);
    Ok(miss)
}

fn winner_from_wire(wire: WireWinner) -> Result<Winner, Unreadable> {
    let WireWinner {
        key,
        owner,
        job,
        state,
        unix_seconds,
        correction,
    } = wire;

    let winner = Winner {
        key: key.into(),
        owner: owner.into(),
        job: job_from_wire(job.unwrap_or_default()),
        state: value_of("state", &WINNER_STATES, state)?,
        unix_seconds,
        correction: correction.map(correction_from_wire),
    };
    Ok(winner)
}

fn job_from_wire(wire: WireJob) -> Arc<Job> {
    let WireJob { once, sequence } = wire;
    let job = Job {
        once: once.map(Into::into),
        sequence,
    };
    Arc::new(job)
}

/// Returns the cause that accompanies the end of a request.
pub(super) fn cause_in(extras: Option<Box<WireExtras>>) -> Result<Option<Arc<Cause>>, Unreadable> {
    match extras.and_then(|extras| extras.cause) {
        Some(cause) => cause_from_wire(cause),
        None => Ok(None),
    }
}

/// Completes a decoded ticket with the fields that the format keeps outside its message.
pub(super) fn add_extras(record: &mut TicketRecord, wire: WireExtras) -> Result<(), Unreadable> {
    let WireExtras {
        revoke,
        outcome_last_ticket,
        job,
        promotion,
        job_outcome,
        // Only the end of a request has a cause.
        cause: _,
        holder_states,
    } = wire;

    record.job = job.map(job_from_wire);
    record.promotion = promotion.map(promotion_from_wire);
    for (claim, code) in record.claims.iter_mut().zip(holder_states) {
        claim.holder_state = value_of("holder_states", &HOLDER_STATES, code)?;
    }
    if let Some(hold) = &mut record.hold {
        hold.revoke = revoke.map(revoke_from_wire).map(Box::new);
        hold.outcome_last_ticket = outcome_last_ticket;
        if job_outcome.is_some() {
            hold.job_outcome = Some(Box::new(outcome_from_wire(job_outcome)?));
        }
    }
    Ok(())
}

fn promotion_from_wire(wire: WirePromotion) -> Arc<Promotion> {
    let WirePromotion {
        number,
        ticket,
        owner,
        notice,
        key,
    } = wire;
    let promotion = Promotion {
        number,
        key: key.into(),
        ticket: TicketId(ticket),
        owner: owner.into(),
        notice: notice.map(notice_from_wire).unwrap_or_default(),
    };
    Arc::new(promotion)
}

fn revoke_from_wire(wire: WireRevoke) -> Revoke {
    let WireRevoke {
        token,
        by,
        message,
        within,
        unix_time,
    } = wire;
    Revoke {
        token: Token(token),
        by: by.into(),
        message: message.into(),
        within: Duration::from_nanos(within),
        unix_time: Duration::from_nanos(unix_time),
    }
}
