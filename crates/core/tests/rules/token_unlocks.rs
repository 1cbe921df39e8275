//! Goal: an unlock without an outcome records none (G7), and a shard knows whose unlock has ended a lock (C4), also after a
//! restart.

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Released, Renew, Reply, Unlock, UnlockReply};
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::{Event, Refused};
use ticketlock_core::types::{LockSpec, OnDisconnect, OutcomeStatus, RefusedReason, SameOwner, StreamKind, Token};

use crate::harness::{ShardHarness, request_id};

const TTL: Duration = Duration::from_secs(600);
const SECOND: Duration = Duration::from_secs(1);

/// Returns the request of a client that tells when it detaches its lock.
fn request(owner: &str, id: u8) -> LockRequest {
    let mut spec = LockSpec::exclusive("k", owner);
    spec.request_id = Some(request_id(id));
    spec.on_disconnect = OnDisconnect::Lease;
    spec.same_owner = SameOwner::Reenter;
    let options = LockOptions {
        reports_detach: true,
        ..LockOptions::default()
    };
    LockRequest {
        options,
        ..LockRequest::new(spec, TTL)
    }
}

/// Sends a request on a new stream, and returns the last event of its step.
fn send(harness: &mut ShardHarness, mut request: LockRequest, kind: StreamKind) -> Event {
    request.stream = Some(harness.new_stream(kind));
    let (_, mut sent) = harness.apply(Command::Lock(request));
    let (_, event) = sent.pop().unwrap();
    event
}

fn take(harness: &mut ShardHarness, request: LockRequest) -> Token {
    match send(harness, request, StreamKind::Session) {
        Event::Granted(granted) => granted.token,
        other => panic!("{other:?}"),
    }
}

/// Returns a shard in which the request 1 of Ann holds the lock.
fn held() -> (ShardHarness, Token) {
    let mut harness = ShardHarness::new(Config::default());
    let token = take(&mut harness, request("ann", 1));
    (harness, token)
}

fn detach(harness: &mut ShardHarness, token: Token) {
    let mut renew = Renew {
        key: "k".into(),
        owner: "".into(),
        token,
        ..Renew::default()
    };
    renew.detaches = true;
    let (reply, _) = harness.apply(Command::Renew(renew));
    assert_eq!(reply, Reply::Renew(Some(TTL)));
}

fn by_token(token: Token) -> Unlock {
    Unlock {
        key: "k".into(),
        owner: "".into(),
        token: Some(token),
        ..Unlock::default()
    }
}

fn by_holder(token: Token, id: u8) -> Unlock {
    let mut unlock = by_token(token);
    unlock.request_id = Some(request_id(id));
    unlock
}

/// Returns what `ticketlock unlock` sends.
fn by_command(token: Token, id: u8) -> Unlock {
    let mut unlock = by_token(token);
    unlock.is_outcome_default = true;
    unlock.unlock_id = Some(request_id(id));
    unlock
}

/// Sends an unlock that must remove a claim.
#[track_caller]
fn check_released(harness: &mut ShardHarness, unlock: Unlock, claims_left: u32) -> Released {
    match harness.apply(Command::Unlock(unlock)) {
        (Reply::Unlock(Ok(UnlockReply::Released(released))), _) if released.claims == claims_left => released,
        (other, _) => panic!("{other:?}"),
    }
}

/// Sends an unlock that must find its claim unlocked. Returns whether someone else has done that.
#[track_caller]
fn check_late(harness: &mut ShardHarness, unlock: Unlock) -> Option<bool> {
    match harness.apply(Command::Unlock(unlock)) {
        (
            Reply::Unlock(Ok(UnlockReply::AlreadyReleased {
                ended_by: None,
                is_released_by_other,
            })),
            _,
        ) => is_released_by_other,
        (other, _) => panic!("{other:?}"),
    }
}

/// Releases a lock by its token. Returns true if the shard remembers that for a lease, as a holder at work needs it.
fn is_unlock_kept(harness: &mut ShardHarness, token: Token) -> bool {
    check_released(harness, by_command(token, 9), 0);
    harness.advance(Config::default().request_memory + SECOND, |_, _, _| {});
    !harness.records.numbered.is_empty()
}

