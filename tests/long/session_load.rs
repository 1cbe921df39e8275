//! Tests of sessions under load: clients that do not respond, a thousand sessions, and a session with very many calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use test_support::calls::{LockClient, hold, unlock};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::wait::wait_until_async;
use ticketlock_proto::v1::session_event::Event;
use tokio::task::JoinSet;

const ACK_TIMEOUT: Duration = Duration::from_millis(200);

async fn server() -> TestServer {
    start_server(config(|config| {
        config.core.ack_timeout = ACK_TIMEOUT;
        config.limits.sessions_per_connection_max = 1_000;
    }))
    .await
}

/// Goal: a waiter that has died delays the next one by the ack timeout, and not longer. Tested with 1,000 dead waiters: five
/// ahead of a live one on each of 200 keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_waiter_delays_the_next_one_by_the_ack_timeout() {
    const KEYS: usize = 200;
    const DEAD: u64 = 5;
    let server = server().await;
    let mut keys = JoinSet::new();
    let mut channels = Vec::new();
    for _ in 0..4 {
        channels.push(server.locks().await);
    }
    for (key, locks) in (0..KEYS).zip(channels.into_iter().cycle()) {
        keys.spawn(one_key(locks, format!("k{key}"), DEAD));
    }
    let mut costs = Vec::new();
    while let Some(cost) = keys.join_next().await {
        costs.push(cost.expect("no panic"));
    }
    costs.sort_unstable();
    let median = costs.get(costs.len() / 2).copied().unwrap_or_default();
    let most = costs.last().copied().unwrap_or_default();
    // Each dead waiter may also cost a round trip. The limit for the slowest of the 200 keys is higher, because the machine may
    // be busy.
    let (usual, bound) = (
        ACK_TIMEOUT * 5 + Duration::from_millis(500),
        ACK_TIMEOUT * 5 + Duration::from_secs(2),
    );
    assert!(
        median >= ACK_TIMEOUT * 5,
        "the server waits for each dead waiter: {median:?}"
    );
    assert!(
        median <= usual && most <= bound,
        "five dead waiters caused a median delay of {median:?} and a maximum of {most:?}"
    );
    server.until_empty().await;
}

/// Returns the delay that this many dead waiters cause for a live one behind them.
async fn one_key(mut locks: LockClient, key: String, dead: u64) -> Duration {
    let (stream, token) = hold(&mut locks, &key, "holder").await;
    // A client that never acknowledges a grant is like a dead one whose connection the server still considers alive.
    let mut silent = TestSession::open(&mut locks, "silent", 0).await;
    silent.send_calls((1..=dead).map(|id| (id, lock_call(&key))));
    for _ in 0..dead {
        assert!(matches!(silent.next_event().await, (_, _, Event::Queued(_))));
    }
    let mut live = TestSession::open(&mut locks, "live", 0).await;
    live.send_calls([(1, lock_call(&key))]);
    assert!(matches!(live.next_event().await, (1, _, Event::Queued(_))));
    let began = Instant::now();
    locks.unlock(unlock(&key, "holder", token)).await.expect("answered");
    drop(stream);
    let (_, granted) = live.next_grant(1).await;
    let cost = began.elapsed();
    live.send_calls([(2, unlock_call(&key, granted.fencing_token))]);
    live.next_event().await;
    cost
}

/// Goal: a thousand sessions work at once, each with its own lock and a request for a shared one.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_sessions_work_at_once() {
    const SESSIONS: usize = 1_000;
    let server = start_server(config(|config| config.limits.sessions_per_connection_max = 200)).await;
    let mut sessions = Vec::new();
    let mut locks = server.locks().await;
    for number in 0..SESSIONS {
        // 200 sessions share a connection.
        if number % 200 == 0 {
            locks = server.locks().await;
        }
        let mut session = TestSession::open(&mut locks, &format!("s{number}"), 0).await;
        session.send_calls([(1, lock_call(&format!("own/{number}"))), (2, lock_call("shared"))]);
        session.next_grant(1).await;
        sessions.push(session);
    }
    for mut session in sessions {
        let mut event = session.next_event().await;
        if let (2, _, Event::Queued(_)) = event {
            event = session.next_event().await;
        }
        let (2, _, Event::Granted(granted)) = event else {
            panic!("the grant of the shared lock was expected, not {event:?}")
        };
        session.send_calls([(3, unlock_call("shared", granted.fencing_token))]);
        while !matches!(session.next_event().await, (3, _, Event::Unlock(_))) {}
    }
    server.until_empty().await;
}

/// Goal: a session with very many calls does not block other sessions. One session always has 20,000 unanswered calls. Another
/// one locks and unlocks a key. In three of four cases, this must finish before the server has executed 4,000 more calls of the
/// first session, which are four of its turns. If the first session were preferred, the other one would wait for 20 turns each
/// time. The remaining quarter is not checked, because a busy machine may suspend the threads of this test.
#[tokio::test(flavor = "multi_thread")]
async fn a_busy_session_does_not_block_another_one() {
    /// The maximum number of calls per message.
    const CALLS: u64 = 1_000;
    let server = server().await;
    let mut flooding = server.locks().await;
    let mut flood = TestSession::open(&mut flooding, "flood", 0).await;
    let answered = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&answered);
    let flood = tokio::spawn(async move {
        let mut sent = 0;
        loop {
            while sent < counted.load(Ordering::SeqCst) + 20 * CALLS {
                flood.send_calls((0..CALLS).map(|call| (sent + call + 1, unlock_call(&format!("none {call}"), 7))));
                sent += CALLS;
            }
            flood.read_message().await;
            counted.fetch_add(flood.events.drain(..).len() as u64, Ordering::SeqCst);
        }
    });
    let is_flooded = async || answered.load(Ordering::SeqCst) >= 20 * CALLS;
    wait_until_async("the first calls are answered", is_flooded).await;
    let mut locks = server.locks().await;
    let mut other = TestSession::open(&mut locks, "other", 0).await;
    let mut meanwhile = Vec::new();
    let begun = answered.load(Ordering::SeqCst);
    for pair in 0.. {
        let before = answered.load(Ordering::SeqCst);
        if pair >= 200 && before > begun + 50 * CALLS {
            break;
        }
        other.send_calls([(pair * 2 + 1, lock_call("pair"))]);
        let (_, granted) = other.next_grant(pair * 2 + 1).await;
        other.send_calls([(pair * 2 + 2, unlock_call("pair", granted.fencing_token))]);
        other.next_event().await;
        other.next_event().await;
        meanwhile.push(answered.load(Ordering::SeqCst) - before);
    }
    flood.abort();
    meanwhile.sort_unstable();
    let most = meanwhile.get(meanwhile.len() * 3 / 4).copied().unwrap_or_default();
    assert!(
        most <= 4 * CALLS,
        "calls of the first session that were executed during a lock and unlock: {meanwhile:?}"
    );
    drop(other);
    server.until_empty().await;
}
