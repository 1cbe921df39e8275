//! Goal: a lock request outlasts a failed commit. If the store stays unavailable, the request fails and leaves no ticket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use test_support::PATIENCE;
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::server::{TestServer, config, start_server_over};
use test_support::wait::wait_until_async;
use ticketlock::internals::store::{MemoryStore, StoreError};
use ticketlock_client::{Client, OnDisconnect, Outcome};

async fn start(is_plain: bool) -> (TestServer, Faults, Client) {
    let config = config(|config| config.shard_retry_max = Duration::from_millis(200));
    let faults = Faults::default();
    let store = FaultyStore::new(MemoryStore::new([1; 16], config.shards, 1_000), faults.clone());
    let server = start_server_over(Arc::new(store), config).await;
    let builder = Client::builder().endpoints([&server.endpoint]).plain_streams(is_plain);
    let client = builder.connect().await.expect("connected");
    (server, faults, client)
}

#[tokio::test]
async fn a_failed_commit_is_retried() {
    for is_plain in [false, true] {
        for fault in [Fault::Unavailable, Fault::UnknownApplied, Fault::UnknownNotApplied] {
            for policy in [
                OnDisconnect::Grace(PATIENCE),
                OnDisconnect::Lease,
                OnDisconnect::Release,
            ] {
                check_retry(is_plain, fault, policy).await;
            }
        }
    }
}

async fn check_retry(is_plain: bool, fault: Fault, policy: OnDisconnect) {
    let (_server, faults, client) = start(is_plain).await;
    faults.fail_commits(2, fault);

    let granted = client.lock("k").on_disconnect(policy).wait(PATIENCE).await;
    assert!(granted.is_ok(), "plain: {is_plain}, {fault:?}, {policy:?}: {granted:?}");
    let guard = granted.expect("granted");
    guard.unlock(Outcome::success()).await.expect("unlocked");
    drop(client.try_lock("k").await.expect("no second ticket is left"));
}

#[tokio::test]
async fn retries_stop_at_the_deadline_or_after_five_seconds() {
    let mut checks = Vec::new();
    for is_plain in [false, true] {
        for wait_seconds in [None, Some(2), Some(7)] {
            let (server, faults, client) = start(is_plain).await;
            checks.push(check_giving_up(
                server,
                faults,
                client,
                wait_seconds.map(Duration::from_secs),
            ));
        }
    }
    join_all(checks).await;
}

async fn check_giving_up(_server: TestServer, faults: Faults, client: Client, wait: Option<Duration>) {
    faults.fail_commits(1, Fault::UnknownApplied);
    faults.fail_acquires(10_000, &StoreError::Unavailable("no connection".into()));

    let mut request = client.lock("k").ttl(10 * PATIENCE);
    if let Some(wait) = wait {
        request = request.wait(wait);
    }
    let started = Instant::now();
    let error = request.await.expect_err("the store is unavailable");
    assert_eq!(error.reason(), "STORE_UNAVAILABLE", "{wait:?}");
    assert!(started.elapsed() >= wait.unwrap_or(Duration::from_secs(5)), "{wait:?}");

    faults.heal();
    wait_until_async("the ticket is cancelled", async || client.try_lock("k").await.is_ok()).await;
}

#[tokio::test]
async fn try_locks_and_a_full_store_are_not_retried() {
    for is_plain in [false, true] {
        let (_server, faults, client) = start(is_plain).await;
        faults.set_full(true);
        let error = client.lock("k").wait(PATIENCE).await.expect_err("the store is full");
        assert_eq!(error.reason(), "STORE_FULL");

        faults.set_full(false);
        faults.fail_commits(1, Fault::Unavailable);
        let error = client.try_lock("k").await.expect_err("the commit fails");
        assert_eq!(error.reason(), "STORE_UNAVAILABLE");
    }
}
