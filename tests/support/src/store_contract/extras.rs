//! The part of the contract about jobs, freezes, pools and the other extras of a commit.

use std::sync::Arc;
use std::time::Duration;

use ticketlock::store::{Commit, CommitCallback, HistoryQuery, Store, StoreError};
use ticketlock_core::cause::{Cause, Winner};
use ticketlock_core::control::{Freeze, FurtherMembers, Member, MemberRelease, Notice, Pool, Promotion, Scope};
use ticketlock_core::job::{Correction, Job, Run, Skip};
use ticketlock_core::record::{
    Change, EndReason, Extra, HolderState, Revoke, ShardExtras, TicketEnd, TicketExtras, TokenUnlock,
};
use ticketlock_core::types::{RefusedReason, RequestId, TicketId, Token};

use super::{acquire, end, outcome, put_ticket, ticket};

const SHARD: u32 = 0;
const UNIX_SECONDS: u64 = 1_800_000_000;

pub(super) async fn check<S: Store>(new_store: &impl AsyncFn() -> S) {
    records_are_kept_until_they_are_deleted(&new_store().await).await;
    extras_follow_their_ticket(&new_store().await).await;
    causes_stay_with_ends_and_in_the_history(&new_store().await).await;
    a_fenced_commit_stores_no_extras(&new_store().await).await;
    an_unsynced_commit_keeps_its_extras(&new_store().await).await;
}

/// Each kind of record is returned with all fields, and only for its shard. A deletion removes only its record.
async fn records_are_kept_until_they_are_deleted(store: &impl Store) {
    let mut kept = records();
    let stored = commit_and_load(store, Change::Mark(100), kept.clone()).await;
    assert_eq!(stored.records, kept, "the store must keep each record");

    let other = store.acquire(SHARD + 1).await.expect("the shard exists");
    assert_eq!(other.extras, ShardExtras::default());

    while let Some(record) = kept.pop() {
        let number = record.inserted_number().expect("a record");
        let stored = commit_and_load(store, Change::Mark(100), vec![Extra::Delete(number)]).await;
        assert_eq!(stored.records, kept, "the store must delete {record:?}");
    }
}

/// The extras of a ticket are written, replaced and deleted with its record.
async fn extras_follow_their_ticket(store: &impl Store) {
    for next in [
        put_ticket(11, "me"),
        Change::DeleteTicket(TicketId(11), TicketEnd::default()),
    ] {
        let stored = commit_and_load(store, put_ticket(11, "me"), vec![Extra::Ticket(ticket_extras())]).await;
        assert_eq!(stored.tickets, [(TicketId(11), ticket_extras())]);
        assert_eq!(commit_and_load(store, next, Vec::new()).await.tickets, []);
    }
}

