//! Tests of `if_granted`, with which a `lock` call of a session depends on an earlier one.

use std::collections::BTreeMap;

use test_support::calls::{expect_error, hold, lock, request};
use test_support::server::{config, start_server};
use test_support::test_session::{TestSession, graceful_lock};
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

fn after(if_granted: u64, request: v1::LockRequest) -> v1::LockRequest {
    v1::LockRequest { if_granted, ..request }
}

/// Returns the requests for the calls 1, 2 and so on, each of which depends on the previous one.
fn chain(keys: &[&str]) -> Vec<v1::LockRequest> {
    let link = |(previous, key): (u8, &&str)| after(previous.into(), graceful_lock(key, previous + 1));
    (0..).zip(keys).map(link).collect()
}

/// Sends one message, and returns the answers in the order of its calls.
async fn answers(session: &mut TestSession, first_id: u64, requests: Vec<v1::LockRequest>) -> Vec<String> {
    let count = requests.len();
    session.send_calls((first_id..).zip(requests.into_iter().map(Call::Lock)));
    let mut answers = BTreeMap::new();
    while answers.len() < count {
        let (id, _, event) = session.next_event().await;
        let answer = match event {
            Event::Granted(_) => "granted".to_owned(),
            Event::Queued(_) => "queued".to_owned(),
            Event::Error(error) => error.reason,
            other => format!("{other:?}"),
        };
        if id >= first_id {
            answers.insert(id, answer);
        }
    }
    answers.into_values().collect()
}

#[tokio::test]
async fn the_calls_after_a_busy_key_leave_no_trace() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let _holder = hold(&mut locks, "c", "other").await;
    let mut session = TestSession::open(&mut locks, "me", 0).await;
    assert!(session.welcome.supports_if_granted);

    let told = answers(&mut session, 1, chain(&["a", "b", "c", "d", "e"])).await;
    assert_eq!(told, ["granted", "granted", "queued", "LEFT_OUT", "LEFT_OUT"]);
    let metrics = server.telemetry.render(&server.service);
    let mut counters = metrics.lines().filter(|line| line.contains("LEFT_OUT"));
    assert!(counters.all(|line| line.ends_with(" 0")), "{metrics}");

    // The same request id creates a ticket, and `e` is free for another one.
    let rest = vec![graceful_lock("d", 4), after(6, graceful_lock("e", 9))];
    assert_eq!(answers(&mut session, 6, rest).await, ["granted", "granted"]);
}

#[tokio::test]
async fn only_a_new_grant_of_the_same_message_meets_a_condition() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let mut session = TestSession::open(&mut locks, "me", 0).await;
    assert_eq!(answers(&mut session, 1, chain(&["a"])).await, ["granted"]);

    let reentry = v1::LockRequest {
        same_owner: v1::SameOwner::Reenter.into(),
        ..graceful_lock("a", 2)
    };
    let free = |condition| after(condition, request("free", ""));
    let (requests, expected): (Vec<_>, Vec<_>) = [
        (free(1), "LEFT_OUT"),
        (free(3), "LEFT_OUT"),
        (request("", ""), "INVALID_KEY"),
        (free(4), "LEFT_OUT"),
        (graceful_lock("a", 1), "granted"),
        (free(6), "LEFT_OUT"),
        (reentry, "granted"),
        (free(8), "LEFT_OUT"),
    ]
    .into_iter()
    .unzip();
    assert_eq!(answers(&mut session, 2, requests).await, expected);

    let plain = lock(&mut locks, after(1, request("free", "me"))).await;
    expect_error(plain, ErrorReason::Unimplemented);
}

#[tokio::test]
async fn a_chain_meets_the_limits_of_keys_that_come_one_by_one() {
    let server = start_server(config(|config| {
        config.limits.locks_per_connection_max = 3;
        config.limits.waiters_per_connection_max = 1;
    }))
    .await;
    let mut session = TestSession::open(&mut server.locks().await, "me", 0).await;
    let told = answers(&mut session, 1, chain(&["a", "b", "c", "d", "e"])).await;
    assert_eq!(told, ["granted", "granted", "granted", "TOO_MANY_LOCKS", "LEFT_OUT"]);
}
