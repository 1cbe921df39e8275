//! Encodes changes directly in the wire format defined in `messages`. Building that module's protobuf structs first and
//! encoding them with `prost` takes eight times as long.
//!
//! The ticket's records are destructured without `..`, so that the compiler catches a forgotten field. The
//! `every_field_is_written` test covers all records.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::{Cause, Miss, Winner};
use ticketlock_core::control::{Freeze, FreezeRecord, FurtherMembers, Member, Notice, Pool};
use ticketlock_core::job::{Correction, Job, Run, UnrunJob};
use ticketlock_core::record::{
    Change, ClaimRecord, DelayRecord, EndRecord, HoldRecord, HolderState, NumberedRecord, OutcomeRecord, TicketRecord,
    TokenUnlock,
};
use ticketlock_core::types::{EndReason, LockSpec, LostReason, Mode, OnDisconnect, Outcome, RequestId, TicketEnd};
use ticketlock_proto::fields::Fields;

use super::record_format::{
    HOLDER_STATES, MANUAL_CLIENT, NO_END, OUTCOME_STATUSES, REASONS, REVOKED, SAME_OWNERS, StartTimes, WINNER_STATES,
    decode_change, millis_to_wire, period_to_wire,
};
use crate::store::shard_records::put_numbered_last;

/// A commit's changes, along with their encoding. The committing shard encodes them, to keep that work off the writer.
pub(super) struct EncodedChanges {
    pub(super) changes: Vec<Change>,
    /// The encoded `changes`, without their [`StartTimes`].
    pub(super) bytes: Vec<u8>,
}

impl EncodedChanges {
    pub(super) fn new(shard: u32, mut changes: Vec<Change>) -> Self {
        put_numbered_last(&mut changes);
        let mut bytes = Vec::with_capacity(256);
        for change in &changes {
            encode_change(shard, change, StartTimes::default(), &mut bytes);
        }
        Self { changes, bytes }
    }
}

/// Appends a shard's change to `entry`, and returns its encoded size in bytes.
pub(super) fn encode_change(shard: u32, change: &Change, times: StartTimes, entry: &mut Vec<u8>) -> usize {
    let start = entry.len();
    let mut fields = Fields(std::mem::take(entry));
    let StartTimes { since, times_since } = times;

    fields.with_length(|fields| {
        fields.number(1, shard);
        write_change(fields, change);
        fields.number(12, since).optional(14, times_since);
        match change {
            Change::PutTicket(record) if has_extras(record) => fields.message(13, |it| write_extras(it, record)),
            Change::DeleteTicket { cause: Some(cause), .. } | Change::PutEnd(EndRecord { cause: Some(cause), .. }) => {
                fields.message(13, |it| it.message(6, |it| write_cause(it, cause)))
            }
            _ => fields,
        }
    });

    *entry = fields.0;
    entry.len() - start
}

/// Fuzzing entry point for `tools/fuzz/`: checks that any change decoded from `bytes` survives an encode/decode round
/// trip.
///
/// # Panics
/// Panics if the round trip alters the change.
pub fn fuzz_record(mut bytes: &[u8]) {
    if let Ok(Some((shard, change, times))) = decode_change(&mut bytes) {
        let mut encoded = Vec::new();
        encode_change(shard, &change, times, &mut encoded);
        assert_eq!(
            decode_change(&mut encoded.as_slice()),
            Ok(Some((shard, change, times))),
            "internal error: the decoded change differs from the original"
        );
    }
}

fn write_change<'a>(fields: &'a mut Fields, change: &Change) -> &'a mut Fields {
    match change {
        Change::Mark(mark) => fields.optional(2, Some(*mark)),
        Change::PutTicket(record) => fields.message(3, |it| write_ticket(it, record)),
        Change::DeleteTicket { ticket, end, .. } => {
            fields.optional(4, Some(ticket.0)).message(11, |it| write_end(it, end))
        }
        Change::PutEnd(record) => fields.message(5, |it| write_end_record(it, record)),
        Change::DeleteEnd(number) => fields.optional(6, Some(*number)),
        Change::PutOutcome(record) => fields.message(7, |it| write_outcome_record(it, record)),
        Change::DeleteOutcome(key) => fields.bytes(8, Some(key.as_bytes())),
        Change::PutDelay(record) => fields.message(9, |it| write_delay(it, record)),
        Change::DeleteDelay(token) => fields.optional(10, Some(token.0)),
        Change::PutNumbered(record) => write_numbered(fields, record),
        Change::DeleteNumbered(number) => write_no_op(fields).optional(16, Some(*number)),
    }
}

