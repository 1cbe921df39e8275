//! Tests of sessions over real sockets, with the generated client code.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use test_support::calls::{LockClient, hold, lock, proto_duration, queued, request, unlock};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, graceful_lock, lock_call, renew_call, unlock_call};
use test_support::wait::{outlast, outlast_async, wait_until_async};
use ticketlock::internals::status::ErrorReason;
use ticketlock_core::session::TURN_NOTICE_PERIOD;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

async fn server() -> (TestServer, LockClient) {
    let server = start_server(config(|_| {})).await;
    let locks = server.locks().await;
    (server, locks)
}

/// Goal: a lock and its unlock take one round trip each, and the grant contains the number of the message from which the lease
/// counts.
#[tokio::test]
async fn a_lock_and_its_unlock() {
    let (server, mut locks) = server().await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    assert_eq!(
        (session.welcome.store_id.len(), session.welcome.boot_id.len()),
        (16, 16)
    );
    let sent = session.send_calls([(7, lock_call("k"))]);
    let (as_of, granted) = session.next_grant(7).await;
    assert_eq!(as_of, sent, "the lease of an immediate grant counts from the request");
    session.send_calls([(8, unlock_call("k", granted.fencing_token))]);
    let mut told = BTreeMap::new();
    for _ in 0..2 {
        let (id, _, event) = session.next_event().await;
        told.insert(id, event);
    }
    assert_eq!(told[&7], Event::Unlocked(v1::Unlocked {}));
    let Event::Unlock(answer) = &told[&8] else {
        panic!("{told:?}")
    };
    assert_eq!(answer.result(), v1::UnlockResult::Released);
    drop(session);
    server.until_empty().await;
}

/// Goal: a session that has asked for patience keeps its grant while that of another session, which came later, is withdrawn.
#[tokio::test]
async fn a_session_can_ask_for_more_time_to_acknowledge() {
    let server = start_server(config(|config| config.core.ack_timeout = Duration::from_millis(50))).await;
    let mut locks = server.locks().await;
    let hello = v1::Hello {
        owner: "busy".into(),
        ack_patience: proto_duration(1_000_000, 0),
        ..v1::Hello::default()
    };
    let mut sessions = [
        TestSession::open_with(&mut locks, hello).await,
        TestSession::open(&mut locks, "other", 0).await,
    ];
    assert_eq!(
        sessions.each_ref().map(|it| it.welcome.ack_patience),
        [proto_duration(24 * 3600, 0), None]
    );
    let mut tokens = Vec::new();
    for (session, key) in sessions.iter_mut().zip(["a", "b"]) {
        let (stream, token) = hold(&mut locks, key, "holder").await;
        session.send_calls([(1, lock_call(key))]);
        assert!(matches!(session.next_event().await, (1, _, Event::Queued(_))));
        locks.unlock(unlock(key, "holder", token)).await.expect("answered");
        tokens.push(session.next_grant(1).await.1.fencing_token);
        drop(stream);
    }
    let [mut busy, mut other] = sessions;
    assert!(matches!(other.next_event().await, (1, _, Event::Lost(_))));
    busy.send_calls([(2, renew_call("a", tokens.remove(0)))]);
    assert!(matches!(busy.next_event().await, (2, _, Event::Renew(it)) if it.status() == v1::RenewStatus::Renewed));
}

/// Goal: only a session that opts in gets a turn notice.
#[tokio::test]
async fn turn_notices_are_opt_in() {
    for accepts_turn_notices in [false, true] {
        // A session then counts as responsive for a second.
        let server = start_server(config(|config| config.core.ack_timeout *= 50)).await;
        let mut locks = server.locks().await;
        let (_first_stream, token) = hold(&mut locks, "k", "holder").await;
        let hello = |owner: &str| v1::Hello {
            owner: owner.into(),
            accepts_final_grants: true,
            accepts_turn_notices,
            ..v1::Hello::default()
        };
        let mut first = TestSession::open_with(&mut locks, hello("first")).await;
        let mut second = TestSession::open_with(&mut locks, hello("second")).await;
        for session in [&mut first, &mut second] {
            session.send_calls([(1, lock_call("k"))]);
            assert!(matches!(session.next_event().await, (1, _, Event::Queued(_))));
        }

        outlast(Duration::from_millis(1_010));
        locks.unlock(unlock("k", "holder", token)).await.expect("answered");
        let (_, granted) = first.next_grant(1).await;
        if accepts_turn_notices {
            let notice = v1::SessionResponse {
                number: 3,
                seen: 2,
                turn_notice: true,
                ..v1::SessionResponse::default()
            };
            assert_eq!(second.next_message().await.expect("no error"), Some(notice));
        }

        // An unanswered notice changes nothing.
        first.send_calls([(2, unlock_call("k", granted.fencing_token))]);
        let message = second.next_message().await.expect("no error").expect("a message");
        assert!(!message.turn_notice, "{message:?}");
        assert!(
            matches!(message.events[0].event, Some(Event::Granted(_))),
            "{message:?}"
        );
        assert!(!message.events[0].is_final_grant);
    }
}

