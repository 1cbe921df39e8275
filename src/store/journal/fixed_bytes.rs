//! Goal: the stored format never changes by accident. Each sample is encoded as the bytes in `fixed_bytes.txt`, and is
//! decoded from them. A round-trip test would miss a change that is made to both the encoder and the decoder.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::{Cause, Miss, Winner, WinnerState};
use ticketlock_core::control::{Freeze, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope};
use ticketlock_core::job::{Correction, Job, Run, Skip};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndReason, EndRecord, Extra, HoldRecord, HolderState,
    OutcomeRecord, Revoke, TicketEnd, TicketExtras, TicketRecord, TokenUnlock,
};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{
    LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner, TicketId,
    Token,
};

use super::encode::encode_record;
use super::entry::{EntryHeader, EntryId, StoreIdentity, UnsyncedMarker, WriterState, check_entry};
use super::job_list::JobList;
use super::record_format::{TicketNotes, decode_change};
use crate::store::shard_records::RecordChange;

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

fn check_with_notes(name: &str, change: RecordChange, notes: TicketNotes) {
    let mut written = Vec::new();
    encode_record(SHARD, &change, &notes, &mut written);
    check_written(name, &written);
    assert_eq!(
        decode_change(&mut written.as_slice()),
        Ok((SHARD, change, notes)),
        "{name}"
    );
}

fn check(name: &str, change: Change) {
    check_with_notes(name, RecordChange::Plain(change), TicketNotes::default());
}

fn check_extras(name: &str, change: Change, fill: impl FnOnce(&mut TicketExtras)) {
    let mut extras = TicketExtras::default();
    fill(&mut extras);
    let notes = TicketNotes {
        extras: Some(Arc::new(extras)),
        ..TicketNotes::default()
    };
    check_with_notes(name, RecordChange::Plain(change), notes);
}

fn check_record(name: &str, record: Extra) {
    check_with_notes(name, RecordChange::Extra(record), TicketNotes::default());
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
    })
}

fn hold() -> HoldRecord {
    HoldRecord {
        token: Token(13),
        unacked: false,
        longest_lease: Duration::ZERO,
        previous_outcome: Outcome::default(),
        permit_slot: None,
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
    }
}

fn notice() -> Notice {
    Notice::new("eve", "reason")
}

fn job() -> Arc<Job> {
    let mut job = Job::default();
    job.once = Some("monday".into());
    job.sequence = Some(7);
    Arc::new(job)
}

fn correction() -> Arc<Correction> {
    let mut correction = Correction::default();
    correction.requested = job();
    correction.notice = notice();
    correction.unix_seconds = UNIX_SECONDS + 1;
    Arc::new(correction)
}

fn freeze() -> Arc<Freeze> {
    let mut freeze = Freeze::default();
    freeze.scope = Scope::new("deploy/web", true);
    freeze.notice = notice();
    freeze.duration = seconds(3_600);
    freeze.unix_time = seconds(UNIX_SECONDS);
    freeze.part_of = Some("deploy/".into());
    Arc::new(freeze)
}

fn winner(state: WinnerState) -> Winner {
    let mut winner = Winner::default();
    winner.key = "key".into();
    winner.owner = "bob".into();
    winner.job = job();
    winner.state = state;
    winner.unix_seconds = UNIX_SECONDS;
    winner.correction = Some(correction());
    winner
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

    check_extras(
        "holder-at-work",
        Change::PutTicket(holder(plain_spec(), hold())),
        |it| {
            it.holder_states.push(HolderState::AtWork);
        },
    );
    check_extras(
        "job-without-conditions",
        Change::PutTicket(waiter(plain_spec())),
        |it| {
            it.job = Some(Arc::default());
        },
    );

    let notes = TicketNotes {
        since: 1_800_000_000,
        times_since: Some(0),
        extras: None,
    };
    let change = RecordChange::Plain(Change::PutTicket(waiter(plain_spec())));
    check_with_notes("waiter-with-start-times", change, notes);
}

