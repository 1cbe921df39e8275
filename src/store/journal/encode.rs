//! Writes changes in the format of `messages`. Filling these messages and letting `prost` encode them takes eight times as long.

use std::time::Duration;

use ticketlock_core::control::{Freeze, Notice, Pool};
use ticketlock_core::job::{Job, Run};
use ticketlock_core::record::{Change, EndReason, Extra, TicketEnd, TicketExtras, TicketRecord};
use ticketlock_core::types::{LockSpec, LostReason, Mode, OnDisconnect, Outcome, RequestId};
use ticketlock_proto::fields::Fields;

use super::record_format::{
    OUTCOME_STATUSES, REASONS, REVOKED, SAME_OWNERS, TicketNotes, decode_change, period_to_wire,
};
use crate::store::shard_records::{RecordChange, split_extras};

/// The changes of a commit. The caller encodes them, so that the writer has its time for writing.
pub(super) struct EncodedChanges {
    pub(super) changes: Vec<Change>,
    pub(super) ticket_extras: Vec<(usize, TicketExtras)>,
    /// The extras with a record of their own.
    pub(super) records: Vec<Extra>,
    /// The changes without their [`TicketNotes`], and then the `records`.
    pub(super) bytes: Vec<u8>,
}

impl EncodedChanges {
    pub(super) fn new(shard: u32, changes: Vec<Change>, extras: Vec<(usize, Extra)>) -> Self {
        let mut bytes = Vec::with_capacity(256);
        for change in &changes {
            encode_change(shard, change, &TicketNotes::default(), &mut bytes);
        }
        let (ticket_extras, records) = split_extras(extras);
        for record in &records {
            encode_extra(shard, record, &mut bytes);
        }
        Self {
            changes,
            ticket_extras,
            records,
            bytes,
        }
    }
}

/// Appends a change of a shard to an entry. Returns its size in bytes.
pub(super) fn encode_change(shard: u32, change: &Change, notes: &TicketNotes, entry: &mut Vec<u8>) -> usize {
    let (start, mut fields) = (entry.len(), Fields(std::mem::take(entry)));
    fields.with_length(|it| {
        write_change(it.number(1, shard), change).number(12, notes.since);
        it.optional(14, notes.times_since);
        match &notes.extras {
            Some(extras) => it.message(13, |it| write_extras(it, extras)),
            None => it,
        }
    });
    *entry = fields.0;
    entry.len() - start
}

/// As [`encode_change`], for any record.
pub(super) fn encode_record(shard: u32, change: &RecordChange, notes: &TicketNotes, entry: &mut Vec<u8>) -> usize {
    match change {
        RecordChange::Plain(change) => encode_change(shard, change, notes, entry),
        RecordChange::Extra(extra) => encode_extra(shard, extra, entry),
    }
}

fn encode_extra(shard: u32, extra: &Extra, entry: &mut Vec<u8>) -> usize {
    let (start, mut fields) = (entry.len(), Fields(std::mem::take(entry)));
    fields.with_length(|it| {
        it.number(1, shard);
        if !extra.is_definition() {
            write_change(it, &Change::DeleteEnd(0));
        }
        match extra {
            Extra::PutRun(run) => it.message(15, |it| write_run(it, run)),
            Extra::Delete(number) => it.optional(16, Some(*number)),
            Extra::PutRelease(number, release) => it.message(17, |it| {
                it.number(1, *number).text(2, &release.key).number(3, release.slot)
            }),
            Extra::PutFreeze(number, freeze) => it.message(18, |it| write_freeze(it.number(1, *number), freeze)),
            Extra::PutPool(number, pool) => it.message(19, |it| write_pool(it.number(1, *number), pool)),
            _ => unreachable!("{extra:?} has no record of its own"),
        }
    });
    *entry = fields.0;
    entry.len() - start
}

/// For `tools/fuzz/`: if the bytes can be decoded, the result must be the same after it was encoded and decoded again.
///
/// # Panics
/// Panics if the result differs.
pub fn fuzz_record(mut bytes: &[u8]) {
    if let Ok((shard, change, notes)) = decode_change(&mut bytes) {
        let mut encoded = Vec::new();
        encode_record(shard, &change, &notes, &mut encoded);
        assert_eq!(
            decode_change(&mut encoded.as_slice()),
            Ok((shard, change, notes)),
            "the encoded change differs"
        );
    }
}