/// Writes the placeholder `kind` that lets a reader skip a change which it does not know.
fn write_no_op(fields: &mut Fields) -> &mut Fields {
    fields.optional(6, Some(NO_END))
}

/// Freezes, pools and further members have no placeholder, because a reader that skips them would grant their locks.
fn write_numbered<'a>(fields: &'a mut Fields, record: &NumberedRecord) -> &'a mut Fields {
    match record {
        NumberedRecord::Run(run) => write_no_op(fields).message(15, |it| write_run(it, &run.unpack())),
        NumberedRecord::Unrun(skip) => write_no_op(fields).message(20, |it| write_skip(it, skip)),
        NumberedRecord::Unlock(unlock) => write_no_op(fields).message(22, |it| write_unlock(it, unlock)),
        NumberedRecord::Release(number, release) => write_no_op(fields).message(17, |it| {
            it.number(1, *number).text(2, &release.key).number(3, release.slot)
        }),
        NumberedRecord::Freeze(number, record) => fields.message(18, |it| write_freezes(it.number(1, *number), record)),
        NumberedRecord::Pool(number, pool) => fields.message(19, |it| write_pool(it.number(1, *number), pool)),
        NumberedRecord::Members(number, members) => {
            fields.message(21, |it| write_further_members(it.number(1, *number), members))
        }
    }
}

fn write_end_record<'a>(fields: &'a mut Fields, record: &EndRecord) -> &'a mut Fields {
    let EndRecord {
        number,
        key,
        owner,
        request_id,
        token,
        end,
        // Written by `encode_change`, outside this message.
        cause: _,
    } = record;
    write_request(fields, key, owner, *request_id);
    fields.optional(4, token.map(|token| token.0));
    write_reason(fields, 5, Some(end));
    fields.number(8, *number)
}

fn write_outcome_record<'a>(fields: &'a mut Fields, record: &OutcomeRecord) -> &'a mut Fields {
    let OutcomeRecord {
        key,
        outcome,
        last_ticket,
    } = record;
    write_outcome(fields, 1, outcome);
    fields.number(2, *last_ticket).text(3, key)
}

fn write_delay<'a>(fields: &'a mut Fields, record: &DelayRecord) -> &'a mut Fields {
    let DelayRecord {
        token,
        key,
        owner,
        mode,
        permit_slot,
        duration,
        started_in,
    } = record;
    fields.text(1, key).text(2, owner).number(3, token.0);
    write_mode(fields, *mode);
    fields.optional(7, *permit_slot);
    fields.number(8, nanos(*duration));
    fields.number(9, period_to_wire(*started_in))
}

fn write_ticket<'a>(fields: &'a mut Fields, record: &TicketRecord) -> &'a mut Fields {
    let TicketRecord {
        ticket,
        order,
        spec,
        ttl,
        claims,
        hold,
        seen_in,
        // Written by `write_extras`.
        job: _,
        promotion: _,
    } = record;

    fields.number(1, *order);
    fields.message(2, |it| write_spec(it, spec));
    fields.number(3, nanos(*ttl));
    for claim in claims {
        fields.message(4, |it| write_claim(it, claim, spec));
    }
    if let Some(hold) = hold {
        fields.message(5, |it| write_hold(it, hold));
    }
    fields.number(6, ticket.0);
    fields.number(7, period_to_wire(*seen_in))
}

/// Writes a claim, omitting its spec if it equals the ticket's.
fn write_claim<'a>(fields: &'a mut Fields, claim: &ClaimRecord, ticket_spec: &Arc<LockSpec>) -> &'a mut Fields {
    let ClaimRecord {
        spec,
        attach_number,
        ttl,
        // Written by `write_extras`.
        holder_state: _,
    } = claim;
    if spec != ticket_spec {
        fields.message(1, |it| write_spec(it, spec));
    }
    fields.number(2, *attach_number).number(3, nanos(*ttl))
}

