//! Goal: while requests for new locks wait for a slow store, holders can renew and unlock.

use test_support::calls::proto_duration;
use test_support::test_session::{TestSession, lock_call, renew_call, unlock_call};
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

use crate::errors::start_server_with_faults;

#[tokio::test]
async fn a_busy_shard_only_refuses_new_locks() {
    let (server, faults) = start_server_with_faults(|config| config.limits.held_per_shard_max = 1).await;
    let mut session = TestSession::open(&mut server.locks().await, "a", 0).await;
    session.send_calls([(1, lock_call("k"))]);
    let token = session.next_grant(1).await.1.fencing_token;
    faults.hold_commits(server.service.shards().shard_of("k"));
    let calls = [
        lock_call("k"),
        // Only a renewal that changes the lease has to wait for the store.
        Call::Renew(v1::RenewItem {
            key: "k".into(),
            fencing_token: token,
            ttl: proto_duration(60, 0),
            detach: false,
        }),
        unlock_call("k", token),
        lock_call("k"),
    ];
    session.send_calls((2..).zip(calls));
    let (5, _, Event::Error(error)) = session.next_event().await else {
        panic!("the last call is refused at once");
    };
    assert!(error.reason == "SHARD_BUSY" && error.retry_after.is_some(), "{error:?}");
    faults.release_all_commits();
    let mut results = Vec::new();
    while !matches!(results.last(), Some((4, _, _))) {
        results.push(session.next_event().await);
    }
    assert!(
        results.iter().any(|it| matches!(it, (3, _, Event::Renew(_)))),
        "{results:?}"
    );
    assert!(!results.iter().any(|it| matches!(it.2, Event::Error(_))), "{results:?}");
}

/// A session reads a limited number of calls before their commit. If it stays behind its client, it goes on to the next heartbeat.
#[tokio::test]
async fn a_heartbeat_overtakes_requests_that_wait_for_the_store() {
    let (server, faults) = start_server_with_faults(|_| {}).await;
    let mut session = TestSession::open(&mut server.locks().await, "a", 0).await;
    session.send_calls([(1, lock_call("k"))]);
    session.next_grant(1).await;
    faults.hold_all_commits();
    session.send_calls((2..900).map(|id| (id, lock_call("stuck"))));
    session.send_heartbeat();
    assert!(session.next_heartbeat_done().await.not_renewed.is_empty());
    faults.release_all_commits();
}

#[tokio::test]
async fn a_heartbeat_overtakes_reads_that_wait_for_the_store() {
    let get = v1::GetLockRequest {
        key: "k".into(),
        ..v1::GetLockRequest::default()
    };
    for read in [Call::Get(get), Call::List(v1::ListLocksRequest::default())] {
        let (server, faults) = start_server_with_faults(|_| {}).await;
        let mut session = TestSession::open(&mut server.locks().await, "a", 0).await;
        session.send_calls([(1, lock_call("k"))]);
        session.next_grant(1).await;

        faults.hold_all_commits();
        session.send_calls([(2, lock_call("k"))]);
        session.send_calls((3..900).map(|id| (id, read.clone())));
        session.send_heartbeat();
        assert!(session.next_heartbeat_done().await.not_renewed.is_empty());
        let (_, _, Event::Error(error)) = session.next_event().await else {
            panic!("only the reads beyond the limit are answered");
        };
        assert_eq!(error.reason, "SHARD_BUSY");
        faults.release_all_commits();
    }
}

/// Neither a request of another lock nor the session's own unlock delays a renewal, and the unlock stays unknown (G1).
#[tokio::test]
async fn a_hanging_store_delays_no_renewal_of_other_locks() {
    let (server, faults) = start_server_with_faults(|_| {}).await;
    let mut session = TestSession::open(&mut server.locks().await, "a", 0).await;
    session.send_calls([(1, lock_call("kept"))]);
    let kept = session.next_grant(1).await.1.fencing_token;
    session.send_calls([(2, lock_call("ended"))]);
    let ended = session.next_grant(2).await.1.fencing_token;

    faults.hold_all_commits();
    session.send_calls([
        (3, lock_call("kept")),
        (4, unlock_call("ended", ended)),
        (5, renew_call("ended", ended)),
        (6, renew_call("kept", kept)),
    ]);
    let (6, _, Event::Renew(renewal)) = session.next_event().await else {
        panic!("only the last call is answered");
    };
    assert_eq!(renewal.status(), v1::RenewStatus::Renewed);

    session.send_heartbeat();
    assert_eq!(session.next_heartbeat_done().await.not_renewed, [2]);
    assert!(session.events.is_empty(), "{:?}", session.events);
    faults.release_all_commits();
}