#[test]
fn a_default_outcome_is_not_passed_on() {
    for is_detached in [false, true] {
        let (mut harness, token) = held();
        if is_detached {
            detach(&mut harness, token);
        }
        send(&mut harness, request("bob", 2), StreamKind::Session);

        let mut unlock = by_command(token, 9);
        unlock.outcome.status = OutcomeStatus::Success;
        let (_, sent) = harness.apply(Command::Unlock(unlock));
        let previous = sent.into_iter().find_map(|(_, event)| match event {
            Event::Granted(granted) => Some(granted.previous_outcome),
            _ => None,
        });
        assert_eq!(previous.unwrap().status, OutcomeStatus::Unspecified);
    }
}

#[test]
fn a_holder_is_at_work_until_it_detaches() {
    for (is_detached, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut harness, token) = held();
        if is_detached {
            detach(&mut harness, token);
        }
        if restarts {
            harness.restart();
        }
        assert_eq!(is_unlock_kept(&mut harness, token), !is_detached);
    }
}

#[test]
fn a_late_retry_does_not_undo_a_detach() {
    let (mut harness, token) = held();
    detach(&mut harness, token);
    harness.restart();
    take(&mut harness, request("ann", 1));
    assert!(!is_unlock_kept(&mut harness, token));
}

#[test]
fn a_request_that_has_waited_through_a_restart_is_at_work() {
    let (mut harness, first) = held();
    send(&mut harness, request("bob", 2), StreamKind::Session);
    harness.restart();
    check_released(&mut harness, by_holder(first, 1), 0);
    let token = take(&mut harness, request("bob", 2));
    harness.restart();
    assert!(is_unlock_kept(&mut harness, token));
}

#[test]
fn each_claim_has_its_own_state_and_its_own_unlock() {
    for (leaving, staying, is_at_work) in [(1, 2, true), (2, 1, false)] {
        let (mut harness, token) = held();
        detach(&mut harness, token);
        take(&mut harness, request("ann", 2));
        harness.restart();
        check_released(&mut harness, by_holder(token, leaving), 1);
        assert_eq!(is_unlock_kept(&mut harness, token), is_at_work);

        for id in [leaving, staying] {
            let is_told = is_at_work && id == staying;
            assert_eq!(check_late(&mut harness, by_holder(token, id)), Some(is_told));
        }
    }
}

#[test]
fn a_holder_learns_of_another_unlock_for_longer_than_its_lease() {
    let (mut harness, token) = held();
    check_released(&mut harness, by_token(token), 0);
    harness.restart();
    harness.advance(TTL + Config::default().request_memory - SECOND, |_, _, _| {});
    assert_eq!(check_late(&mut harness, by_holder(token, 1)), Some(true));

    let mut resumed = request("ann", 1);
    resumed.attach_only = true;
    assert_eq!(
        send(&mut harness, resumed.clone(), StreamKind::Session),
        Event::Unlocked
    );
    let not_held = Event::Refused(Refused::new(RefusedReason::NotHeld));
    assert_eq!(send(&mut harness, resumed.clone(), StreamKind::Plain), not_held);

    harness.advance(SECOND, |_, _, _| {});
    assert!(harness.records.numbered.is_empty());
    assert_eq!(send(&mut harness, resumed, StreamKind::Session), not_held);
}

#[test]
fn a_repeated_unlock_gets_the_same_reply() {
    let (mut harness, token) = held();
    check_released(&mut harness, by_command(token, 9), 0);
    harness.restart();
    take(&mut harness, request("bob", 2));

    let released = check_released(&mut harness, by_command(token, 9), 0);
    assert!(released.is_repetition);
    check_late(&mut harness, by_command(token, 8));
    assert_eq!(harness.shard.totals().holders, 1);
}

#[test]
fn own_unlocks_and_clients_that_state_nothing_leave_no_record() {
    let (mut harness, token) = held();
    check_released(&mut harness, by_holder(token, 1), 0);

    let mut silent = request("bob", 2);
    silent.options.reports_detach = false;
    let token = take(&mut harness, silent);
    check_released(&mut harness, by_token(token), 0);
    assert_eq!(check_late(&mut harness, by_token(token)), None);
    assert!(harness.records.numbered.is_empty());
}

#[test]
fn a_full_memory_first_forgets_the_unlocks_of_detached_locks() {
    let mut harness = ShardHarness::new(Config {
        ends_max: 3,
        ..Config::default()
    });
    let first = take(&mut harness, request("ann", 1));
    check_released(&mut harness, by_token(first), 0);
    for id in 2..10 {
        let token = take(&mut harness, request("bob", id));
        detach(&mut harness, token);
        check_released(&mut harness, by_command(token, id), 0);
    }

    assert_eq!(harness.records.numbered.len(), 3);
    assert_eq!(check_late(&mut harness, by_holder(first, 1)), Some(true));
}
