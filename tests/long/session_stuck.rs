//! Test of a session whose client does not read its events. It measures times, so it is in its own file and no other test runs in
//! parallel.

use std::time::{Duration, Instant};

use test_support::calls::{hold, proto_duration, request};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::wait::wait_until_async;
use ticketlock::grpc::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;

/// Goal: if a client stops reading, only its own session ends: with OUTBOX_FULL, which it receives when it reads again. Other
/// sessions never wait for it.
///
/// The test measures how long another session needs to lock and unlock a key, with and without the stuck session, in five rounds.
/// The 6,000 requests of the stuck session make the slowest of these pairs about three times slower on a busy machine. If the
/// server waited for the client, they would be a hundred times slower.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_session_that_does_not_read_ends() {
    let server = start_server(config(|config| config.limits.outbox_bytes_max = 16 * 1024)).await;
    let mut others = server.locks().await;
    let mut other = TestSession::open(&mut others, "other", 0).await;
    let mut ratios = Vec::new();
    for round in 0..5 {
        let usual = slowest(&mut other, round * 2).await;
        let mut locks = server.locks().await;
        let (_holding, _) = hold(&mut others, &format!("line {round}"), "holder").await;
        let mut stuck = TestSession::open(&mut locks, "stuck", 0).await;
        // The positions of all these requests do not fit into the buffers of the connection. Then the requests time out.
        for first in (0..6_000).step_by(1_000) {
            let wait = v1::LockRequest {
                wait_timeout: proto_duration(0, 300_000_000),
                ..request(&format!("line {round}"), "")
            };
            stuck.send_calls((first..first + 1_000).map(|id| (id + 1, Call::Lock(wait.clone()))));
        }
        let beside = slowest(&mut other, round * 2 + 1).await;
        ratios.push(beside.as_secs_f64() / usual.as_secs_f64());
        // Its requests end although it does not read.
        let waiting = |server: &TestServer| server.service.totals().iter().map(|totals| totals.waiters).sum::<u64>();
        let begun = Instant::now();
        let have_arrived = async || waiting(&server) > 0 || begun.elapsed() >= Duration::from_secs(1);
        wait_until_async("the requests wait, or have already ended", have_arrived).await;
        wait_until_async("all requests have ended", async || waiting(&server) == 0).await;
        if round == 0 {
            stuck.expect_failure(ErrorReason::OutboxFull).await;
        }
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios.get(2).copied().unwrap_or_default();
    assert!(
        median < 10.0,
        "slowest pairs with a stuck session, relative to those without one: {ratios:?}"
    );
    drop(other);
    server.until_empty().await;
}

/// Locks and unlocks a key 1,000 times. Returns the 99th percentile of the duration.
async fn slowest(session: &mut TestSession, round: u64) -> Duration {
    let mut took = Vec::new();
    for pair in 0..1_000 {
        let id = round * 10_000 + pair * 2 + 1;
        let began = Instant::now();
        session.send_calls([(id, lock_call("pair"))]);
        let (_, granted) = session.next_grant(id).await;
        session.send_calls([(id + 1, unlock_call("pair", granted.fencing_token))]);
        session.next_event().await;
        session.next_event().await;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    took.get(990).copied().unwrap_or_default()
}
