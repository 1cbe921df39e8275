//! Tests of `Lock`, `TryLock`, `Unlock` and reads over real sockets, with the generated client code.

use test_support::PATIENCE;
use test_support::calls::{
    self, code_and_reason, event, granted, hold, lock, message, proto_duration, queued, renew, request, unlock,
};
use test_support::server::{config, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use tonic::Code;

/// Returns the status of a fencing token of the key `k`, and the lowest valid token.
async fn token_status(locks: &mut calls::LockClient, fencing_token: u64) -> (v1::TokenStatus, u64) {
    let key = "k".to_owned();
    let answer = locks.check_token(v1::CheckTokenRequest { key, fencing_token }).await;
    let answer = answer.expect("answered").into_inner();
    let has_details = answer.lease_left.is_some() && !answer.owner.is_empty();
    assert_eq!(has_details, answer.status() == v1::TokenStatus::Valid);
    (answer.status(), answer.lowest_valid)
}

/// Checks that `a` holds the lock, and `b` and `c` wait for it in this order.
async fn check_waiters(locks: &mut calls::LockClient) {
    let request = v1::GetLockRequest {
        key: "k".into(),
        owner: "a".into(),
        ..Default::default()
    };
    let state = locks.get_lock(request).await.expect("read").into_inner();
    assert!(state.held && state.held_by_caller && !state.completed);
    let info = state.lock.expect("a state");
    let owners: Vec<_> = info.waiters.iter().map(|waiter| waiter.owner.as_str()).collect();
    assert_eq!((owners, info.waiters_total), (vec!["b", "c"], 2));
}

/// Goal: a waiter receives its position, and the holder is notified of it. After an unlock, the next waiter receives the lock and
/// the outcome.
#[tokio::test]
async fn an_unlock_hands_the_lock_to_the_next_waiter() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let wants = Some(v1::EventOptions {
        contended: true,
        ..Default::default()
    });
    let mut first = lock(
        &mut locks,
        v1::LockRequest {
            events: wants,
            ..request("k", "a")
        },
    )
    .await
    .expect("accepted");
    let opening = message(&mut first).await.expect("no error").expect("a message");
    assert_eq!(opening.store_id, vec![7; 16], "the first message contains the store id");
    let Some(Event::Granted(grant)) = opening.event else {
        panic!("a grant at once was expected, not {opening:?}")
    };
    assert_eq!(grant.lowest_valid, grant.fencing_token);

    let mut second = lock(&mut locks, request("k", "b")).await.expect("in the queue");
    let queued_event = queued(&mut second).await;
    assert_eq!(
        (queued_event.position, queued_event.holders, queued_event.reason()),
        (0, 1, v1::WaitReason::Held)
    );
    assert!(matches!(
        event(&mut first).await,
        Event::Contended(v1::Contended { waiters: 1 })
    ));
    let mut third = lock(&mut locks, request("k", "c")).await.expect("in the queue");
    assert_eq!(queued(&mut third).await.position, 1);
    check_waiters(&mut locks).await;

    assert_eq!(
        token_status(&mut locks, grant.fencing_token).await,
        (v1::TokenStatus::Valid, grant.fencing_token)
    );

    let status = v1::OutcomeStatus::Success.into();
    let outcome = Some(v1::Outcome {
        status,
        note: "done".into(),
    });
    let ended = locks.unlock(v1::UnlockRequest {
        outcome: outcome.clone(),
        ..unlock("k", "a", grant.fencing_token)
    });
    assert_eq!(
        ended.await.expect("answered").into_inner().result(),
        v1::UnlockResult::Released
    );
    assert!(
        message(&mut first).await.expect("no error").is_none(),
        "the stream ends without an error after an unlock"
    );
    let next = granted(&mut second).await;
    assert_eq!(
        token_status(&mut locks, grant.fencing_token).await,
        (v1::TokenStatus::NotValid, next.fencing_token),
        "the token of the next holder is the lowest valid one"
    );
    assert_eq!(next.previous_outcome, outcome);
    assert!(next.fencing_token > grant.fencing_token);
}