/// Goal: the server repeats a turn notice after each answer, so that a grant after a long hold is final. It stops when
/// the request is granted, or after half a second.
#[tokio::test]
async fn turn_notices_are_repeated() {
    const IDLE: Duration = Duration::from_millis(30);
    for is_granted in [false, true] {
        let (_server, mut locks) = server().await;
        let (_holding, token) = hold(&mut locks, "k", "holder").await;
        let mut ahead = lock(&mut locks, request("k", "ahead")).await.expect("accepted");
        queued(&mut ahead).await;
        let hello = v1::Hello {
            owner: "waiter".into(),
            accepts_final_grants: true,
            accepts_turn_notices: true,
            ..v1::Hello::default()
        };
        let mut session = TestSession::open_with(&mut locks, hello).await;
        session.send_calls([(1, lock_call("k"))]);
        assert!(matches!(session.next_event().await, (1, _, Event::Queued(_))));

        outlast_async(IDLE).await;
        drop(ahead);
        let mut last_sent = 2;
        for _ in 0..3 {
            let message = session.next_message().await.expect("no error").expect("a message");
            assert!(message.turn_notice && message.seen == last_sent, "{message:?}");
            if last_sent < 4 {
                last_sent = session.send_calls([]);
            }
        }

        if is_granted {
            locks.unlock(unlock("k", "holder", token)).await.expect("answered");
            session.next_grant(1).await;
        } else {
            outlast_async(TURN_NOTICE_PERIOD).await;
        }
        session.send_calls([]);
        outlast_async(IDLE).await;
        session.send_heartbeat();
        let message = session.next_message().await.expect("no error").expect("a message");
        assert!(message.heartbeat.is_some() && !message.turn_notice, "{message:?}");
    }
}

/// Goal: after a wait, a session must acknowledge its grant. If it does not, it loses the lock after the ack timeout, and the
/// next waiter gets it.
#[tokio::test]
async fn grants_after_a_wait_must_be_acknowledged() {
    let server = start_server(config(|config| {
        config.core.ack_timeout = Duration::from_millis(200);
    }))
    .await;
    let mut locks = server.locks().await;
    let (stream, token) = hold(&mut locks, "k", "holder").await;
    let mut first = TestSession::open(&mut locks, "a", 0).await;
    // The short timeout only applies to the first session, because the second one must keep its grant.
    let patient = v1::Hello {
        owner: "b".into(),
        ack_patience: proto_duration(30, 0),
        ..v1::Hello::default()
    };
    let mut second = TestSession::open_with(&mut locks, patient).await;
    first.send_calls([(1, lock_call("k"))]);
    assert!(matches!(
        first.next_event().await,
        (1, _, Event::Queued(v1::Queued { position: 0, .. }))
    ));
    second.send_calls([(1, lock_call("k"))]);
    assert!(matches!(
        second.next_event().await,
        (1, _, Event::Queued(v1::Queued { position: 1, .. }))
    ));
    locks.unlock(unlock("k", "holder", token)).await.expect("answered");
    drop(stream);
    let (_, granted) = first.next_grant(1).await;
    // The first client does not acknowledge its grant.
    let (_, _, lost) = first.next_event().await;
    assert!(matches!(lost, Event::Lost(lost) if lost.reason() == v1::LostReason::NotAcked));
    let (_, next) = second.next_grant(1).await;
    assert!(next.fencing_token > granted.fencing_token);
    let sent = second.send_calls([(2, renew_call("k", next.fencing_token))]);
    let (id, as_of, Event::Renew(renewed)) = second.next_event().await else {
        panic!("a renewal was expected")
    };
    assert_eq!((id, as_of, renewed.status()), (2, sent, v1::RenewStatus::Renewed));
    // The response to a heartbeat contains the number of its message.
    let sent = second.send_heartbeat();
    assert_eq!((second.next_heartbeat_done().await.as_of, sent), (sent, sent));
    drop((first, second));
    server.until_empty().await;
}

