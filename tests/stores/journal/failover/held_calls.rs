//! Goal: a standby that is about to take over holds new sessions and lock calls, briefly and in limited numbers (J10).

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use test_support::calls::{LockClient, request, unlock};
use ticketlock::internals::store::{JournalStore, Store as _};
use ticketlock_proto::v1;
use tokio::time::sleep;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{Node, open_session, search_request, timed, try_request};
use crate::journal::{AppendFault, TestJournal, acquire};

/// The milliseconds that a call takes if it is not held.
const AT_ONCE: Range<u128> = 0..10;

/// An active server that only writes when the test tells it to, and its standby.
struct Pair {
    journal: TestJournal,
    active: JournalStore,
    standby: Node,
}

impl Pair {
    /// Returns a pair whose journal has been silent for `silence_ms`.
    async fn silent_for(silence_ms: u64) -> Self {
        let journal = TestJournal::new(true);
        let active = journal.start_server(1).await;
        acquire(&active).await;
        let standby = Node::start(&journal, 2).await;
        active.heartbeat();
        sleep(Duration::from_millis(silence_ms)).await;
        Self {
            journal,
            active,
            standby,
        }
    }
}

#[track_caller]
fn check((reason, took_ms): (String, u128), expected: &str, expected_ms: Range<u128>) {
    assert_eq!(reason, expected);
    assert!(expected_ms.contains(&took_ms), "{took_ms} ms");
}

#[tokio::test(start_paused = true)]
async fn a_standby_redirects_at_once_to_a_server_that_has_just_written() {
    let pair = Pair::silent_for(900).await;
    let mut client = pair.standby.client().await;
    check(timed(client.try_lock(try_request("k"))).await, "NOT_ACTIVE", AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn held_calls_are_served_after_the_takeover() {
    let pair = Pair::silent_for(1300).await;
    // The shards then open well after the role has changed.
    pair.journal.state().sync_time = Duration::from_millis(50);
    let channel = pair.standby.channel().await;
    let client = || LockClient::new(channel.clone());
    let renewal = v1::RenewRequest {
        owner: "owner".into(),
        items: vec![v1::RenewItem {
            key: "k".into(),
            fencing_token: 1,
            ..Default::default()
        }],
    };

    let results = tokio::join!(
        timed(async { client().try_lock(try_request("a")).await }),
        timed(async { client().lock(request("b", "owner")).await }),
        timed(async { client().unlock(unlock("c", "owner", 1)).await }),
        timed(async { client().renew(renewal).await }),
        timed(async { open_session(&mut client()).await }),
        timed(async {
            let info = client().get_server_info(search_request()).await;
            info.inspect(|info| assert!(info.get_ref().active))
        }),
    );
    for result in <[_; 6]>::from(results) {
        check(result, "OK", 700..1200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_entry_redirects_the_held_calls() {
    let pair = Pair::silent_for(1300).await;
    let mut client = pair.standby.client().await;
    let recover = async {
        sleep(Duration::from_millis(200)).await;
        pair.active.heartbeat();
    };
    let (result, ()) = tokio::join!(timed(client.try_lock(try_request("k"))), recover);
    check(result, "NOT_ACTIVE", 200..450);
}

#[tokio::test(start_paused = true)]
async fn health_checks_are_never_held() {
    let pair = Pair::silent_for(1300).await;
    let mut health = HealthClient::new(pair.standby.channel().await);
    check(timed(health.check(HealthCheckRequest::default())).await, "OK", AT_ONCE);
    let mut client = pair.standby.client().await;
    let info = client.get_server_info(v1::GetServerInfoRequest {});
    check(timed(info).await, "OK", AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn a_slow_takeover_releases_a_call_before_its_client_gives_up() {
    let pair = Pair::silent_for(1300).await;
    pair.journal.state().sync_time = Duration::from_millis(1900);
    let mut client = pair.standby.client().await;
    check(timed(client.try_lock(try_request("k"))).await, "NOT_ACTIVE", 1500..1510);

    let mut short = try_request("k");
    short.set_timeout(Duration::from_millis(400));
    let mut client = pair.standby.client().await;
    check(timed(client.try_lock(short)).await, "NOT_ACTIVE", 200..210);
}

/// The clients must remain free to look for a server whose database connection works.
#[tokio::test(start_paused = true)]
async fn a_standby_that_cannot_write_holds_nothing() {
    let pair = Pair::silent_for(1300).await;
    for _ in 0..10 {
        pair.journal.fail_next(AppendFault::Hanging);
    }
    sleep(Duration::from_secs(5)).await;
    let mut client = pair.standby.client().await;
    check(timed(client.try_lock(try_request("k"))).await, "NOT_ACTIVE", AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_releases_the_held_calls() {
    let pair = Pair::silent_for(1300).await;
    let mut client = pair.standby.client().await;
    let stop = async {
        sleep(Duration::from_millis(100)).await;
        pair.standby.service.drain().await;
    };
    let (result, ()) = tokio::join!(timed(open_session(&mut client)), stop);
    check(result, "DRAINING", 100..110);
}

/// The standby holds 32 MiB, and counts each call as at least 2 KiB.
#[tokio::test(start_paused = true)]
async fn calls_beyond_the_bound_are_redirected_at_once() {
    const LARGE_CALLS: usize = 550;
    const SMALL_CALLS: usize = 400;
    let pair = Pair::silent_for(1300).await;
    let large = try_request(&"k".repeat(60_000)).into_inner();
    let small = try_request("k").into_inner();

    let mut calls = Vec::new();
    for number in 0..LARGE_CALLS + SMALL_CALLS {
        let request = if number < LARGE_CALLS { &large } else { &small }.clone();
        let mut client = pair.standby.client().await;
        calls.push(tokio::spawn(timed(async move { client.try_lock(request).await })));
        if number % 10 == 9 {
            sleep(Duration::from_millis(1)).await;
        }
    }

    let results = join_all(calls).await.into_iter().map(|call| call.expect("no panic"));
    let (redirected, held): (Vec<_>, Vec<_>) = results.partition(|(_, took_ms)| AT_ONCE.contains(took_ms));
    let room_for_small = (32 * 1024 * 1024 - LARGE_CALLS * large.encoded_len()) / 2048;
    assert_eq!(held.len(), LARGE_CALLS + room_for_small);
    assert!(!redirected.is_empty() && redirected.iter().all(|(reason, _)| reason == "NOT_ACTIVE"));
}