fn write_hold<'a>(fields: &'a mut Fields, hold: &HoldRecord) -> &'a mut Fields {
    let HoldRecord {
        token,
        unacked,
        longest_lease,
        previous_outcome,
        permit_slot,
        // Written by `write_extras`.
        outcome_last_ticket: _,
        job_outcome: _,
        revoke: _,
    } = hold;
    fields.number(1, token.0).number(2, *unacked);
    write_outcome(fields, 3, previous_outcome);
    fields.number(4, nanos(*longest_lease)).optional(5, *permit_slot)
}

fn has_holder_states(record: &TicketRecord) -> bool {
    record
        .claims
        .iter()
        .any(|claim| claim.holder_state != HolderState::Unstated)
}

/// Returns true if [`write_extras`] has anything to write. The message is omitted otherwise.
fn has_extras(record: &TicketRecord) -> bool {
    let of_hold =
        |hold: &HoldRecord| hold.revoke.is_some() || hold.job_outcome.is_some() || hold.outcome_last_ticket.is_some();
    has_holder_states(record)
        || record.job.is_some()
        || record.promotion.is_some()
        || record.hold.as_deref().is_some_and(of_hold)
}

/// Writes the fields of a ticket that the format keeps in `WireExtras`, outside the ticket's own message.
fn write_extras<'a>(fields: &'a mut Fields, record: &TicketRecord) -> &'a mut Fields {
    let hold = record.hold.as_deref();
    if let Some(revoke) = hold.and_then(|hold| hold.revoke.as_deref()) {
        fields.message(1, |it| {
            it.number(1, revoke.token.0)
                .text(2, &revoke.by)
                .text(3, &revoke.message);
            it.number(4, nanos(revoke.within)).number(5, nanos(revoke.unix_time))
        });
    }
    if let Some(job) = &record.job {
        fields.message(3, |it| write_job(it, job));
    }
    if let Some(promotion) = &record.promotion {
        fields.message(4, |it| {
            it.number(1, promotion.number).number(2, promotion.ticket.0);
            write_notice(it.text(3, &promotion.owner), 4, &promotion.notice).text(5, &promotion.key)
        });
    }
    if let Some(outcome) = hold.and_then(|hold| hold.job_outcome.as_deref()) {
        fields.message(5, |it| write_outcome_fields(it, outcome));
    }
    if has_holder_states(record) {
        for claim in &record.claims {
            fields.optional(7, Some(code_of(&HOLDER_STATES, &claim.holder_state)));
        }
    }
    fields.optional(2, hold.and_then(|hold| hold.outcome_last_ticket))
}

fn write_unlock<'a>(fields: &'a mut Fields, unlock: &TokenUnlock) -> &'a mut Fields {
    write_request(fields, &unlock.key, &unlock.owner, unlock.request_id);
    fields.number(4, unlock.token.0);
    fields.bytes(5, unlock.unlock_id.as_ref().map(|RequestId(id)| id.as_slice()));
    fields.number(7, nanos(unlock.kept_for));
    fields.number(8, unlock.was_outcome_required)
}

fn write_cause<'a>(fields: &'a mut Fields, cause: &Cause) -> &'a mut Fields {
    match cause {
        Cause::Done(winner) => fields.message(1, |it| write_winner(it, winner)),
        Cause::Replaced(winner) => fields.message(2, |it| write_winner(it, winner)),
        Cause::Cancelled(notice) => write_notice(fields, 3, notice),
        Cause::Frozen(freeze) => fields.message(4, |it| write_freeze(it, freeze)),
        Cause::Missed(miss) => fields.message(5, |it| write_miss(it, miss)),
        Cause::Paused => fields.number(6, true),
    }
}

fn write_miss<'a>(fields: &'a mut Fields, miss: &Miss) -> &'a mut Fields {
    if let Some(cause) = &miss.cause {
        fields.message(1, |it| write_cause(it, cause));
    }
    fields.optional(2, miss.token.map(|token| token.0));
    fields.number(3, code_of(&REASONS, &miss.reason))
}