/// Goal: heartbeats renew leases, except for locks with LEASE. Without heartbeats, a lock ends with its lease.
#[tokio::test]
async fn heartbeats_renew_leases() {
    let (server, mut locks) = server().await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    let short = |key: &str| v1::LockRequest {
        ttl: proto_duration(3, 0),
        ..request(key, "")
    };
    let leased = v1::LockRequest {
        on_disconnect: v1::OnDisconnect::Lease.into(),
        ..short("leased")
    };
    session.send_calls([(1, Call::Lock(short("kept"))), (2, Call::Lock(leased))]);
    session.next_grant(1).await;
    session.next_grant(2).await;
    // The lock with LEASE serves as a timer: when it ends, the other one would have ended, too, without heartbeats.
    let renew_until_event = async || {
        session.send_heartbeat();
        let done = session.next_heartbeat_done().await;
        assert!(done.not_renewed.is_empty(), "{done:?}");
        session.events.pop_front()
    };
    let lost = wait_until_async("the lock with LEASE has ended", renew_until_event).await;
    assert!(matches!((lost.id, lost.event), (2, Some(Event::Lost(lost))) if lost.reason() == v1::LostReason::Expired));
    session.send_heartbeat();
    assert_eq!(session.next_heartbeat_done().await.not_renewed, Vec::<u64>::new());
    let info = locks
        .get_lock(v1::GetLockRequest {
            key: "kept".into(),
            ..Default::default()
        })
        .await;
    assert!(info.expect("answered").into_inner().held, "renewed by heartbeats");
    // Without heartbeats, the lock ends with its lease.
    let (id, _, event) = session.next_event().await;
    assert!(matches!((id, event), (1, Event::Lost(lost)) if lost.reason() == v1::LostReason::Expired));
    server.until_empty().await;
}

/// Goal: after a disconnect, a new session continues with the locks and queue positions of the old one. If the old session is
/// still connected, its locks end there with SUPERSEDED.
#[tokio::test]
async fn a_new_session_continues_with_the_locks_of_the_old_one() {
    let (_server, mut locks) = server().await;
    let mut before = TestSession::open(&mut locks, "a", 1).await;
    before.send_calls([(1, Call::Lock(graceful_lock("held", 1)))]);
    let (_, granted) = before.next_grant(1).await;
    let (_stream, token) = hold(&mut locks, "awaited", "other").await;
    before.send_calls([(2, Call::Lock(graceful_lock("awaited", 2)))]);
    assert!(matches!(before.next_event().await, (2, _, Event::Queued(_))));
    drop(before);
    let mut behind = TestSession::open(&mut locks, "behind", 0).await;
    behind.send_calls([(1, lock_call("awaited"))]);
    let mut after = TestSession::open(&mut locks, "a", 2).await;
    let only = v1::LockRequest {
        attach: Some(v1::Attach {
            number: 0,
            mode: v1::AttachMode::Only.into(),
        }),
        ..graceful_lock("held", 1)
    };
    after.send_calls([
        (1, Call::Lock(only.clone())),
        (2, Call::Lock(graceful_lock("awaited", 2))),
    ]);
    let (_, again) = after.next_grant(1).await;
    assert_eq!(again.fencing_token, granted.fencing_token, "the same lock");
    let (_, _, event) = after.next_event().await;
    assert!(
        matches!(event, Event::Queued(v1::Queued { position: 0, .. })),
        "the same position: {event:?}"
    );
    locks.unlock(unlock("awaited", "other", token)).await.expect("answered");
    after.next_grant(2).await;
    // A later session takes over the lock while the earlier one is still connected.
    let mut latest = TestSession::open(&mut locks, "a", 3).await;
    latest.send_calls([(9, Call::Lock(only))]);
    assert_eq!(latest.next_grant(9).await.1.fencing_token, granted.fencing_token);
    let (id, _, event) = after.next_event().await;
    let Event::Error(error) = event else {
        panic!("{event:?}")
    };
    assert_eq!((id, error.reason.as_str()), (1, "SUPERSEDED"));
    drop((after, behind));
    let unlock_call = unlock_call("held", granted.fencing_token);
    latest.send_calls([(10, unlock_call)]);
    latest.next_event().await;
    drop(latest);
}