#[test]
fn a_ticket_with_all_fields() {
    let hold = HoldRecord {
        unacked: true,
        longest_lease: seconds(40),
        previous_outcome: outcome(OutcomeStatus::Success),
        permit_slot: Some(0),
        ..hold()
    };
    let mut record = holder(full_spec(1), hold);
    record.claims.extend([2, 3].map(|id| claim(Arc::new(full_spec(id)))));

    let mut revoke = Revoke::default();
    revoke.token = Token(13);
    revoke.by = "eve".into();
    revoke.message = "stuck".into();
    revoke.within = seconds(60);
    revoke.unix_time = seconds(UNIX_SECONDS);

    let mut promotion = Promotion::default();
    promotion.number = 15;
    promotion.key = "key".into();
    promotion.ticket = TicketId(11);
    promotion.owner = "ann".into();
    promotion.notice = notice();

    check_extras("full-ticket", Change::PutTicket(record), |it| {
        it.revoke = Some(revoke);
        it.job = Some(job());
        it.promotion = Some(Arc::new(promotion));
        it.outcome_last_ticket = Some(10);
        it.job_outcome = Some(outcome(OutcomeStatus::Failure));
        let states = [HolderState::Unstated, HolderState::AtWork, HolderState::Detached];
        it.holder_states.extend(states);
    });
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
        ("replaced", EndReason::Refused(RefusedReason::Replaced)),
        ("deadlock", EndReason::Refused(RefusedReason::Deadlock)),
    ] {
        check(&format!("end-{name}"), Change::PutEnd(end_record(reason.clone())));
        let deletion = Change::DeleteTicket(TicketId(11), ticket_end(Some(reason)));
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
            RefusedReason::Replaced,
            Cause::Done(winner(WinnerState::Succeeded)),
        ),
        (
            "waiting-winner",
            RefusedReason::Replaced,
            replaced(WinnerState::Waiting),
        ),
        (
            "running-winner",
            RefusedReason::Replaced,
            replaced(WinnerState::Running),
        ),
        ("cancelled", RefusedReason::Revoked, Cause::Cancelled(notice())),
        ("frozen", RefusedReason::WaitTimeout, Cause::Frozen(freeze())),
        ("missed", RefusedReason::WaitTimeout, Cause::Missed(miss)),
        ("paused", RefusedReason::WouldWait, Cause::Paused),
    ] {
        let cause = Arc::new(cause);
        let reason = EndReason::Refused(reason);
        let add_cause = |it: &mut TicketExtras| it.cause = Some(Arc::clone(&cause));
        let end = Change::PutEnd(end_record(reason.clone()));
        check_extras(&format!("end-with-cause-{name}"), end, add_cause);
        let deletion = Change::DeleteTicket(TicketId(11), ticket_end(Some(reason)));
        check_extras(&format!("delete-ticket-with-cause-{name}"), deletion, add_cause);

        let mut skip = Skip::new(Arc::new(plain_spec()), job(), cause);
        skip.number = 16;
        skip.ticket = TicketId(11);
        skip.waited = seconds(3);
        skip.unix_seconds = UNIX_SECONDS;
        skip.follows_gap = true;
        check_record(&format!("skip-{name}"), Extra::PutSkip(Arc::new(skip)));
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
        check(&format!("unlock-{name}"), Change::DeleteTicket(TicketId(11), end));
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
        Change::DeleteTicket(TicketId(11), TicketEnd::default()),
    );
    check("delete-end", Change::DeleteEnd(14));
    check("delete-outcome", Change::DeleteOutcome("key".into()));
    check("delete-delay", Change::DeleteDelay(Token(13)));
    check_record("delete-numbered", Extra::Delete(16));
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
    check_record("run", Extra::PutRun(Arc::new(run.clone())));

    run.days.0 = [UNIX_SECONDS, UNIX_SECONDS - 100_000, 0];
    run.is_pinned = true;
    check_record("pinned-run", Extra::PutRun(Arc::new(run)));

    let mut unlock = TokenUnlock::default();
    unlock.key = "key".into();
    unlock.owner = "ann".into();
    unlock.request_id = Some(RequestId([1; 16]));
    unlock.token = Token(13);
    unlock.unlock_id = Some(RequestId([2; 16]));
    unlock.was_at_work = true;
    unlock.kept_for = seconds(90);
    check_record("token-unlock", Extra::PutUnlock(Arc::new(unlock.clone())));

    unlock.was_outcome_required = true;
    check_record("token-unlock-without-outcome", Extra::PutUnlock(Arc::new(unlock)));
}

#[test]
fn freezes_and_pools() {
    check_record("freeze", Extra::PutFreeze(16, freeze()));

    let mut member = Member::default();
    member.name = "a".into();
    member.slot = 1;
    member.out = Some(notice());
    member.is_removed = true;
    let mut pool = Pool::default();
    pool.key = "key".into();
    pool.is_numbered = true;
    pool.notice = notice();
    pool.members = vec![Member::default(), member.clone()];
    pool.removed_while_out = vec![member];
    check_record("pool", Extra::PutPool(16, Arc::new(pool)));

    let mut release = MemberRelease::default();
    release.key = "key".into();
    release.slot = 1;
    check_record("member-release", Extra::PutRelease(16, release));

    let mut members = FurtherMembers::default();
    members.key = "key".into();
    members.token = Token(13);
    members.slots = vec![0, 2];
    check_record("further-members", Extra::PutMembers(16, Arc::new(members)));
}

#[test]
fn the_job_list() {
    let times = BTreeMap::from([("backup".to_owned(), UNIX_SECONDS), ("report".to_owned(), 1)]);
    let mut list = JobList::default();
    list.update(&times);
    let mut written = Vec::new();
    list.write(1, &mut written);
    check_written("job-list", &written);

    let decoded = JobList::decode(1, &written).expect("a readable change");
    assert_eq!(decoded.map(|list| list.times), Some(times));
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
