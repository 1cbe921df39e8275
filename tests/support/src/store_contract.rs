//! The tests that all stores must pass. `tests/stores` and `tests/databases` run them for each store.

mod numbered;

use std::sync::Arc;
use std::time::Duration;

use ticketlock::internals::store::{Commit, CommitCallback, HistoryQuery, Store, StoreError};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, EndRecord, HoldRecord, HolderState, OutcomeRecord, Records,
    TicketRecord,
};
use ticketlock_core::types::{
    EndReason, LockSpec, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, RequestId, SameOwner,
    TicketEnd, TicketId, Token,
};

/// Runs all checks. `new_store` must return a new, empty store with four shards.
pub async fn check_store<S: Store>(new_store: impl AsyncFn() -> S) {
    a_new_store_is_empty(&new_store().await).await;
    epochs_grow(&new_store().await).await;
    committed_records_are_returned(&new_store().await).await;
    deleted_records_are_removed(&new_store().await).await;
    marks_never_decrease(&new_store().await).await;
    the_earlier_writer_is_fenced(&new_store().await).await;
    shards_are_independent(&new_store().await).await;
    last_change_of_a_record_is_stored(&new_store().await).await;
    ended_tickets_are_the_history_of_their_keys(&new_store().await).await;
    a_closed_store_has_completed_all_commits(&new_store().await).await;
    limits_are_sufficient_for_one_command(&new_store().await);
    numbered::check(&new_store).await;
}

/// Commits changes with the call that the server uses, and waits for the result.
async fn commit(store: &impl Store, shard: u32, epoch: u64, changes: Vec<Change>) -> Result<(), StoreError> {
    let (callback, result) = CommitCallback::channel();
    store.commit(Commit::new(shard, epoch, changes), callback);
    result.await
}

/// Acquires a shard. Returns its epoch and records.
pub async fn acquire(store: &impl Store, shard: u32) -> (u64, Records) {
    let acquired = store.acquire(shard).await.expect("the shard exists");
    (acquired.epoch, acquired.records)
}

fn tickets_in(records: &Records) -> Vec<TicketRecord> {
    records.tickets.iter().map(|loaded| loaded.record.clone()).collect()
}

/// Returns a ticket in which all fields are set, except for those of jobs and operators.
fn ticket(number: u64, owner: &str) -> TicketRecord {
    let spec = LockSpec {
        key: "a/key".into(),
        owner: owner.into(),
        request_id: Some(RequestId([7; 16])),
        on_disconnect: OnDisconnect::Grace(Duration::from_secs(5)),
        same_owner: SameOwner::Reenter,
        mode: Mode::Permits {
            permits: 2,
            capacity: 5,
        },
        wait_timeout: Some(Duration::from_secs(60)),
        lock_delay: Duration::from_secs(1),
        max_hold: Some(Duration::from_secs(600)),
        metadata: Box::new([("job".to_owned(), "42".to_owned())]),
        min_hold: Duration::from_secs(30),
        newest: true,
        client: Some("10.0.0.7:4711".into()),
        is_manual: false,
    };
    let second = LockSpec {
        request_id: Some(RequestId([8; 16])),
        ..spec.clone()
    };
    let (spec, second) = (Arc::new(spec), Arc::new(second));
    let claim = |spec: &Arc<LockSpec>, seconds| ClaimRecord {
        spec: Arc::clone(spec),
        attach_number: seconds / 3,
        ttl: Duration::from_secs(seconds),
        holder_state: HolderState::Unstated,
    };
    TicketRecord {
        ticket: TicketId(number),
        order: number + 1,
        spec: Arc::clone(&spec),
        ttl: Duration::from_millis(1500),
        claims: [claim(&spec, 9), claim(&second, 3)].into_iter().collect(),
        hold: Some(Box::new(HoldRecord {
            token: Token(number + 2),
            unacked: true,
            longest_lease: Duration::from_secs(number),
            previous_outcome: outcome("fine"),
            permit_slot: Some(4),
            ..HoldRecord::default()
        })),
        seen_in: ActivePeriod(Duration::from_secs(number)),
        job: None,
        promotion: None,
    }
}

/// Returns a change that stores the ticket of [`ticket`].
fn put_ticket(number: u64, owner: &str) -> Change {
    Change::PutTicket(Box::new(ticket(number, owner)))
}

