//! Decodes the messages that become an [`Extra`]: runs, skips, freezes, pools and other data for which the released
//! record types have no field.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::{Cause, Miss, Winner};
use ticketlock_core::control::{Freeze, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope};
use ticketlock_core::job::{Correction, Job, Run, Skip};
use ticketlock_core::record::{Extra, Revoke, TicketExtras, TokenUnlock};
use ticketlock_core::types::{TicketId, Token};

use super::{
    HOLDER_STATES, REASONS, Unreadable, WINNER_STATES, missing, outcome_from_wire, request_id_from_wire,
    spec_from_wire, ticket_end_from_wire, value_of,
};
use crate::store::journal::messages::{
    WireCause, WireCorrection, WireExtras, WireFreeze, WireFurtherMembers, WireJob, WireMember, WireMiss, WireNotice,
    WirePool, WirePromotion, WireRelease, WireRevoke, WireRun, WireSkip, WireUnlock, WireWinner,
};

pub(super) fn release_from_wire(wire: WireRelease) -> Extra {
    let WireRelease { number, key, slot } = wire;
    let mut release = MemberRelease::default();
    release.key = key.into();
    release.slot = slot;
    Extra::PutRelease(number, release)
}

pub(super) fn further_members_from_wire(wire: WireFurtherMembers) -> Extra {
    let WireFurtherMembers {
        number,
        key,
        token,
        slots,
    } = wire;
    let mut members = FurtherMembers::default();
    members.key = key.into();
    members.token = Token(token);
    members.slots = slots;
    Extra::PutMembers(number, Arc::new(members))
}

pub(super) fn unlock_from_wire(wire: WireUnlock) -> Result<Extra, Unreadable> {
    let WireUnlock {
        key,
        owner,
        request_id,
        token,
        unlock_id,
        was_at_work,
        kept_for,
        was_outcome_required,
    } = wire;

    let mut unlock = TokenUnlock::default();
    unlock.key = key.into();
    unlock.owner = owner.into();
    unlock.request_id = request_id_from_wire(&request_id)?;
    unlock.token = Token(token);
    unlock.unlock_id = request_id_from_wire(&unlock_id)?;
    unlock.was_at_work = was_at_work;
    unlock.was_outcome_required = was_outcome_required;
    unlock.kept_for = Duration::from_nanos(kept_for);
    Ok(Extra::PutUnlock(Arc::new(unlock)))
}

pub(super) fn freeze_from_wire(wire: WireFreeze) -> Arc<Freeze> {
    let WireFreeze {
        number: _,
        prefix,
        is_exact,
        notice,
        duration,
        unix_time,
        part_of,
    } = wire;

    let mut freeze = Freeze::default();
    freeze.scope = Scope::new(prefix, is_exact);
    freeze.notice = notice.map(notice_from_wire).unwrap_or_default();
    freeze.duration = Duration::from_nanos(duration);
    freeze.unix_time = Duration::from_nanos(unix_time);
    freeze.part_of = part_of.map(Into::into);
    Arc::new(freeze)
}

fn notice_from_wire(wire: WireNotice) -> Notice {
    let WireNotice { by, reason } = wire;
    Notice::new(by, reason)
}

pub(super) fn pool_from_wire(wire: WirePool) -> Extra {
    let WirePool {
        number,
        key,
        is_numbered,
        notice,
        members,
        removed_while_out,
    } = wire;
    let mut pool = Pool::default();
    pool.key = key.into();
    pool.is_numbered = is_numbered;
    pool.notice = notice.map(notice_from_wire).unwrap_or_default();
    pool.members = members.into_iter().map(member_from_wire).collect();
    pool.removed_while_out = removed_while_out.into_iter().map(member_from_wire).collect();
    Extra::PutPool(number, Arc::new(pool))
}

fn member_from_wire(wire: WireMember) -> Member {
    let WireMember {
        name,
        slot,
        out,
        is_removed,
    } = wire;
    let mut member = Member::default();
    member.name = name.into();
    member.slot = slot;
    member.out = out.map(notice_from_wire);
    member.is_removed = is_removed;
    member
}

pub(super) fn run_from_wire(wire: WireRun) -> Result<Extra, Unreadable> {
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
        is_pinned,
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
    for (start, stored) in run.days.0.iter_mut().zip(days) {
        *start = stored;
    }
    run.is_pinned = is_pinned;
    Ok(Extra::PutRun(Arc::new(run)))
}

fn correction_from_wire(wire: WireCorrection) -> Arc<Correction> {
    let WireCorrection {
        requested,
        notice,
        unix_seconds,
    } = wire;
    let mut correction = Correction::default();
    correction.requested = job_from_wire(requested.unwrap_or_default());
    correction.notice = notice.map(notice_from_wire).unwrap_or_default();
    correction.unix_seconds = unix_seconds;
    Arc::new(correction)
}

/// Returns `None` if this version does not know the skip's cause. Dropping the skip is safe, because no locking rule
/// depends on it.
pub(super) fn skip_from_wire(wire: WireSkip) -> Result<Option<Extra>, Unreadable> {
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

    let mut skip = Skip::new(Arc::new(spec), job_from_wire(job.unwrap_or_default()), cause);
    skip.number = number;
    skip.ticket = TicketId(ticket);
    skip.waited = Duration::from_millis(waited);
    skip.unix_seconds = unix_seconds;
    skip.follows_gap = follows_gap;
    Ok(Some(Extra::PutSkip(Arc::new(skip))))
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

    let mut winner = Winner::default();
    winner.key = key.into();
    winner.owner = owner.into();
    winner.job = job_from_wire(job.unwrap_or_default());
    winner.state = value_of("state", &WINNER_STATES, state)?;
    winner.unix_seconds = unix_seconds;
    winner.correction = correction.map(correction_from_wire);
    Ok(winner)
}

fn job_from_wire(wire: WireJob) -> Arc<Job> {
    let WireJob { once, sequence } = wire;
    let mut job = Job::default();
    job.once = once.map(Into::into);
    job.sequence = sequence;
    Arc::new(job)
}

pub(super) fn extras_from_wire(wire: WireExtras) -> Result<TicketExtras, Unreadable> {
    let WireExtras {
        revoke,
        outcome_last_ticket,
        job,
        promotion,
        job_outcome,
        cause,
        holder_states,
    } = wire;

    let mut extras = TicketExtras::default();
    extras.revoke = revoke.map(revoke_from_wire);
    extras.outcome_last_ticket = outcome_last_ticket;
    extras.job = job.map(job_from_wire);
    extras.promotion = promotion.map(promotion_from_wire);
    if job_outcome.is_some() {
        extras.job_outcome = Some(outcome_from_wire(job_outcome)?);
    }
    extras.cause = cause_from_wire(cause.unwrap_or_default())?;
    for code in holder_states {
        extras
            .holder_states
            .push(value_of("holder_states", &HOLDER_STATES, code)?);
    }
    Ok(extras)
}

fn promotion_from_wire(wire: WirePromotion) -> Arc<Promotion> {
    let WirePromotion {
        number,
        ticket,
        owner,
        notice,
        key,
    } = wire;
    let mut promotion = Promotion::default();
    promotion.number = number;
    promotion.key = key.into();
    promotion.ticket = TicketId(ticket);
    promotion.owner = owner.into();
    promotion.notice = notice.map(notice_from_wire).unwrap_or_default();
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
    let mut revoke = Revoke::default();
    revoke.token = Token(token);
    revoke.by = by.into();
    revoke.message = message.into();
    revoke.within = Duration::from_nanos(within);
    revoke.unix_time = Duration::from_nanos(unix_time);
    revoke
}
