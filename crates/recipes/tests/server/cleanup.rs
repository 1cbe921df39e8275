//! Goal: no lock or waiter stays on the server after a call is dropped or cancelled, or a listener panics. Leases are long, so
//! that the tests detect a lock that was not released.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_support::server::{serve, wait_for_lock};
use test_support::wait::wait_until_async;
use ticketlock_client::Client;
use ticketlock_recipes::leased::{AutoRenewalListener, LockClient, LockError, LockState, RetrySchedule};
use ticketlock_recipes::provider::{LockProvider, ProviderLockOptions, StoreLockProvider};
use tokio::sync::mpsc;

use crate::test_server::TestServer;

const LONG: Duration = Duration::from_secs(600);

/// Waits until the server has no holders and no waiters.
async fn until_empty(observer: &Client) {
    let is_empty = async || observer.list("").await.expect("a response").is_empty();
    wait_until_async("all locks are released", is_empty).await;
}

/// If a lock is granted while another thread calls `unlock`, it is either held by the lock object or released.
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_during_an_unlock_leaves_no_lock() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let locks = LockClient::new(server.store("me").await, "");
    let lock = locks.create_lock("r").expect("a new lock object");
    for round in 0..500_u32 {
        let other = lock.clone();
        let unlocking = tokio::spawn(async move {
            for _ in 0..round % 50 {
                tokio::task::yield_now().await;
            }
            other.unlock().await
        });
        let tried = lock.try_lock(LONG, Duration::ZERO).await;
        unlocking.await.expect("no panic").expect("a response");
        match tried {
            Ok(true) | Err(LockError::Cancelled { .. }) => {}
            // The lock of the previous round may still be released in the background.
            Ok(false) => {}
            other => panic!("{other:?}"),
        }
        lock.unlock().await.expect("a response");
    }
    until_empty(&observer).await;
}

/// A provider call leaves no lock if it is dropped, at whatever moment. The caller could not release that lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_provider_call_leaves_no_lock() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let provider = Arc::new(StoreLockProvider::new(server.store("me").await, LONG));
    for round in 0..200_u32 {
        let options = ProviderLockOptions {
            lock_key: format!("k/{round}"),
            owner: format!("owner-{round}"),
            ttl: LONG,
            retry_count: 0,
            retry_delay: Duration::ZERO,
        };
        let (locking_provider, owner) = (Arc::clone(&provider), options.owner.clone());
        let locking = tokio::spawn(async move { locking_provider.lock(options).await });
        for _ in 0..round % 40 {
            tokio::task::yield_now().await;
        }
        locking.abort();
        if let Ok(acquired) = locking.await {
            acquired.expect("free");
            provider
                .unlock(&format!("k/{round}"), &owner)
                .await
                .expect("held by this owner");
        }
    }
    until_empty(&observer).await;
}

/// A listener that panics when the lock is acquired.
struct PanickingListener;

impl AutoRenewalListener for PanickingListener {
    fn on_acquired(&self) {
        panic!("this panic is part of the test");
    }

    fn on_lost(&self) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panicking_listener_leaves_no_lock() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let locks = LockClient::new(server.store("me").await, "");
    let lock = locks
        .create_auto_renewal_lock("r", LONG, Arc::new(PanickingListener))
        .expect("a new lock object");
    lock.close().await;
    assert!(!lock.is_held_by_current_client());
    until_empty(&observer).await;
}

/// Panics in its first call.
struct FirstCallPanics(mpsc::UnboundedSender<&'static str>, AtomicBool);

impl AutoRenewalListener for FirstCallPanics {
    fn on_acquired(&self) {
        self.0.send("acquired").expect("the test waits");
        assert!(self.1.swap(true, Ordering::SeqCst), "this panic is part of the test");
    }

    fn on_lost(&self) {
        self.0.send("lost").expect("the test waits");
    }
}

/// Goal: after its listener has panicked, a lock is released, acquired again, and reported to the listener.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_acquired_again_after_its_listener_panicked() {
    let server = TestServer::new().await;
    let locks = LockClient::new(server.store("me").await, "");
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let listener = Arc::new(FirstCallPanics(event_sender, AtomicBool::new(false)));
    let schedule = RetrySchedule::new([Duration::from_millis(10)]);
    let lock = locks
        .create_auto_renewal_lock_with("r", LONG, listener, schedule)
        .expect("a new lock object");
    for expected in ["acquired", "lost", "acquired"] {
        let event = tokio::time::timeout(Duration::from_secs(20), events.recv()).await;
        assert_eq!(event.expect("in time"), Some(expected));
    }
    assert!(lock.is_held_by_current_client());
    lock.close().await;
}

/// A lease that is out of range is refused, and the lock is still held.
#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_lease_does_not_affect_the_lock() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let locks = LockClient::new(server.store("me").await, "");
    let lock = locks.create_lock("r").expect("a new lock object");
    assert!(lock.try_lock(LONG, Duration::ZERO).await.expect("free"));
    let refused = lock
        .update_lease(Duration::from_millis(10))
        .await
        .expect_err("too short");
    assert!(
        refused.to_string().contains("10ms") && refused.to_string().contains("100 ms to 24 h"),
        "{refused}"
    );
    assert_eq!(lock.state(), LockState::Locked);
    lock.unlock().await.expect("held");
    until_empty(&observer).await;
}

/// After a client is configured to use another server, its old locks are reported as lost, and it acquires new locks only on the
/// new server.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_changes_servers_loses_its_locks() {
    let (first, second) = (serve().await, serve().await);
    let client = Client::connect(format!("http://{first}")).await.expect("connected");
    let (first_observer, second_observer) = (
        Client::connect(format!("http://{first}")).await.expect("connected"),
        Client::connect(format!("http://{second}")).await.expect("connected"),
    );
    let guard = client.lock("before").await.expect("free");
    client.set_endpoints([format!("http://{second}")]).expect("an endpoint");
    let lost = tokio::time::timeout(Duration::from_secs(20), guard.lost()).await;
    lost.expect("the new server does not know this lock");
    let after = client.lock("after").await.expect("free");
    wait_for_lock(&second_observer, "after", |lock| !lock.holders.is_empty()).await;
    assert!(
        first_observer
            .get("after")
            .await
            .expect("a response")
            .holders
            .is_empty()
    );
    drop((guard, after));
    until_empty(&second_observer).await;
}