fn write_winner<'a>(fields: &'a mut Fields, winner: &Winner) -> &'a mut Fields {
    fields.text(1, &winner.key).text(2, &winner.owner);
    fields.message(3, |it| write_job(it, &winner.job));
    fields.number(4, code_of(&WINNER_STATES, &winner.state));
    fields.number(5, winner.unix_seconds);
    write_correction(fields, 6, winner.correction.as_deref())
}

fn write_correction<'a>(fields: &'a mut Fields, tag: u64, correction: Option<&Correction>) -> &'a mut Fields {
    let Some(correction) = correction else { return fields };
    fields.message(tag, |it| {
        it.message(1, |it| write_job(it, &correction.requested));
        write_notice(it, 2, &correction.notice).number(3, correction.unix_seconds)
    })
}

fn write_skip<'a>(fields: &'a mut Fields, skip: &UnrunJob) -> &'a mut Fields {
    fields.number(1, skip.number).number(2, skip.ticket.0);
    fields.message(3, |it| write_spec(it, &skip.spec));
    fields.message(4, |it| write_job(it, &skip.job));
    fields.message(5, |it| write_cause(it, &skip.cause));
    fields.number(6, millis_to_wire(skip.waited));
    fields.number(7, skip.unix_seconds).number(8, skip.follows_gap)
}

fn write_further_members<'a>(fields: &'a mut Fields, members: &FurtherMembers) -> &'a mut Fields {
    fields.text(2, &members.key).number(3, members.token.0);
    for slot in &members.slots {
        fields.optional(4, Some(*slot));
    }
    fields
}

fn write_notice<'a>(fields: &'a mut Fields, tag: u64, notice: &Notice) -> &'a mut Fields {
    fields.message(tag, |it| it.text(1, &notice.by).text(2, &notice.reason))
}

fn write_freezes<'a>(fields: &'a mut Fields, record: &FreezeRecord) -> &'a mut Fields {
    write_freeze(fields, &record.longest);
    for other in &record.others {
        fields.message(8, |it| write_freeze(it, other));
    }
    fields
}

fn write_freeze<'a>(fields: &'a mut Fields, freeze: &Freeze) -> &'a mut Fields {
    fields.text(2, &freeze.scope.prefix).number(3, freeze.scope.is_exact);
    write_notice(fields, 4, &freeze.notice);
    fields.bytes(7, freeze.part_of.as_deref().map(str::as_bytes));
    fields
        .number(5, nanos(freeze.duration))
        .number(6, nanos(freeze.unix_time))
}

fn write_pool<'a>(fields: &'a mut Fields, pool: &Pool) -> &'a mut Fields {
    write_notice(fields.text(2, &pool.key).number(3, pool.is_numbered), 4, &pool.notice);
    for member in &pool.members {
        fields.message(5, |it| write_member(it, member));
    }
    for member in &pool.removed_while_out {
        fields.message(6, |it| write_member(it, member));
    }
    fields
}

fn write_member<'a>(fields: &'a mut Fields, member: &Member) -> &'a mut Fields {
    fields.text(1, &member.name).number(2, member.slot);
    if let Some(notice) = &member.out {
        write_notice(fields, 3, notice);
    }
    fields.number(4, member.is_removed)
}

fn write_job<'a>(fields: &'a mut Fields, job: &Job) -> &'a mut Fields {
    fields.bytes(1, job.once.as_deref().map(str::as_bytes));
    fields.optional(2, job.sequence)
}

fn write_run<'a>(fields: &'a mut Fields, run: &Run) -> &'a mut Fields {
    fields
        .number(1, run.number)
        .number(2, run.ticket.0)
        .number(3, run.token.0);
    fields.message(4, |it| write_spec(it, &run.spec));
    fields.message(5, |it| write_job(it, &run.job));
    fields.message(6, |it| write_end(it, &run.end));
    fields.number(7, run.unix_seconds).number(8, run.follows_gap);
    fields.number(9, run.is_stopped);
    for name in &run.members {
        fields.bytes(10, Some(name.as_bytes()));
    }
    write_correction(fields, 11, run.correction.as_deref());
    if let Some(notice) = &run.revoked {
        write_notice(fields, 12, notice);
    }
    for start in run.days.starts {
        fields.number(13, start);
    }
    fields.optional(15, Some(run.days.clock).filter(|clock| *clock != run.days.latest()))
}