/// Goal: if a call fails, the session reports the error as an event and continues. Reads also work on a session.
#[tokio::test]
async fn a_failed_call_does_not_end_its_session() {
    let (server, mut locks) = server().await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    let list = v1::ListLocksRequest {
        page_size: 1,
        ..Default::default()
    };
    let read = v1::GetLockRequest {
        key: "a".into(),
        ..Default::default()
    };
    session.send_calls([
        (1, lock_call("")),
        (2, Call::Lock(request("k", "somebody else"))),
        (3, unlock_call("k", 0)),
        (4, lock_call("a")),
        (5, lock_call("b")),
        (6, Call::Get(read)),
        (7, Call::List(list)),
    ]);
    let mut told = BTreeMap::new();
    while told.len() < 7 {
        let (id, _, event) = session.next_event().await;
        told.insert(id, event);
    }
    for (id, reason) in [(1, "INVALID_KEY"), (2, "INVALID_OWNER"), (3, "INVALID_TOKEN")] {
        assert!(
            matches!(&told[&id], Event::Error(error) if error.reason == reason),
            "{:?}",
            told[&id]
        );
    }
    assert!(matches!(&told[&6], Event::Get(answer) if answer.held && answer.held_by_caller));
    assert!(matches!(&told[&7], Event::List(page) if page.locks.len() == 1 && !page.next_page_token.is_empty()));
    drop(session);
    server.until_empty().await;
}

/// Goal: a session ends with INVALID_SESSION if it reuses the id of a lock, omits a message number or repeats `Hello`.
#[tokio::test]
async fn protocol_errors_end_the_session() {
    let (server, mut locks) = server().await;
    let mut twice = TestSession::open(&mut locks, "a", 0).await;
    twice.send_calls([(1, lock_call("k")), (1, lock_call("l"))]);
    twice.expect_failure(ErrorReason::InvalidSession).await;
    let mut skipping = TestSession::open(&mut locks, "a", 0).await;
    skipping.number += 1;
    skipping.send_heartbeat();
    skipping.expect_failure(ErrorReason::InvalidSession).await;
    let mut greeting = TestSession::open(&mut locks, "a", 0).await;
    greeting.send_message(v1::SessionRequest {
        hello: Some(v1::Hello::default()),
        ..Default::default()
    });
    greeting.expect_failure(ErrorReason::InvalidSession).await;
    server.until_empty().await;
}

/// Goal: a call that exceeds a limit of the session fails with the reason for this limit.
#[tokio::test]
async fn a_session_has_limits_for_locks_and_waiters() {
    let server = start_server(config(|config| {
        config.limits.locks_per_connection_max = 2;
        config.limits.waiters_per_connection_max = 2;
    }))
    .await;
    let mut locks = server.locks().await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    for id in 1..=2 {
        session.send_calls([(id, lock_call(&format!("k{id}")))]);
        session.next_grant(id).await;
    }
    session.send_calls([(3, lock_call("k3"))]);
    let (_, _, event) = session.next_event().await;
    assert_matches!(&event, Event::Error(error) if error.reason == "TOO_MANY_LOCKS");
    let mut waiting = TestSession::open(&mut locks, "b", 0).await;
    waiting.send_calls([(1, lock_call("k1")), (2, lock_call("k1")), (3, lock_call("k1"))]);
    let mut last = None;
    for _ in 0..3 {
        let (id, _, event) = waiting.next_event().await;
        if id == 3 {
            last = Some(event);
        }
    }
    assert_matches!(&last, Some(Event::Error(error)) if error.reason == "TOO_MANY_WAITERS");
    drop((session, waiting));
    server.until_empty().await;
}

/// Goal: a server that shuts down notifies its sessions, still accepts unlocks, and then ends the sessions with DRAINING.
#[tokio::test]
async fn a_shutdown_notifies_and_ends_sessions() {
    let (server, mut locks) = server().await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    session.send_calls([(1, lock_call("k"))]);
    let (_, granted) = session.next_grant(1).await;
    let ending = server.stop();
    while !session.is_draining {
        session.read_message().await;
    }
    session.send_calls([(2, unlock_call("k", granted.fencing_token))]);
    let (_, _, event) = session.next_event().await;
    assert_eq!(event, Event::Unlocked(v1::Unlocked {}), "an unlock is still possible");
    session.expect_failure(ErrorReason::Draining).await;
    ending.ended().await;
}
