//! Goal: only steps that are safe to forget go without a sync (S1), and a shard is careful after it has forgotten some
//! (S2, S3).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Renew, Reply, TryReply, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::{Availability, Event, Refused};
use ticketlock_core::recovery::{GrantPause, Loss};
use ticketlock_core::types::{LockSpec, OnDisconnect, RefusedReason, SameOwner, StreamKind, Token};

use crate::harness::{ShardHarness, request, request_id};

/// The lease of [`request`].
const BOUND: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a shard that has reserved its first tokens.
fn harness() -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.configure(|config| config.unsynced_lease_max = Some(BOUND));
    let first = request(LockSpec {
        key: "other".into(),
        ..spec(0)
    });
    assert!(needs_sync(&mut harness, Command::TryLock(first)));
    harness
}

fn spec(client: u8) -> LockSpec {
    let mut spec = LockSpec::exclusive("k", format!("client-{client}"));
    spec.request_id = Some(request_id(client));
    spec.on_disconnect = OnDisconnect::Lease;
    spec
}

fn try_lock(request: LockRequest) -> Command {
    Command::TryLock(request)
}

fn on_session(harness: &mut ShardHarness, mut request: LockRequest) -> Command {
    request.stream = Some(harness.new_stream(StreamKind::Session));
    Command::Lock(request)
}

fn unlock(client: u8) -> Unlock {
    Unlock {
        key: "k".into(),
        owner: spec(client).owner,
        token: None,
        request_id: Some(request_id(client)),
        ..Unlock::default()
    }
}

fn renew(token: Token, ttl: Option<Duration>) -> Command {
    Command::Renew(Renew {
        key: "k".into(),
        owner: "".into(),
        token,
        ttl,
        ..Renew::default()
    })
}

fn take(harness: &mut ShardHarness, client: u8) -> Token {
    match harness.apply(try_lock(request(spec(client)))).0 {
        Reply::TryLock(Ok(TryReply::Granted(granted))) => granted.token,
        other => panic!("{other:?}"),
    }
}

fn needs_sync(harness: &mut ShardHarness, command: Command) -> bool {
    harness.apply(command);
    harness.needed_sync
}

/// Restarts the shard after a power loss that may have removed its latest steps.
fn lose_power(harness: &mut ShardHarness) {
    harness.restart_with(|recovery| {
        recovery.pause = Some(GrantPause {
            end: recovery.now.after(BOUND),
            loss: Loss::Unsynced { lease_max: BOUND },
        });
    });
}

#[test]
fn short_leases_and_their_handoffs_need_no_sync() {
    let mut harness = harness();
    assert!(!needs_sync(&mut harness, try_lock(request(spec(1)))));
    let waiter = on_session(&mut harness, request(spec(2)));
    assert!(!needs_sync(&mut harness, waiter));
    assert!(!needs_sync(&mut harness, Command::Unlock(unlock(1))));
    let token = harness.grants.last().unwrap().token;
    assert!(!needs_sync(&mut harness, renew(token, None)));
    assert!(!needs_sync(&mut harness, Command::Unlock(unlock(2))));
}

#[test]
fn lasting_locks_and_their_releases_need_a_sync() {
    let changes: [fn(&mut LockSpec, &mut Duration, &mut LockOptions); 6] = [
        |_, ttl, _| *ttl += SECOND,
        |spec, _, _| spec.on_disconnect = OnDisconnect::Grace(BOUND + SECOND),
        |spec, _, _| spec.lock_delay = SECOND,
        |spec, _, _| spec.min_hold = SECOND,
        |spec, _, _| spec.newest = true,
        |_, _, options| options.job = Some(Arc::default()),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut harness = harness();
        let (mut spec, mut ttl, mut options) = (spec(1), BOUND, LockOptions::default());
        change(&mut spec, &mut ttl, &mut options);
        let lock = try_lock(LockRequest {
            options,
            ..LockRequest::new(spec, ttl)
        });
        assert!(needs_sync(&mut harness, lock), "grant {number}");
        assert!(needs_sync(&mut harness, Command::Unlock(unlock(1))), "release {number}");
    }
}