fn write_end<'a>(fields: &'a mut Fields, end: &TicketEnd) -> &'a mut Fields {
    let TicketEnd {
        lasted,
        reason,
        outcome,
    } = end;
    fields.number(1, millis_to_wire(*lasted));
    write_reason(fields, 2, reason.as_ref());
    write_outcome(fields, 5, outcome)
}

fn write_spec<'a>(fields: &'a mut Fields, spec: &LockSpec) -> &'a mut Fields {
    let LockSpec {
        key,
        owner,
        request_id,
        mode,
        wait_timeout,
        on_disconnect,
        same_owner,
        lock_delay,
        max_hold,
        min_hold,
        newest,
        metadata,
        client,
        is_manual,
    } = spec;

    write_request(fields, key, owner, *request_id);
    write_mode(fields, *mode);
    fields.optional(7, wait_timeout.map(nanos));
    let (policy, grace) = match on_disconnect {
        OnDisconnect::Release => (0_u8, 0),
        OnDisconnect::Grace(grace) => (1, nanos(*grace)),
        OnDisconnect::Lease => (2, 0),
    };
    fields.number(8, policy).number(9, grace);
    fields.number(10, code_of(&SAME_OWNERS, same_owner));
    fields.number(11, nanos(*lock_delay));
    fields.optional(12, max_hold.map(nanos));
    for (name, value) in metadata {
        fields.message(13, |it| it.text(1, name).text(2, value));
    }
    fields.number(14, nanos(*min_hold)).number(15, *newest);
    let client = if *is_manual {
        Some(MANUAL_CLIENT)
    } else {
        client.as_deref()
    };
    fields.bytes(16, client.map(str::as_bytes))
}

fn write_request<'a>(fields: &'a mut Fields, key: &str, owner: &str, id: Option<RequestId>) -> &'a mut Fields {
    fields.text(1, key).text(2, owner);
    fields.bytes(3, id.as_ref().map(|id| id.0.as_slice()))
}

fn write_mode(fields: &mut Fields, mode: Mode) -> &mut Fields {
    match mode {
        Mode::Exclusive => fields,
        Mode::Shared => fields.number(4, 1_u8),
        Mode::Permits { permits, capacity } => fields.number(4, 2_u8).number(5, permits).number(6, capacity),
    }
}

/// Writes the reason code in field `tag`. For a revoked hold, also writes the operator and the message in the next two
/// fields.
fn write_reason<'a>(fields: &'a mut Fields, tag: u64, reason: Option<&EndReason>) -> &'a mut Fields {
    match reason {
        None => fields,
        Some(EndReason::Lost(LostReason::Revoked { by, message })) => {
            fields.number(tag, REVOKED).text(tag + 1, by).text(tag + 2, message)
        }
        Some(reason) => fields.number(tag, code_of(&REASONS, reason)),
    }
}

fn write_outcome<'a>(fields: &'a mut Fields, tag: u64, outcome: &Outcome) -> &'a mut Fields {
    if *outcome == Outcome::default() {
        return fields;
    }
    fields.message(tag, |it| write_outcome_fields(it, outcome))
}

fn write_outcome_fields<'a>(fields: &'a mut Fields, outcome: &Outcome) -> &'a mut Fields {
    let Outcome { status, note } = outcome;
    fields.number(1, code_of(&OUTCOME_STATUSES, status)).text(2, note)
}

/// Looks up the wire code for `value` in a code table.
fn code_of<T: PartialEq>(codes: &[(u32, T)], value: &T) -> u32 {
    let found = codes.iter().find(|(_, known)| known == value);
    let (code, _) = found.expect("internal error: cannot encode an enum value for the journal");
    *code
}

/// Bound: saturates at about five centuries, far above every duration limit.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
