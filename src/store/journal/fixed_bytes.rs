//! Goal: the stored format never changes by accident. Each sample is encoded as the bytes in `fixed_bytes.txt`, and is
//! decoded from them. A round-trip test would miss a change that is made to both the encoder and the decoder.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::{Cause, Miss, Winner, WinnerState};
use ticketlock_core::control::{
    Freeze, FreezeRecord, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope,
};
use ticketlock_core::job::{Correction, Job, PackedRun, Run, UnrunJob};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndRecord, HoldRecord, HolderState, NumberedRecord, OutcomeRecord,
    Revoke, TicketRecord, TokenUnlock,
};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{
    EndReason, LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner,
    TicketEnd, TicketId, Token,
};

use super::access_record::AccessRecord;
use super::encode::{EncodedChanges, encode_change};
use super::entry::{EntryHeader, EntryId, StoreIdentity, UnsyncedMarker, WriterState, check_entry};
use super::job_list::JobList;
use super::key_record::KeyRecord;
use super::record_format::{StartTimes, decode_change};
use crate::store::StoredAccess;

const SHARD: u32 = 5;
const UNIX_SECONDS: u64 = 1_800_000_000;

/// Returns the fixed bytes of a sample.
fn fixed(name: &str) -> Vec<u8> {
    let mut lines = include_str!("fixed_bytes.txt").lines();
    let found = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let pairs = found.unwrap_or_default().as_bytes().chunks(2);
    let byte = |pair| u8::from_str_radix(str::from_utf8(pair).expect("ASCII"), 16).expect("hexadecimal digits");
    pairs.map(byte).collect()
}

/// Asserts that `written` equals the sample's fixed bytes. The message contains the line to add for a new sample.
fn check_written(name: &str, written: &[u8]) {
    let mut line = format!("{name} ");
    for byte in written {
        write!(line, "{byte:02x}").expect("a string");
    }
    assert!(written == fixed(name), "fixed_bytes.txt lacks the line: {line}");
}

fn check_with_times(name: &str, change: Change, times: StartTimes) {
    let mut written = Vec::new();
    encode_change(SHARD, &change, times, &mut written);
    check_written(name, &written);
    let decoded = decode_change(&mut written.as_slice());
    assert_eq!(decoded, Ok(Some((SHARD, change, times))), "{name}");
}

fn check(name: &str, change: Change) {
    check_with_times(name, change, StartTimes::default());
}

