//! The part of the contract about the records of jobs and operator actions.

use std::sync::Arc;
use std::time::Duration;

use ticketlock::internals::store::{Commit, CommitCallback, HistoryQuery, Store, StoreError};
use ticketlock_core::cause::{Cause, Winner};
use ticketlock_core::control::{
    Freeze, FreezeRecord, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope,
};
use ticketlock_core::job::{Correction, Job, PackedRun, Run, UnrunJob};
use ticketlock_core::record::{Change, HolderState, NumberedRecord, Records, Revoke, TicketRecord, TokenUnlock};
use ticketlock_core::types::{EndReason, RefusedReason, RequestId, TicketEnd, TicketId, Token};

use super::{acquire, end, outcome, put_ticket, ticket, tickets_in};

const SHARD: u32 = 0;
const UNIX_SECONDS: u64 = 1_800_000_000;

pub(super) async fn check<S: Store>(new_store: &impl AsyncFn() -> S) {
    records_are_kept_until_they_are_deleted(&new_store().await).await;
    jobs_and_revokes_follow_their_ticket(&new_store().await).await;
    causes_stay_with_ends_and_in_the_history(&new_store().await).await;
    a_fenced_commit_stores_no_records(&new_store().await).await;
    an_unsynced_commit_keeps_its_records(&new_store().await).await;
}

/// Each kind of record is returned with all fields, and only for its shard. A deletion removes only its record.
async fn records_are_kept_until_they_are_deleted(store: &impl Store) {
    let mut kept = records();
    let stored = commit_and_load(store, put_records()).await;
    assert_eq!(stored.numbered, kept, "the store must keep each record");
    assert_eq!(acquire(store, SHARD + 1).await.1.numbered, []);

    while let Some(record) = kept.pop() {
        let stored = commit_and_load(store, vec![Change::DeleteNumbered(record.number())]).await;
        assert_eq!(stored.numbered, kept, "the store must delete {record:?}");
    }
}

/// A ticket's job, promotion and revoke are written, replaced and deleted with its record.
async fn jobs_and_revokes_follow_their_ticket(store: &impl Store) {
    for (next, left) in [
        (put_ticket(11, "me"), vec![ticket(11, "me")]),
        (
            Change::DeleteTicket {
                ticket: TicketId(11),
                end: TicketEnd::default(),
                cause: None,
            },
            Vec::new(),
        ),
    ] {
        let stored = commit_and_load(store, vec![Change::PutTicket(Box::new(revoked_job()))]).await;
        assert_eq!(tickets_in(&stored), [revoked_job()]);
        assert_eq!(tickets_in(&commit_and_load(store, vec![next]).await), left);
    }
}

async fn causes_stay_with_ends_and_in_the_history(store: &impl Store) {
    let cause = Arc::new(Cause::Frozen(freeze()));
    let mut frozen = end(12);
    frozen.cause = Some(Arc::clone(&cause));
    let stored = commit_and_load(store, vec![Change::PutEnd(frozen.clone())]).await;
    assert_eq!(stored.ends, [frozen]);

    let timed_out = Change::DeleteTicket {
        ticket: TicketId(11),
        end: TicketEnd {
            reason: Some(EndReason::Refused(RefusedReason::WaitTimeout)),
            ..TicketEnd::default()
        },
        cause: Some(Arc::clone(&cause)),
    };
    commit_and_load(store, vec![put_ticket(11, "me")]).await;
    commit_and_load(store, vec![timed_out]).await;

    let query = HistoryQuery {
        shard: None,
        key: None,
        prefix: "".into(),
        limit: 10,
    };
    let history = store.history(query).await.expect("the history").tickets;
    let causes: Vec<_> = history.into_iter().map(|ended| ended.cause).collect();
    assert_eq!(causes, [Some(cause)]);
}

async fn a_fenced_commit_stores_no_records(store: &impl Store) {
    let (earlier, _) = acquire(store, SHARD).await;
    acquire(store, SHARD).await;

    let (callback, result) = CommitCallback::channel();
    store.commit(Commit::new(SHARD, earlier, put_records()), callback);
    assert_eq!(result.await, Err(StoreError::Fenced));
    assert_eq!(load(store).await.numbered, []);
}

async fn an_unsynced_commit_keeps_its_records(store: &impl Store) {
    let (epoch, _) = acquire(store, SHARD).await;
    let (callback, result) = CommitCallback::channel();
    let mut commit = Commit::new(SHARD, epoch, put_records());
    commit.needs_sync = false;
    store.commit(commit, callback);
    assert_eq!(result.await, Ok(()));
    assert_eq!(load(store).await.numbered, records());
}

/// Commits changes, and returns what the next writer of the shard finds.
async fn commit_and_load(store: &impl Store, changes: Vec<Change>) -> Records {
    let (epoch, _) = acquire(store, SHARD).await;
    assert_eq!(super::commit(store, SHARD, epoch, changes).await, Ok(()));
    load(store).await
}