fn write_change<'a>(fields: &'a mut Fields, change: &Change) -> &'a mut Fields {
    match change {
        Change::Mark(mark) => fields.optional(2, Some(*mark)),
        Change::PutTicket(record) => fields.message(3, |it| write_ticket(it, record)),
        Change::DeleteTicket(ticket, end) => fields.optional(4, Some(ticket.0)).message(11, |it| write_end(it, end)),
        Change::PutEnd(end) => fields.message(5, |it| {
            write_request(it, &end.key, &end.owner, end.request_id).optional(4, end.token.map(|token| token.0));
            write_reason(it, 5, Some(&end.end)).number(8, end.number)
        }),
        Change::DeleteEnd(number) => fields.optional(6, Some(*number)),
        Change::PutOutcome(next) => fields.message(7, |it| {
            write_outcome(it, 1, &next.outcome);
            it.number(2, next.last_ticket).text(3, &next.key)
        }),
        Change::DeleteOutcome(key) => fields.bytes(8, Some(key.as_bytes())),
        Change::PutDelay(delay) => fields.message(9, |it| {
            write_request(it, &delay.key, &delay.owner, None).number(3, delay.token.0);
            write_mode(it, delay.mode).optional(7, delay.permit_slot);
            it.number(8, nanos(delay.duration));
            it.number(9, period_to_wire(delay.started_in))
        }),
        Change::DeleteDelay(token) => fields.optional(10, Some(token.0)),
    }
}

fn write_ticket<'a>(fields: &'a mut Fields, record: &TicketRecord) -> &'a mut Fields {
    fields.number(1, record.order);
    fields.message(2, |it| write_spec(it, &record.spec));
    fields.number(3, nanos(record.ttl));
    for claim in &record.claims {
        fields.message(4, |it| {
            if claim.spec != record.spec {
                it.message(1, |it| write_spec(it, &claim.spec));
            }
            it.number(2, claim.attach_number).number(3, nanos(claim.ttl))
        });
    }
    if let Some(hold) = &record.hold {
        fields.message(5, |it| {
            it.number(1, hold.token.0).number(2, hold.unacked);
            write_outcome(it, 3, &hold.previous_outcome);
            it.number(4, nanos(hold.longest_lease)).optional(5, hold.permit_slot)
        });
    }
    fields.number(6, record.ticket.0);
    fields.number(7, period_to_wire(record.seen_in))
}

fn write_extras<'a>(fields: &'a mut Fields, extras: &TicketExtras) -> &'a mut Fields {
    if let Some(revoke) = &extras.revoke {
        fields.message(1, |it| {
            it.number(1, revoke.token.0)
                .text(2, &revoke.by)
                .text(3, &revoke.message);
            it.number(4, nanos(revoke.within)).number(5, nanos(revoke.unix_time))
        });
    }
    if let Some(job) = &extras.job {
        fields.message(3, |it| write_job(it, job));
    }
    if let Some(promotion) = &extras.promotion {
        fields.message(4, |it| {
            it.number(1, promotion.number).number(2, promotion.ticket.0);
            write_notice(it.text(3, &promotion.owner), 4, &promotion.notice).text(5, &promotion.key)
        });
    }
    fields.optional(2, extras.outcome_last_ticket)
}

fn write_notice<'a>(fields: &'a mut Fields, tag: u64, notice: &Notice) -> &'a mut Fields {
    fields.message(tag, |it| it.text(1, &notice.by).text(2, &notice.reason))
}

fn write_freeze<'a>(fields: &'a mut Fields, freeze: &Freeze) -> &'a mut Fields {
    fields.text(2, &freeze.scope.prefix).number(3, freeze.scope.is_exact);
    write_notice(fields, 4, &freeze.notice);
    fields
        .number(5, nanos(freeze.duration))
        .number(6, nanos(freeze.unix_time))
}

fn write_pool<'a>(fields: &'a mut Fields, pool: &Pool) -> &'a mut Fields {
    write_notice(fields.text(2, &pool.key).number(3, pool.is_numbered), 4, &pool.notice);
    for member in &pool.members {
        fields.message(5, |it| {
            it.text(1, &member.name)
                .number(2, member.slot)
                .number(4, member.is_removed);
            member.out.iter().fold(it, |it, out| write_notice(it, 3, out))
        });
    }
    fields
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
    fields.number(7, run.unix_seconds).number(8, run.follows_gap)
}

fn write_end<'a>(fields: &'a mut Fields, end: &TicketEnd) -> &'a mut Fields {
    fields.number(1, nanos(end.lasted) / 1_000_000);
    write_reason(fields, 2, end.reason.as_ref());
    write_outcome(fields, 5, &end.outcome)
}

fn write_spec<'a>(fields: &'a mut Fields, spec: &LockSpec) -> &'a mut Fields {
    write_request(fields, &spec.key, &spec.owner, spec.request_id);
    write_mode(fields, spec.mode).optional(7, spec.wait_timeout.map(nanos));
    let (policy, grace) = match spec.on_disconnect {
        OnDisconnect::Release => (0_u8, 0),
        OnDisconnect::Grace(grace) => (1, nanos(grace)),
        OnDisconnect::Lease => (2, 0),
    };
    fields.number(8, policy).number(9, grace);
    fields.number(10, code_of(&SAME_OWNERS, &spec.same_owner));
    fields.number(11, nanos(spec.lock_delay));
    fields.optional(12, spec.max_hold.map(nanos));
    for (name, value) in &spec.metadata {
        fields.message(13, |it| it.text(1, name).text(2, value));
    }
    fields.number(14, nanos(spec.min_hold)).number(15, spec.newest);
    fields.bytes(16, spec.client.as_deref().map(str::as_bytes))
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
    let status = code_of(&OUTCOME_STATUSES, &outcome.status);
    fields.message(tag, |it| it.number(1, status).text(2, &outcome.note))
}