fn check_record(name: &str, record: NumberedRecord) {
    check(name, Change::PutNumbered(record));
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn plain_spec() -> LockSpec {
    LockSpec::exclusive("key", "ann")
}

fn full_spec(request: u8) -> LockSpec {
    LockSpec {
        request_id: Some(RequestId([request; 16])),
        mode: Mode::Permits {
            permits: 2,
            capacity: 3,
        },
        wait_timeout: Some(seconds(4)),
        on_disconnect: OnDisconnect::Grace(seconds(5)),
        same_owner: SameOwner::Reenter,
        lock_delay: seconds(6),
        max_hold: Some(seconds(7)),
        min_hold: seconds(8),
        newest: true,
        metadata: Box::new([("name".to_owned(), "value".to_owned())]),
        client: Some("10.0.0.7:4711".into()),
        is_manual: false,
        ..plain_spec()
    }
}

fn claim(spec: Arc<LockSpec>) -> ClaimRecord {
    ClaimRecord {
        spec,
        attach_number: 2,
        ttl: seconds(20),
        holder_state: HolderState::Unstated,
    }
}

fn waiter(spec: LockSpec) -> Box<TicketRecord> {
    let spec = Arc::new(spec);
    Box::new(TicketRecord {
        ticket: TicketId(11),
        order: 12,
        claims: [claim(Arc::clone(&spec))].into(),
        spec,
        ttl: seconds(30),
        hold: None,
        seen_in: ActivePeriod(seconds(9)),
        job: None,
        promotion: None,
    })
}

fn hold() -> HoldRecord {
    HoldRecord {
        token: Token(13),
        ..HoldRecord::default()
    }
}

fn holder(spec: LockSpec, hold: HoldRecord) -> Box<TicketRecord> {
    let mut record = waiter(spec);
    record.hold = Some(Box::new(hold));
    record
}

fn outcome(status: OutcomeStatus) -> Outcome {
    let note = "note".to_owned();
    Outcome { status, note }
}

fn ticket_end(reason: Option<EndReason>) -> TicketEnd {
    TicketEnd {
        lasted: Duration::from_millis(1_500),
        reason,
        outcome: Outcome::default(),
    }
}

fn end_record(end: EndReason) -> EndRecord {
    EndRecord {
        number: 14,
        key: "key".into(),
        owner: "ann".into(),
        request_id: Some(RequestId([1; 16])),
        token: Some(Token(13)),
        end,
        cause: None,
    }
}

fn notice() -> Notice {
    Notice::new("eve", "reason")
}

fn job() -> Arc<Job> {
    let job = Job {
        once: Some("monday".into()),
        sequence: Some(7),
    };
    Arc::new(job)
}

fn correction() -> Arc<Correction> {
    let correction = Correction {
        requested: job(),
        notice: notice(),
        unix_seconds: UNIX_SECONDS + 1,
    };
    Arc::new(correction)
}

fn freeze() -> Arc<Freeze> {
    let freeze = Freeze {
        scope: Scope::new("deploy/web", true),
        notice: notice(),
        duration: seconds(3_600),
        unix_time: seconds(UNIX_SECONDS),
        part_of: Some("deploy/".into()),
    };
    Arc::new(freeze)
}

fn freeze_record(others: usize) -> Arc<FreezeRecord> {
    Arc::new(FreezeRecord {
        longest: freeze(),
        others: vec![freeze(); others],
    })
}

fn winner(state: WinnerState) -> Winner {
    Winner {
        key: "key".into(),
        owner: "bob".into(),
        job: job(),
        state,
        unix_seconds: UNIX_SECONDS,
        correction: Some(correction()),
    }
}

#[test]
fn tickets() {
    check("waiter", Change::PutTicket(waiter(plain_spec())));
    check("holder", Change::PutTicket(holder(plain_spec(), hold())));

    let shared = LockSpec {
        mode: Mode::Shared,
        wait_timeout: Some(Duration::ZERO),
        on_disconnect: OnDisconnect::Lease,
        same_owner: SameOwner::Refuse,
        ..plain_spec()
    };
    check("shared-waiter", Change::PutTicket(waiter(shared)));

    let manual = LockSpec {
        is_manual: true,
        ..plain_spec()
    };

    check("manual-hold", Change::PutTicket(holder(manual, hold())));

    let mut at_work = holder(plain_spec(), hold());
    for claim in &mut at_work.claims {
        claim.holder_state = HolderState::AtWork;
    }
    check("holder-at-work", Change::PutTicket(at_work));

    let mut plain_job = waiter(plain_spec());
    plain_job.job = Some(Arc::default());
    check("job-without-conditions", Change::PutTicket(plain_job));

    let times = StartTimes {
        since: 1_800_000_000,
        times_since: Some(0),
    };
    check_with_times(
        "waiter-with-start-times",
        Change::PutTicket(waiter(plain_spec())),
        times,
    );
}

#[test]
fn a_ticket_with_all_fields() {
    let revoke = Revoke {
        token: Token(13),
        by: "eve".into(),
        message: "stuck".into(),
        within: seconds(60),
        unix_time: seconds(UNIX_SECONDS),
    };

    let promotion = Promotion {
        number: 15,
        key: "key".into(),
        ticket: TicketId(11),
        owner: "ann".into(),
        notice: notice(),
    };

    let hold = HoldRecord {
        unacked: true,
        longest_lease: seconds(40),
        previous_outcome: outcome(OutcomeStatus::Success),
        permit_slot: Some(0),
        outcome_last_ticket: Some(10),
        job_outcome: Some(Box::new(outcome(OutcomeStatus::Failure))),
        revoke: Some(Box::new(revoke)),
        ..hold()
    };
    let mut record = holder(full_spec(1), hold);
    record.job = Some(job());
    record.promotion = Some(Arc::new(promotion));
    for (id, state) in [(2, HolderState::AtWork), (3, HolderState::Detached)] {
        let mut reentry = claim(Arc::new(full_spec(id)));
        reentry.holder_state = state;
        record.claims.push(reentry);
    }
    check("full-ticket", Change::PutTicket(record));
}

#[test]
fn reasons() {
    let revoked = LostReason::Revoked {
        by: "eve".into(),
        message: "stuck".into(),
    };
    for (name, reason) in [
        ("lost-expired", EndReason::Lost(LostReason::Expired)),
        ("lost-disconnected", EndReason::Lost(LostReason::Disconnected)),
        ("lost-revoked", EndReason::Lost(revoked)),
        ("lost-max-hold", EndReason::Lost(LostReason::MaxHold)),
        ("lost-not-acked", EndReason::Lost(LostReason::NotAcked)),
        ("would-wait", EndReason::Refused(RefusedReason::WouldWait)),
        ("wait-timeout", EndReason::Refused(RefusedReason::WaitTimeout)),
        ("cancelled", EndReason::Refused(RefusedReason::Cancelled)),
        ("not-held", EndReason::Refused(RefusedReason::NotHeld)),
        ("disconnected", EndReason::Refused(RefusedReason::Disconnected)),
        ("revoked", EndReason::Refused(RefusedReason::Revoked)),
        ("replaced", EndReason::Refused(RefusedReason::Skipped)),
        ("deadlock", EndReason::Refused(RefusedReason::Deadlock)),
    ] {
        check(&format!("end-{name}"), Change::PutEnd(end_record(reason.clone())));
        let deletion = Change::DeleteTicket {
            ticket: TicketId(11),
            end: ticket_end(Some(reason)),
            cause: None,
        };
        check(&format!("delete-ticket-{name}"), deletion);
    }
}

#[test]
fn causes() {
    let mut miss = Miss::new(EndReason::Refused(RefusedReason::WaitTimeout));
    miss.cause = Some(Arc::new(Cause::Frozen(freeze())));
    miss.token = Some(Token(13));

    let replaced = |state| Cause::Replaced(winner(state));
    for (name, reason, cause) in [
        (
            "done",
            RefusedReason::Skipped,
            Cause::Done(winner(WinnerState::Succeeded)),
        ),
        ("waiting-winner", RefusedReason::Skipped, replaced(WinnerState::Waiting)),
        ("running-winner", RefusedReason::Skipped, replaced(WinnerState::Running)),
        ("cancelled", RefusedReason::Revoked, Cause::Cancelled(notice())),
        ("frozen", RefusedReason::WaitTimeout, Cause::Frozen(freeze())),
        ("missed", RefusedReason::WaitTimeout, Cause::Missed(miss)),
        ("paused", RefusedReason::WouldWait, Cause::Paused),
    ] {
        let cause = Arc::new(cause);
        let reason = EndReason::Refused(reason);
        let mut end = end_record(reason.clone());
        end.cause = Some(Arc::clone(&cause));
        check(&format!("end-with-cause-{name}"), Change::PutEnd(end));
        let deletion = Change::DeleteTicket {
            ticket: TicketId(11),
            end: ticket_end(Some(reason)),
            cause: Some(Arc::clone(&cause)),
        };
        check(&format!("delete-ticket-with-cause-{name}"), deletion);

        let mut skip = UnrunJob::new(Arc::new(plain_spec()), job(), cause);
        skip.number = 16;
        skip.ticket = TicketId(11);
        skip.waited = seconds(3);
        skip.unix_seconds = UNIX_SECONDS;
        skip.follows_gap = true;
        check_record(&format!("skip-{name}"), NumberedRecord::Unrun(Arc::new(skip)));
    }
}

#[test]
fn outcomes() {
    for (name, status) in [
        ("unspecified", OutcomeStatus::Unspecified),
        ("success", OutcomeStatus::Success),
        ("failure", OutcomeStatus::Failure),
        ("lost", OutcomeStatus::Lost),
    ] {
        let record = OutcomeRecord {
            key: "key".into(),
            outcome: outcome(status),
            last_ticket: 10,
        };
        check(&format!("outcome-{name}"), Change::PutOutcome(record));

        let end = TicketEnd {
            outcome: outcome(status),
            ..ticket_end(None)
        };
        check(
            &format!("unlock-{name}"),
            Change::DeleteTicket {
                ticket: TicketId(11),
                end,
                cause: None,
            },
        );
    }
}

#[test]
fn marks_delays_and_deletions() {
    let delay = DelayRecord {
        token: Token(13),
        key: "key".into(),
        owner: "ann".into(),
        mode: full_spec(1).mode,
        permit_slot: Some(1),
        duration: seconds(6),
        started_in: ActivePeriod(seconds(9)),
    };
    check("mark", Change::Mark(UNIX_SECONDS << 20));
    check("delay", Change::PutDelay(delay));
    check(
        "delete-ticket",
        Change::DeleteTicket {
            ticket: TicketId(11),
            end: TicketEnd::default(),
            cause: None,
        },
    );
    check("delete-end", Change::DeleteEnd(14));
    check("delete-outcome", Change::DeleteOutcome("key".into()));
    check("delete-delay", Change::DeleteDelay(Token(13)));
    check("delete-numbered", Change::DeleteNumbered(16));
}

#[test]
fn runs_and_token_unlocks() {
    let mut run = Run::new(Arc::new(full_spec(1)), job(), ticket_end(None));
    run.number = 16;
    run.ticket = TicketId(11);
    run.token = Token(13);
    run.end.outcome = outcome(OutcomeStatus::Success);
    run.unix_seconds = UNIX_SECONDS;
    run.follows_gap = true;
    run.is_stopped = true;
    run.revoked = Some(Arc::new(notice()));
    run.members = vec!["a".into(), "b".into()];
    run.correction = Some(correction());
    let record = |run: &Run| NumberedRecord::Run(Arc::new(PackedRun::new(run)));
    check_record("run", record(&run));

    // Only 0.13.0 writes pins.
    run.days.starts = [1_800_000_000, 1_799_900_000, 0];
    run.days.clock = 1_800_000_000;
    let pinned = (SHARD, Change::PutNumbered(record(&run)), StartTimes::default());
    assert_eq!(decode_change(&mut fixed("pinned-run").as_slice()), Ok(Some(pinned)));

    run.days.clock = 1_700_000_000;
    check_record("run-without-details", record(&run.without_details("team/")));

    let mut unlock = TokenUnlock {
        key: "key".into(),
        owner: "ann".into(),
        request_id: Some(RequestId([1; 16])),
        token: Token(13),
        unlock_id: Some(RequestId([2; 16])),
        kept_for: seconds(90),
        ..TokenUnlock::default()
    };
    check_record("token-unlock", NumberedRecord::Unlock(Arc::new(unlock.clone())));

    unlock.was_outcome_required = true;
    check_record("token-unlock-without-outcome", NumberedRecord::Unlock(Arc::new(unlock)));
}

#[test]
fn freezes_and_pools() {
    check_record("freeze", NumberedRecord::Freeze(16, freeze_record(0)));
    check_record("several-freezes", NumberedRecord::Freeze(16, freeze_record(1)));

    let member = Member {
        name: "a".into(),
        slot: 1,
        out: Some(notice()),
        is_removed: true,
    };
    let pool = Pool {
        key: "key".into(),
        is_numbered: true,
        notice: notice(),
        members: vec![Member::default(), member.clone()],
        removed_while_out: vec![member],
    };
    check_record("pool", NumberedRecord::Pool(16, Arc::new(pool)));

    let release = MemberRelease {
        key: "key".into(),
        slot: 1,
    };
    check_record("member-release", NumberedRecord::Release(16, Arc::new(release)));

    let members = FurtherMembers {
        key: "key".into(),
        token: Token(13),
        slots: vec![0, 2],
    };
    check_record("further-members", NumberedRecord::Members(16, Arc::new(members)));
}

/// Goal: a run follows the deletion of its ticket, because the history copies the run's details to that ticket.
#[test]
fn numbered_records_end_a_commit() {
    let deletion = Change::DeleteTicket {
        ticket: TicketId(11),
        end: TicketEnd::default(),
        cause: None,
    };
    let commit = vec![
        Change::PutNumbered(NumberedRecord::Freeze(16, freeze_record(0))),
        Change::DeleteNumbered(16),
        deletion,
    ];
    let expected = ["delete-ticket", "freeze", "delete-numbered"].map(fixed).concat();
    assert_eq!(EncodedChanges::new(SHARD, commit).bytes, expected);
}

#[test]
fn the_job_list() {
    let times = BTreeMap::from([("backup".to_owned(), UNIX_SECONDS), ("report".to_owned(), 1)]);
    let mut list = JobList::default();
    list.update(&times);
    let mut written = Vec::new();
    list.write(1, &mut written);
    check_written("job-list", &written);
    assert_eq!(decode_change(&mut written.as_slice()), Ok(None));

    let decoded = JobList::decode(1, &written).expect("a readable change");
    assert_eq!(decoded.map(|list| list.times), Some(times));
}

#[test]
fn the_stored_invitations() {
    let access = StoredAccess {
        version: 3,
        content: "{}".into(),
        is_exported: true,
    };
    let written = AccessRecord::encode(&access);
    check_written("access", &written);
    assert_eq!(decode_change(&mut written.as_slice()), Ok(None));

    let decoded = AccessRecord::decode(1, &written).expect("a readable change");
    assert_eq!(decoded.map(|record| record.value), Some(access));
}

#[test]
fn the_issuer_keys() {
    let mut record = KeyRecord {
        content: "{}".to_owned(),
        ..KeyRecord::default()
    };
    let mut written = Vec::new();
    record.write(1, &mut written);
    check_written("issuer-keys", &written);
    assert_eq!(decode_change(&mut written.as_slice()), Ok(None));

    let decoded = KeyRecord::decode(1, &written).expect("a readable change");
    assert_eq!(decoded.map(|decoded| decoded.content), Some(record.content));
}

#[test]
fn the_marker_of_background_fsync() {
    let written = UnsyncedMarker::write(seconds(30));
    check_written("unsynced-marker", &written);
    assert_eq!(UnsyncedMarker::read(&written), Ok(seconds(30)));
}

#[test]
fn entries_of_each_format() {
    let header = EntryHeader {
        id: EntryId {
            number: 9,
            writer: [1; 16],
        },
        low: 3,
        store: StoreIdentity {
            store_id: [2; 16],
            shards: ShardCount::new(32).expect("a power of two"),
            base: UNIX_SECONDS << 20,
        },
        address: "http://10.0.0.1:8476".to_owned(),
        is_shutdown: true,
        active_time: seconds(70),
        periods: vec![ActivePeriod(Duration::ZERO), ActivePeriod(seconds(9))],
        unix_seconds: UNIX_SECONDS,
        unserved_for: Duration::ZERO,
    };
    let state = WriterState {
        access_digest: Some(7),
        pause_end: Some(seconds(100)),
        ..WriterState::default()
    };
    let mut restored = state;
    restored.is_restore_pause = true;

    let changes = fixed("mark");
    for (name, partition, state) in [
        ("entry-format-4", "orders", state),
        ("entry-after-restore", "", restored),
    ] {
        let mut written = Vec::new();
        header.encode_with(partition, state, &changes, &mut written);
        check_written(name, &written);
    }

    for format in 1..=4 {
        let entry = fixed(&format!("entry-format-{format}"));
        assert_eq!(
            check_entry(&entry),
            Ok((header.clone(), changes.as_slice())),
            "{format}"
        );
    }
}
