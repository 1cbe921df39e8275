//! Estimates the stored size of changes, so that a shard can limit its commits without encoding them.

use std::sync::Arc;

use ticketlock_core::cause::Cause;
use ticketlock_core::control::{Freeze, Notice};
use ticketlock_core::job::{Correction, Job};
use ticketlock_core::record::{Change, HoldRecord, NumberedRecord, TicketRecord};
use ticketlock_core::types::{EndReason, LockSpec, LostReason, TicketEnd};

/// The bytes allowed for a record's numeric fields and length prefixes.
const RECORD_OVERHEAD: usize = 128;

/// Returns an upper bound on the stored size of a change, in bytes.
#[must_use]
pub fn change_bytes(change: &Change) -> usize {
    let text = match change {
        Change::Mark(_) | Change::DeleteEnd(_) | Change::DeleteDelay(_) | Change::DeleteNumbered(_) => 0,
        Change::PutTicket(ticket) => ticket_bytes(ticket),
        Change::DeleteTicket { end, cause, .. } => end_bytes(end) + cause.as_deref().map_or(0, cause_bytes),
        Change::PutEnd(end) => {
            end.key.len() + end.owner.len() + reason_bytes(&end.end) + end.cause.as_deref().map_or(0, cause_bytes)
        }
        Change::PutNumbered(record) => numbered_bytes(record),
        Change::PutOutcome(outcome) => outcome.key.len() + outcome.outcome.note.len(),
        Change::DeleteOutcome(key) => key.len(),
        Change::PutDelay(delay) => delay.key.len() + delay.owner.len(),
    };
    RECORD_OVERHEAD + text
}

fn ticket_bytes(ticket: &TicketRecord) -> usize {
    /// The bytes allowed for a claim's numeric fields.
    const CLAIM_BYTES: usize = 36;

    let mut bytes = spec_bytes(&ticket.spec) + ticket.hold.as_deref().map_or(0, hold_bytes);
    for claim in &ticket.claims {
        bytes += CLAIM_BYTES;
        // Each re-entry stores its own `LockSpec`.
        if !Arc::ptr_eq(&claim.spec, &ticket.spec) {
            bytes += spec_bytes(&claim.spec);
        }
    }
    if let Some(job) = &ticket.job {
        bytes += RECORD_OVERHEAD + job_bytes(job);
    }
    if let Some(promotion) = &ticket.promotion {
        bytes += RECORD_OVERHEAD + promotion.key.len() + promotion.owner.len() + notice_bytes(&promotion.notice);
    }
    bytes
}

fn hold_bytes(hold: &HoldRecord) -> usize {
    let mut bytes = hold.previous_outcome.note.len();
    if let Some(outcome) = &hold.job_outcome {
        bytes += outcome.note.len();
    }
    if let Some(revoke) = &hold.revoke {
        bytes += RECORD_OVERHEAD + revoke.by.len() + revoke.message.len();
    }
    bytes
}

fn numbered_bytes(record: &NumberedRecord) -> usize {
    /// The bytes allowed for a pool member's numeric fields and length prefixes.
    const MEMBER_OVERHEAD: usize = 24;
    /// The encoded size of an additional freeze in a record, apart from its texts.
    const FREEZE_OVERHEAD: usize = 48;

    match record {
        // The journal adds tags and lengths to the packed fields, which weighs most for very short metadata.
        NumberedRecord::Run(run) => 3 * run.packed_bytes(),
        NumberedRecord::Unrun(skip) => spec_bytes(&skip.spec) + job_bytes(&skip.job) + cause_bytes(&skip.cause),
        NumberedRecord::Freeze(_, record) => {
            let others = record.others.iter().map(|other| freeze_bytes(other) + FREEZE_OVERHEAD);
            freeze_bytes(&record.longest) + others.sum::<usize>()
        }
        NumberedRecord::Pool(_, pool) => {
            let members = pool.members.len() + pool.removed_while_out.len();
            pool.key.len() + notice_bytes(&pool.notice) + pool.text_bytes() + MEMBER_OVERHEAD * members
        }
        NumberedRecord::Members(_, members) => members.key.len() + MEMBER_OVERHEAD * members.slots.len(),
        NumberedRecord::Unlock(unlock) => unlock.key.len() + unlock.owner.len(),
        NumberedRecord::Release(_, release) => release.key.len(),
    }
}

fn job_bytes(job: &Job) -> usize {
    job.once.as_deref().map_or(0, str::len)
}

fn notice_bytes(notice: &Notice) -> usize {
    notice.by.len() + notice.reason.len()
}

fn freeze_bytes(freeze: &Freeze) -> usize {
    freeze.scope.prefix.len() + notice_bytes(&freeze.notice) + freeze.part_of.as_deref().map_or(0, str::len)
}

fn correction_bytes(correction: &Correction) -> usize {
    RECORD_OVERHEAD + job_bytes(&correction.requested) + notice_bytes(&correction.notice)
}

fn cause_bytes(cause: &Cause) -> usize {
    let text = match cause {
        Cause::Done(winner) | Cause::Replaced(winner) => {
            let correction = winner.correction.as_deref().map_or(0, correction_bytes);
            winner.key.len() + winner.owner.len() + job_bytes(&winner.job) + correction
        }
        Cause::Cancelled(notice) => notice_bytes(notice),
        Cause::Frozen(freeze) => freeze_bytes(freeze),
        Cause::Missed(miss) => miss.cause.as_deref().map_or(0, cause_bytes),
        Cause::Paused => 0,
    };
    RECORD_OVERHEAD + text
}

fn end_bytes(end: &TicketEnd) -> usize {
    end.outcome.note.len() + end.reason.as_ref().map_or(0, reason_bytes)
}

fn spec_bytes(spec: &LockSpec) -> usize {
    /// The bytes allowed for the request ID, numeric fields and length prefixes.
    const SPEC_OVERHEAD: usize = 128;
    let metadata = spec.metadata.iter().map(|(name, value)| name.len() + value.len() + 16);
    let client = spec.client.as_deref().map_or(0, str::len);
    SPEC_OVERHEAD + spec.key.len() + spec.owner.len() + client + metadata.sum::<usize>()
}

fn reason_bytes(reason: &EndReason) -> usize {
    match reason {
        EndReason::Lost(LostReason::Revoked { by, message }) => by.len() + message.len(),
        _ => 0,
    }
}