fn code_of<T: PartialEq>(codes: &[(u32, T)], value: &T) -> u32 {
    let code = codes.iter().find(|it| it.1 == *value);
    code.expect("each value has a code").0
}

/// Bound: five centuries; every limit of a time is far below.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ticketlock_core::record::{ActivePeriod, ClaimRecord, DelayRecord, EndRecord, HoldRecord, OutcomeRecord};
    use ticketlock_core::types::{OutcomeStatus, SameOwner, TicketId, Token};

    use super::*;
    use crate::store::change_bytes;

    const LONG: Duration = Duration::MAX;
    const MODE: Mode = Mode::Permits {
        permits: u32::MAX,
        capacity: u32::MAX,
    };

    /// Returns a ticket with the greatest numbers, whose claims all have their own request.
    fn ticket(claims: u8, text: &Arc<str>, outcome: &Outcome) -> TicketRecord {
        let spec = |id| {
            Arc::new(LockSpec {
                request_id: Some(RequestId([id; 16])),
                mode: MODE,
                wait_timeout: Some(LONG),
                on_disconnect: OnDisconnect::Grace(LONG),
                same_owner: SameOwner::Reenter,
                lock_delay: LONG,
                max_hold: Some(LONG),
                min_hold: LONG,
                newest: true,
                metadata: vec![(text.to_string(), text.to_string()); text.len() / 100].into(),
                client: Some(Arc::clone(text)),
                ..LockSpec::exclusive(Arc::clone(text), Arc::clone(text))
            })
        };
        let claim = |spec| ClaimRecord {
            spec,
            attach_number: u64::MAX,
            ttl: LONG,
        };
        let first = spec(0);
        TicketRecord {
            ticket: TicketId(u64::MAX),
            order: u64::MAX,
            spec: Arc::clone(&first),
            ttl: LONG,
            claims: [first].into_iter().chain((1..claims).map(spec)).map(claim).collect(),
            hold: Some(Box::new(HoldRecord {
                token: Token(u64::MAX),
                unacked: true,
                longest_lease: LONG,
                previous_outcome: outcome.clone(),
                permit_slot: Some(u32::MAX),
            })),
            seen_in: ActivePeriod(LONG),
        }
    }

    /// Goal: no change is larger than `change_bytes` says, also with re-entries that have much metadata.
    #[test]
    fn the_estimated_size_is_an_upper_bound() {
        for text in [1, 200, 1_000].map(|length| Arc::<str>::from("x".repeat(length))) {
            let (key, owner, token) = (|| Arc::clone(&text), || Arc::clone(&text), Token(u64::MAX));
            let outcome = Outcome {
                status: OutcomeStatus::Lost,
                note: text.to_string(),
            };
            let end = EndReason::Lost(LostReason::Revoked {
                by: owner(),
                message: owner(),
            });
            let changes = [
                Change::Mark(u64::MAX),
                Change::PutTicket(Box::new(ticket(1, &text, &outcome))),
                Change::PutTicket(Box::new(ticket(200, &text, &outcome))),
                Change::DeleteTicket(
                    TicketId(u64::MAX),
                    TicketEnd {
                        lasted: LONG,
                        reason: Some(end.clone()),
                        outcome: outcome.clone(),
                    },
                ),
                Change::PutEnd(EndRecord {
                    number: u64::MAX,
                    key: key(),
                    owner: owner(),
                    request_id: Some(RequestId([1; 16])),
                    token: Some(token),
                    end,
                }),
                Change::PutOutcome(OutcomeRecord {
                    key: key(),
                    outcome,
                    last_ticket: u64::MAX,
                }),
                Change::DeleteOutcome(key()),
                Change::PutDelay(DelayRecord {
                    token,
                    key: key(),
                    owner: owner(),
                    mode: MODE,
                    permit_slot: Some(u32::MAX),
                    duration: LONG,
                    started_in: ActivePeriod(LONG),
                }),
            ];
            let notes = TicketNotes {
                since: u32::MAX,
                times_since: Some(u64::MAX),
                extras: None,
            };
            for (number, change) in changes.iter().enumerate() {
                let (size, estimate) = (
                    encode_change(u32::MAX, change, &notes, &mut Vec::new()),
                    change_bytes(change),
                );
                assert!(size <= estimate, "change {number} has {size} bytes, not {estimate}");
            }
        }
    }
}