async fn load(store: &impl Store) -> Records {
    let (_, mut records) = acquire(store, SHARD).await;
    records.numbered.sort_by_key(NumberedRecord::number);
    records
}

fn put_records() -> Vec<Change> {
    records().into_iter().map(Change::PutNumbered).collect()
}

/// Returns one record of each kind, in the order of their numbers.
fn records() -> Vec<NumberedRecord> {
    let run = run(31);
    let cause = Cause::Done(Winner::of_run(&run));
    let mut skip = UnrunJob::new(Arc::clone(&run.spec), job(), Arc::new(cause));
    skip.number = 32;
    skip.ticket = TicketId(21);
    skip.waited = Duration::from_secs(3);
    skip.unix_seconds = UNIX_SECONDS;

    let release = MemberRelease {
        key: "a/key".into(),
        slot: 1,
    };

    let members = FurtherMembers {
        key: "a/key".into(),
        token: Token(13),
        slots: vec![1, 2],
    };

    let unlock = TokenUnlock {
        key: "a/key".into(),
        owner: "me".into(),
        request_id: Some(RequestId([1; 16])),
        token: Token(37),
        unlock_id: Some(RequestId([2; 16])),
        was_outcome_required: true,
        kept_for: Duration::from_secs(90),
    };

    vec![
        NumberedRecord::Run(Arc::new(PackedRun::new(&run))),
        NumberedRecord::Unrun(Arc::new(skip)),
        NumberedRecord::Freeze(33, freezes()),
        NumberedRecord::Pool(34, pool()),
        NumberedRecord::Release(35, Arc::new(release)),
        NumberedRecord::Members(36, Arc::new(members)),
        NumberedRecord::Unlock(Arc::new(unlock)),
    ]
}

fn notice() -> Notice {
    Notice::new("ann", "release")
}

fn job() -> Arc<Job> {
    let job = Job {
        once: Some("monday".into()),
        sequence: Some(7),
    };
    Arc::new(job)
}

fn run(number: u64) -> Arc<Run> {
    let correction = Correction {
        requested: job(),
        notice: notice(),
        unix_seconds: UNIX_SECONDS + 1,
    };

    let end = TicketEnd {
        lasted: Duration::from_secs(2),
        reason: None,
        outcome: outcome("done"),
    };
    let mut run = Run::new(ticket(11, "me").spec, job(), end);
    run.number = number;
    run.ticket = TicketId(11);
    run.token = Token(13);
    run.unix_seconds = UNIX_SECONDS;
    run.follows_gap = true;
    run.is_stopped = true;
    run.days.starts = [1_800_000_000, 1_799_900_000, 0];
    run.days.clock = 1_700_000_000;
    run.members = vec!["staging".into()];
    run.correction = Some(Arc::new(correction));
    Arc::new(run)
}

fn freezes() -> Arc<FreezeRecord> {
    let shorter = Freeze {
        duration: Duration::from_secs(60),
        part_of: None,
        ..Freeze::clone(&freeze())
    };
    Arc::new(FreezeRecord {
        longest: freeze(),
        others: vec![Arc::new(shorter)],
    })
}

fn freeze() -> Arc<Freeze> {
    let freeze = Freeze {
        scope: Scope::new("a/key", true),
        notice: notice(),
        duration: Duration::from_secs(3_600),
        unix_time: Duration::from_secs(UNIX_SECONDS),
        part_of: Some("a/".into()),
    };
    Arc::new(freeze)
}

fn pool() -> Arc<Pool> {
    let member = Member {
        name: "staging".into(),
        slot: 1,
        out: Some(notice()),
        is_removed: true,
    };

    let pool = Pool {
        key: "a/key".into(),
        is_numbered: true,
        notice: notice(),
        members: vec![member.clone()],
        removed_while_out: vec![member],
    };
    Arc::new(pool)
}

fn revoked_job() -> TicketRecord {
    let revoke = Revoke {
        token: Token(13),
        by: "ann".into(),
        message: "stuck".into(),
        within: Duration::from_secs(60),
        unix_time: Duration::from_secs(UNIX_SECONDS),
    };

    let promotion = Promotion {
        number: 12,
        key: "a/key".into(),
        ticket: TicketId(11),
        owner: "me".into(),
        notice: notice(),
    };

    let mut record = ticket(11, "me");
    record.job = Some(job());
    record.promotion = Some(Arc::new(promotion));
    for claim in &mut record.claims {
        claim.holder_state = HolderState::Detached;
    }
    let hold = record.hold.as_mut().expect("a holder");
    hold.revoke = Some(Box::new(revoke));
    hold.outcome_last_ticket = Some(9);
    hold.job_outcome = Some(Box::new(outcome("done")));
    record
}