async fn causes_stay_with_ends_and_in_the_history(store: &impl Store) {
    let cause = Arc::new(Cause::Frozen(freeze()));
    let mut extras = TicketExtras::default();
    extras.cause = Some(Arc::clone(&cause));
    let extras = vec![Extra::Ticket(extras)];

    let stored = commit_and_load(store, Change::PutEnd(end(12)), extras.clone()).await;
    assert_eq!(stored.causes_of_ends, [(12, Arc::clone(&cause))]);

    let timed_out = TicketEnd {
        reason: Some(EndReason::Refused(RefusedReason::WaitTimeout)),
        ..TicketEnd::default()
    };
    commit_and_load(store, put_ticket(11, "me"), Vec::new()).await;
    commit_and_load(store, Change::DeleteTicket(TicketId(11), timed_out), extras).await;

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

async fn a_fenced_commit_stores_no_extras(store: &impl Store) {
    let (earlier, _) = acquire(store, SHARD).await;
    acquire(store, SHARD).await;

    let (callback, result) = CommitCallback::channel();
    store.commit(
        Commit {
            extras: of_first_change(records()),
            ..Commit::new(SHARD, earlier, vec![Change::Mark(100)])
        },
        callback,
    );
    assert_eq!(result.await, Err(StoreError::Fenced));
    assert_eq!(load(store).await.records, []);
}

async fn an_unsynced_commit_keeps_its_extras(store: &impl Store) {
    let (epoch, _) = acquire(store, SHARD).await;
    let (callback, result) = CommitCallback::channel();
    store.commit(
        Commit {
            extras: of_first_change(records()),
            needs_sync: false,
            ..Commit::new(SHARD, epoch, vec![Change::Mark(100)])
        },
        callback,
    );
    assert_eq!(result.await, Ok(()));
    assert_eq!(load(store).await.records, records());
}

/// Commits one change with its extras, and returns what the next writer of the shard finds.
async fn commit_and_load(store: &impl Store, change: Change, extras: Vec<Extra>) -> ShardExtras {
    let (epoch, _) = acquire(store, SHARD).await;
    let (callback, result) = CommitCallback::channel();
    store.commit(
        Commit {
            extras: of_first_change(extras),
            ..Commit::new(SHARD, epoch, vec![change])
        },
        callback,
    );
    assert_eq!(result.await, Ok(()));
    load(store).await
}

async fn load(store: &impl Store) -> ShardExtras {
    let mut extras = store.acquire(SHARD).await.expect("the shard exists").extras;
    extras.records.sort_by_key(Extra::inserted_number);
    extras
}

fn of_first_change(extras: Vec<Extra>) -> Vec<(usize, Extra)> {
    extras.into_iter().map(|extra| (0, extra)).collect()
}

/// Returns one record of each kind, in the order of their numbers.
fn records() -> Vec<Extra> {
    let run = run(31);
    let cause = Cause::Done(Winner::of_run(&run));
    let mut skip = Skip::new(Arc::clone(&run.spec), job(), Arc::new(cause));
    skip.number = 32;
    skip.ticket = TicketId(21);
    skip.waited = Duration::from_secs(3);
    skip.unix_seconds = UNIX_SECONDS;

    let mut release = MemberRelease::default();
    release.key = "a/key".into();
    release.slot = 1;

    let mut members = FurtherMembers::default();
    members.key = "a/key".into();
    members.token = Token(13);
    members.slots = vec![1, 2];

    let mut unlock = TokenUnlock::default();
    unlock.key = "a/key".into();
    unlock.owner = "me".into();
    unlock.request_id = Some(RequestId([1; 16]));
    unlock.token = Token(37);
    unlock.unlock_id = Some(RequestId([2; 16]));
    unlock.was_at_work = true;
    unlock.was_outcome_required = true;
    unlock.kept_for = Duration::from_secs(90);

    vec![
        Extra::PutRun(run),
        Extra::PutSkip(Arc::new(skip)),
        Extra::PutFreeze(33, freeze()),
        Extra::PutPool(34, pool()),
        Extra::PutRelease(35, release),
        Extra::PutMembers(36, Arc::new(members)),
        Extra::PutUnlock(Arc::new(unlock)),
    ]
}

fn notice() -> Notice {
    Notice::new("ann", "release")
}

fn job() -> Arc<Job> {
    let mut job = Job::default();
    job.once = Some("monday".into());
    job.sequence = Some(7);
    Arc::new(job)
}

fn run(number: u64) -> Arc<Run> {
    let mut correction = Correction::default();
    correction.requested = job();
    correction.notice = notice();
    correction.unix_seconds = UNIX_SECONDS + 1;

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
    run.days.0 = [UNIX_SECONDS, UNIX_SECONDS - 100_000, 0];
    run.is_pinned = true;
    run.members = vec!["staging".into()];
    run.correction = Some(Arc::new(correction));
    Arc::new(run)
}

fn freeze() -> Arc<Freeze> {
    let mut freeze = Freeze::default();
    freeze.scope = Scope::new("a/key", true);
    freeze.notice = notice();
    freeze.duration = Duration::from_secs(3_600);
    freeze.unix_time = Duration::from_secs(UNIX_SECONDS);
    freeze.part_of = Some("a/".into());
    Arc::new(freeze)
}

fn pool() -> Arc<Pool> {
    let mut member = Member::default();
    member.name = "staging".into();
    member.slot = 1;
    member.out = Some(notice());
    member.is_removed = true;

    let mut pool = Pool::default();
    pool.key = "a/key".into();
    pool.is_numbered = true;
    pool.notice = notice();
    pool.members = vec![member.clone()];
    pool.removed_while_out = vec![member];
    Arc::new(pool)
}

fn ticket_extras() -> TicketExtras {
    let mut revoke = Revoke::default();
    revoke.token = Token(13);
    revoke.by = "ann".into();
    revoke.message = "stuck".into();
    revoke.within = Duration::from_secs(60);
    revoke.unix_time = Duration::from_secs(UNIX_SECONDS);

    let mut promotion = Promotion::default();
    promotion.number = 12;
    promotion.key = "a/key".into();
    promotion.ticket = TicketId(11);
    promotion.owner = "me".into();
    promotion.notice = notice();

    let mut extras = TicketExtras::default();
    extras.revoke = Some(revoke);
    extras.job = Some(job());
    extras.promotion = Some(Arc::new(promotion));
    extras.outcome_last_ticket = Some(9);
    extras.job_outcome = Some(outcome("done"));
    extras.holder_states.push(HolderState::Detached);
    extras
}