#[test]
fn a_stream_that_the_server_renews_needs_a_sync_even_without_a_change() {
    let mut harness = harness();
    let mut spec = spec(1);
    spec.on_disconnect = OnDisconnect::Release;
    let first = on_session(&mut harness, request(spec.clone()));
    assert!(!needs_sync(&mut harness, first));
    let mut retry = request(spec);
    retry.stream = Some(harness.new_stream(StreamKind::Plain));
    assert!(needs_sync(&mut harness, Command::Lock(retry)));
}

#[test]
fn ends_that_the_holder_may_not_know_need_a_sync() {
    let mut harness = harness();
    let by_token = Unlock {
        token: Some(take(&mut harness, 1)),
        request_id: None,
        ..unlock(1)
    };
    assert!(needs_sync(&mut harness, Command::Unlock(by_token)));

    take(&mut harness, 2);
    harness.advance(BOUND, |_, _, _| {});
    assert_eq!(harness.shard.totals().holders, 0);
    assert!(harness.needed_sync);
}

#[test]
fn a_new_lease_and_a_reentry_need_a_sync() {
    let mut harness = harness();
    let token = take(&mut harness, 1);
    assert!(needs_sync(&mut harness, renew(token, Some(SECOND))));
    let mut reentry = spec(1);
    (reentry.request_id, reentry.same_owner) = (Some(request_id(9)), SameOwner::Reenter);
    assert!(needs_sync(&mut harness, try_lock(request(reentry))));
}

#[test]
fn nothing_is_granted_during_the_pause() {
    let mut harness = harness();
    lose_power(&mut harness);
    assert_eq!(harness.availability("k"), Availability::Paused);
    let (tried, _) = harness.apply(try_lock(request(spec(1))));
    assert!(matches!(tried, Reply::TryLock(Ok(TryReply::Refused(_)))));
    let waiter = on_session(&mut harness, request(spec(2)));
    harness.apply(waiter);

    let grants = harness.grants.len();
    harness.advance(BOUND - Duration::from_nanos(1), |_, _, _| {});
    assert_eq!(harness.grants.len(), grants);
    assert!(harness.shard.has_doubts());
    harness.advance(SECOND, |_, _, _| {});
    assert_eq!(harness.grants.len(), grants + 1);
    assert!(!harness.shard.has_doubts());
}

#[test]
fn only_its_holder_confirms_a_hold_in_doubt() {
    let mut harness = harness();
    let token = take(&mut harness, 1);
    lose_power(&mut harness);
    harness.request_revoke("k", token, BOUND);
    let mut reentry = spec(1);
    (reentry.request_id, reentry.same_owner) = (Some(request_id(9)), SameOwner::Reenter);
    let requests = [request(spec(1)), request(reentry)];
    assert!(harness.shard.is_token_in_doubt("k", token));
    assert!(requests.iter().all(|it| harness.shard.would_confirm_doubt(it)));
    assert!(!harness.shard.would_confirm_doubt(&request(spec(2))));

    assert_eq!(harness.apply(renew(token, None)).0, Reply::Renew(Some(BOUND)));
    assert!(!harness.shard.is_token_in_doubt("k", token));
    assert!(!requests.iter().any(|it| harness.shard.would_confirm_doubt(it)));
}

#[test]
fn a_forgotten_acknowledgement_does_not_end_a_hold() {
    let mut harness = harness();
    take(&mut harness, 1);
    let waiter = on_session(&mut harness, request(spec(2)));
    harness.apply(waiter);
    harness.apply(Command::Unlock(unlock(1)));
    let token = harness.grants.last().unwrap().token;
    lose_power(&mut harness);
    harness.advance(BOUND - SECOND, |_, _, _| {});
    assert_eq!(harness.apply(renew(token, None)).0, Reply::Renew(Some(BOUND)));
}

#[test]
fn a_holder_whose_grant_is_forgotten_is_told() {
    let mut harness = harness();
    take(&mut harness, 1);
    let waiter = on_session(&mut harness, request(spec(2)));
    harness.apply(waiter);
    lose_power(&mut harness);
    let mut resumed = request(spec(2));
    resumed.attach_only = true;
    let resumed = on_session(&mut harness, resumed);
    let (_, sent) = harness.apply(resumed);
    let refused = Event::Refused(Refused::new(RefusedReason::NotHeld));
    assert_eq!(Vec::from_iter(sent.into_iter().map(|(_, event)| event)), [refused]);
    assert_eq!(harness.shard.totals().waiters, 0);
}