/// Goal: an unlock only ends the lock of its own token and owner, and its response names the reason.
#[tokio::test]
async fn an_unlock_does_not_end_other_locks() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let mut first = lock(&mut locks, request("k", "a")).await.expect("accepted");
    let grant = granted(&mut first).await;
    let ended = locks.unlock(unlock("k", "a", grant.fencing_token)).await;
    ended.expect("answered");
    let mut second = lock(&mut locks, request("k", "b")).await.expect("accepted");
    let next = granted(&mut second).await;
    let again = locks
        .unlock(unlock("k", "a", grant.fencing_token))
        .await
        .expect("answered")
        .into_inner();
    assert_eq!(again.result(), v1::UnlockResult::AlreadyReleased);
    let other = locks
        .unlock(unlock("k", "c", next.fencing_token))
        .await
        .expect("answered")
        .into_inner();
    assert_eq!(other.result(), v1::UnlockResult::LockByOther);
    let unknown = locks.unlock(unlock("k", "a", 1)).await.expect("answered").into_inner();
    assert_eq!(unknown.result(), v1::UnlockResult::NotFound);
}

/// Goal: an unlock with the request id cancels a waiting request. Both the call and the stream report it.
#[tokio::test]
async fn cancel_by_request_id() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let (_held, _) = hold(&mut locks, "k", "a").await;
    let named = v1::LockRequest {
        request_id: vec![9; 16],
        ..request("k", "b")
    };
    let mut waiting = lock(&mut locks, named).await.expect("in the queue");
    queued(&mut waiting).await;
    let cancel = v1::UnlockRequest {
        request_id: vec![9; 16],
        ..unlock("k", "b", 0)
    };
    let answer = locks.unlock(cancel).await.expect("answered").into_inner();
    assert_eq!(answer.result(), v1::UnlockResult::Cancelled);
    let Event::Refused(refused) = event(&mut waiting).await else {
        panic!("refused was expected")
    };
    assert_eq!(refused.reason(), v1::RefusedReason::Cancelled);
    assert!(message(&mut waiting).await.expect("no error").is_none());
    server.until_waiters("k", 0).await;
}

/// Goal: a lock with LEASE ends if nobody renews it. Its holder is notified, and the next waiter gets the lock.
#[tokio::test]
async fn a_holder_is_notified_when_its_lease_ends() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let lease = v1::LockRequest {
        // The second request must be in the queue before this lease ends.
        ttl: proto_duration(3, 0),
        on_disconnect: v1::OnDisconnect::Lease.into(),
        ..request("k", "a")
    };
    let mut first = lock(&mut locks, lease).await.expect("accepted");
    let token = granted(&mut first).await.fencing_token;
    let mut second = lock(&mut locks, request("k", "b")).await.expect("in the queue");
    queued(&mut second).await;
    let Event::Lost(lost) = event(&mut first).await else {
        panic!("lost was expected")
    };
    assert_eq!((lost.reason(), lost.fencing_token), (v1::LostReason::Expired, token));
    assert!(message(&mut first).await.expect("no error").is_none());
    granted(&mut second).await;
    assert_eq!(renew(&mut locks, "k", "a", token).await, [v1::RenewStatus::NotHeld]);
}