fn end(number: u64) -> EndRecord {
    EndRecord {
        number,
        key: "a/key".into(),
        owner: "me".into(),
        request_id: Some(RequestId([9; 16])),
        token: Some(Token(4)),
        end: EndReason::Refused(RefusedReason::WaitTimeout),
        cause: None,
    }
}

fn outcome(note: &str) -> Outcome {
    Outcome {
        status: OutcomeStatus::Success,
        note: note.to_owned(),
    }
}

fn pending(key: &str, note: &str) -> OutcomeRecord {
    OutcomeRecord {
        key: key.into(),
        outcome: outcome(note),
        last_ticket: 8,
    }
}

fn delay(token: u64) -> DelayRecord {
    DelayRecord {
        token: Token(token),
        key: "a/key".into(),
        owner: "me".into(),
        mode: Mode::Permits {
            permits: 1,
            capacity: 3,
        },
        permit_slot: Some(2),
        duration: Duration::from_secs(7),
        started_in: ActivePeriod(Duration::from_secs(3)),
    }
}

/// A new store contains no records, and its mark is not below the first value of the counter.
async fn a_new_store_is_empty(store: &impl Store) {
    let (_, records) = acquire(store, 0).await;
    assert!(records.tickets.is_empty() && records.ends.is_empty() && records.outcomes.is_empty());
    assert!(records.mark >= records.base);
}

/// Each acquisition of a shard returns a greater epoch.
async fn epochs_grow(store: &impl Store) {
    let (first, _) = acquire(store, 1).await;
    let (second, _) = acquire(store, 1).await;
    assert!(second > first, "{second} after {first}");
}

/// Committed records are returned with all fields.
async fn committed_records_are_returned(store: &impl Store) {
    let (epoch, records) = acquire(store, 0).await;
    let mark = records.mark + 100;
    let changes = vec![
        Change::Mark(mark),
        put_ticket(11, "me"),
        Change::PutEnd(end(12)),
        Change::PutOutcome(pending("a/key", "done")),
        Change::PutDelay(delay(13)),
    ];
    assert_eq!(commit(store, 0, epoch, changes).await, Ok(()));
    let (_, records) = acquire(store, 0).await;
    let delays = Vec::from_iter(records.delays.iter().map(|loaded| loaded.record.clone()));
    assert_eq!(delays, [delay(13)]);
    assert_eq!(records.mark, mark);
    assert_eq!(tickets_in(&records), [ticket(11, "me")]);
    assert_eq!(records.ends, [end(12)]);
    assert_eq!(records.outcomes, [pending("a/key", "done")]);
}

/// A deletion removes only its record. Deleting a missing record is not an error.
async fn deleted_records_are_removed(store: &impl Store) {
    let (epoch, _) = acquire(store, 0).await;
    let puts = vec![
        put_ticket(11, "me"),
        put_ticket(21, "you"),
        Change::PutEnd(end(12)),
        Change::PutEnd(end(22)),
        Change::PutOutcome(pending("a", "1")),
        Change::PutOutcome(pending("b", "2")),
    ];
    assert_eq!(commit(store, 0, epoch, puts).await, Ok(()));
    let deletes = vec![
        Change::DeleteTicket {
            ticket: TicketId(11),
            end: TicketEnd::default(),
            cause: None,
        },
        Change::DeleteEnd(12),
        Change::DeleteOutcome("a".into()),
        Change::DeleteTicket {
            ticket: TicketId(999),
            end: TicketEnd::default(),
            cause: None,
        },
        Change::DeleteEnd(999),
        Change::DeleteOutcome("none".into()),
    ];
    assert_eq!(commit(store, 0, epoch, deletes).await, Ok(()));
    let (_, records) = acquire(store, 0).await;
    assert_eq!(tickets_in(&records), [ticket(21, "you")]);
    assert_eq!(records.ends, [end(22)]);
    assert_eq!(records.outcomes, [pending("b", "2")]);
}

/// The mark is the highest one that was ever committed.
async fn marks_never_decrease(store: &impl Store) {
    let (epoch, records) = acquire(store, 0).await;
    let high = records.mark + 50;
    assert_eq!(commit(store, 0, epoch, vec![Change::Mark(high)]).await, Ok(()));
    assert_eq!(commit(store, 0, epoch, vec![Change::Mark(high - 20)]).await, Ok(()));
    assert_eq!(acquire(store, 0).await.1.mark, high);
}

/// After a shard was acquired again, a commit with an earlier epoch writes nothing and returns `Fenced`.
async fn the_earlier_writer_is_fenced(store: &impl Store) {
    let (earlier, _) = acquire(store, 2).await;
    let (later, _) = acquire(store, 2).await;
    let late = commit(store, 2, earlier, vec![put_ticket(11, "late")]).await;
    assert_eq!(late, Err(StoreError::Fenced));
    assert_eq!(commit(store, 2, later, vec![put_ticket(21, "now")]).await, Ok(()));
    assert_eq!(tickets_in(&acquire(store, 2).await.1), [ticket(21, "now")]);
}

/// Each shard has its own records and epochs.
async fn shards_are_independent(store: &impl Store) {
    let (one, _) = acquire(store, 0).await;
    let (two, _) = acquire(store, 3).await;
    assert_eq!(commit(store, 0, one, vec![put_ticket(11, "zero")]).await, Ok(()));
    assert_eq!(commit(store, 3, two, vec![put_ticket(11, "three")]).await, Ok(()));
    assert_eq!(tickets_in(&acquire(store, 0).await.1), [ticket(11, "zero")]);
    assert_eq!(tickets_in(&acquire(store, 3).await.1), [ticket(11, "three")]);
}

/// If a commit contains several changes of a record, the last one is stored.
async fn last_change_of_a_record_is_stored(store: &impl Store) {
    let (epoch, _) = acquire(store, 0).await;
    let changes = vec![
        put_ticket(11, "first"),
        Change::DeleteTicket {
            ticket: TicketId(11),
            end: TicketEnd::default(),
            cause: None,
        },
        put_ticket(11, "second"),
        put_ticket(11, "third"),
        put_ticket(12, "gone"),
        Change::DeleteTicket {
            ticket: TicketId(12),
            end: TicketEnd::default(),
            cause: None,
        },
    ];
    assert_eq!(commit(store, 0, epoch, changes).await, Ok(()));
    assert_eq!(tickets_in(&acquire(store, 0).await.1), [ticket(11, "third")]);
}

/// The history contains the latest tickets that have ended, the latest first.
async fn ended_tickets_are_the_history_of_their_keys(store: &impl Store) {
    let (epoch, _) = acquire(store, 0).await;
    let revoked = TicketEnd {
        lasted: Duration::from_millis(1_500),
        reason: Some(EndReason::Lost(LostReason::Revoked {
            by: "operator".into(),
            message: "stuck".into(),
        })),
        outcome: Outcome::default(),
    };
    let unlocked = TicketEnd {
        lasted: Duration::from_secs(2),
        reason: None,
        outcome: outcome("done"),
    };
    for (number, end) in [(11, &revoked), (21, &unlocked)] {
        let changes = vec![
            put_ticket(number, "me"),
            Change::DeleteTicket {
                ticket: TicketId(number),
                end: end.clone(),
                cause: None,
            },
        ];
        assert_eq!(commit(store, 0, epoch, changes).await, Ok(()));
    }
    let query = |key: Option<&str>, prefix: &str| HistoryQuery {
        shard: key.map(|_| 0),
        key: key.map(Into::into),
        prefix: prefix.into(),
        limit: 10,
    };
    for query in [query(Some("a/key"), ""), query(None, "a/")] {
        let past = store.history(query).await.expect("the history").tickets;
        let ends: Vec<_> = past.iter().map(|it| (it.ticket, it.token, &it.end)).collect();
        let token = |number: u64| Some(Token(number + 2));
        assert_eq!(
            ends,
            [
                (TicketId(21), token(21), &unlocked),
                (TicketId(11), token(11), &revoked)
            ]
        );
    }
    let of_other_keys = store.history(query(None, "b/")).await.expect("the history");
    assert_eq!(of_other_keys.tickets, []);
}

/// `close` completes earlier commits.
async fn a_closed_store_has_completed_all_commits(store: &impl Store) {
    let (epoch, _) = acquire(store, 0).await;
    let (callback, result) = CommitCallback::channel();
    store.commit(Commit::new(0, epoch, vec![put_ticket(11, "me")]), callback);
    store.close().await;
    assert_eq!(result.await, Ok(()));
}

/// The limits are sufficient for the changes of any command: a few records for each of the 256 grants of a step.
fn limits_are_sufficient_for_one_command(store: &impl Store) {
    let limits = store.info().limits;
    assert!(limits.changes_max >= 1024, "{limits:?}");
    assert!(limits.bytes_max >= 1024 * 1024, "{limits:?}");
}