/// Goal: `TryLock` responds at once, and reports who holds the lock. If an operator revokes a lock, its holder receives the
/// reason.
#[tokio::test]
async fn try_lock_and_force_unlock() {
    use v1::try_lock_response::Result as Answer;
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let (mut held, token) = hold(&mut locks, "k", "a").await;
    let attempt = v1::TryLockRequest {
        key: "k".into(),
        owner: "b".into(),
        ..Default::default()
    };
    let answer = locks.try_lock(attempt.clone()).await.expect("answered").into_inner();
    let Some(Answer::Refused(refused)) = answer.result else {
        panic!("refused was expected")
    };
    assert_eq!(refused.reason(), v1::RefusedReason::WouldWait);
    let Some(v1::obstacle::Kind::Holder(holder)) = refused.obstacle.and_then(|obstacle| obstacle.kind) else {
        panic!("the holder was expected as the obstacle");
    };
    assert_eq!((holder.owner.as_str(), holder.fencing_token), ("a", token));

    let force = |token| v1::ForceUnlockRequest {
        key: "k".into(),
        fencing_token: token,
        reason: "stuck".into(),
        by: "operator".into(),
        within: None,
    };
    let mut admin = server.admin().await;
    let other = admin
        .force_unlock(force(token + 1_000))
        .await
        .expect("answered")
        .into_inner();
    assert_eq!(other.result(), v1::ForceUnlockResult::NotFound);
    let taken = admin.force_unlock(force(token)).await.expect("answered").into_inner();
    assert_eq!(
        (taken.result(), taken.owner.as_str()),
        (v1::ForceUnlockResult::Revoked, "a")
    );
    let Event::Lost(lost) = event(&mut held).await else {
        panic!("lost was expected")
    };
    assert_eq!(
        (lost.reason(), lost.message.as_str()),
        (v1::LostReason::Revoked, "stuck")
    );
    let answer = locks.try_lock(attempt).await.expect("answered").into_inner();
    assert!(matches!(answer.result, Some(Answer::Granted(_))), "{answer:?}");
}

/// Goal: with `RELEASE`, if a client's process dies, the next waiter gets its lock at once, long before the lease ends, and its waiting requests
/// end, too.
#[test]
fn the_lock_of_a_dead_client_is_released_at_once() {
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
    };
    let ours = runtime().expect("a runtime");
    let theirs = runtime().expect("a runtime");
    let server = ours.block_on(async { start_server(ServerConfig::default()).await });
    let mut locks = ours.block_on(server.locks());
    // The shutdown of this runtime closes all its sockets without a message to the server, like a killed process.
    let (_held, _waiting) = theirs.block_on(async {
        let mut locks = server.locks().await;
        let held = lock(&mut locks, calls::stream_scoped("k", "a")).await;
        let mut held = held.expect("free");
        granted(&mut held).await;
        let mut waiting = lock(&mut locks, calls::stream_scoped("k", "a2"))
            .await
            .expect("in the queue");
        queued(&mut waiting).await;
        (held, waiting)
    });
    let mut second = ours.block_on(async {
        let mut second = lock(&mut locks, request("k", "b")).await.expect("in the queue");
        assert_eq!(queued(&mut second).await.position, 1);
        second
    });
    theirs.shutdown_background();
    ours.block_on(async {
        let at_once = std::time::Duration::from_secs(5);
        tokio::time::timeout(at_once, granted(&mut second))
            .await
            .expect("long before the lease ends");
        server.until_waiters("k", 0).await;
    });
}

/// Goal: an unlock is possible even if a connection has as many open streams as allowed.
#[tokio::test]
async fn an_unlock_is_possible_with_all_streams_in_use() {
    let server = start_server(config(|config| config.limits.streams_per_connection_max = 256)).await;
    let mut locks = server.locks().await;
    let mut held = Vec::new();
    let mut refused = 0;
    for number in 0..300 {
        match lock(&mut locks, request(&format!("k/{number}"), "a")).await {
            Ok(mut stream) => {
                let token = granted(&mut stream).await.fencing_token;
                held.push((number, token, stream));
            }
            Err(status) => {
                assert_eq!(
                    code_and_reason(&status),
                    (Code::ResourceExhausted, "TOO_MANY_STREAMS".to_owned())
                );
                refused += 1;
            }
        }
    }
    assert_eq!((held.len(), refused), (240, 60));
    for (number, token, mut stream) in held {
        let ended = locks.unlock(unlock(&format!("k/{number}"), "a", token));
        let ended = tokio::time::timeout(PATIENCE, ended)
            .await
            .expect("in time")
            .expect("answered");
        assert_eq!(ended.into_inner().result(), v1::UnlockResult::Released);
        assert!(message(&mut stream).await.expect("no error").is_none());
    }
    server.until_empty().await;
}
