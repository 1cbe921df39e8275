//! Goal: the sessions of the Rust client work under load and with cut connections. No locks are left, no lock is lost during its
//! grace period, and there is one holder at a time.
//!
//! `make torture` sets `TICKETLOCK_CUTS`, the number of cuts.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use test_support::number_from;
use test_support::proxy::Proxy;
use test_support::server::{connect, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::{Client, Error, Guard, OnDisconnect, Outcome, Unlocked, blocking};
use tokio::task::JoinSet;

/// The time in which a client has to reconnect after a cut.
const GRACE: Duration = Duration::from_secs(60);

/// Polls a future at most `times` times, and then drops it. Returns `None` if it was not complete.
async fn poll_times<F: Future>(future: F, times: usize) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = times;
    poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Goal: a `lock()` future can be dropped at any of its await points. It leaves no ticket, whether the key is free or held.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_lock_leaves_nothing() {
    let server = start_server(ServerConfig::default()).await;
    let client = server.client("dropping").await;
    for contended in [false, true] {
        let mut finished = 0;
        for times in 0..12 {
            let holder = if contended {
                Some(server.client("holder").await.lock("k").await.expect("free"))
            } else {
                None
            };
            let lock = client.lock("k").into_future();
            let polling = tokio::spawn(poll_times(lock, times));
            if let Some(holder) = holder {
                holder.unlock(Outcome::default()).await.expect("answered");
            }
            if let Some(Ok(guard)) = polling.await.expect("no panic") {
                drop(guard);
                finished += 1;
            }
            client.flush().await;
            server.until_empty().await;
        }
        assert!(finished > 0, "some of the futures were completed");
    }
}

/// Goal: the connections are cut repeatedly under load. No lock is lost during its grace period, there is one holder at a time,
/// and no locks are left in the end.
#[tokio::test(flavor = "multi_thread")]
async fn cuts_under_load_lose_nothing() {
    const KEYS: usize = 4;
    let cuts = number_from("TICKETLOCK_CUTS", 50);
    // Otherwise, a holder that was cut off before its acknowledgement would have to reconnect within a second.
    let mut config = ServerConfig::default();
    config.core.ack_timeout = GRACE;
    let server = start_server(config).await;
    let proxy = Proxy::start(server.address).await;
    let holders: Arc<Vec<AtomicU64>> = Arc::new((0..KEYS).map(|_| AtomicU64::new(0)).collect());
    let (pairs, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut workers = JoinSet::new();
    for worker in 1..=12_u64 {
        // Half of the clients use the proxy that cuts their connections.
        let client = if worker % 2 == 0 {
            connect(proxy.address, &format!("cut {worker}")).await
        } else {
            server.client(&format!("uncut {worker}")).await
        };
        let (holders, pairs, stop) = (Arc::clone(&holders), Arc::clone(&pairs), Arc::clone(&stop));
        workers.spawn(async move { lock_repeatedly(client, worker, &holders, &pairs, &stop).await });
    }
    for round in 0..cuts {
        let done = pairs.load(Ordering::Relaxed);
        let has_continued = async || pairs.load(Ordering::Relaxed) >= done + 20;
        wait_until_async("20 further locks are released", has_continued).await;
        proxy.cut();
        if round % 100 == 99 {
            eprintln!("{} cuts", round + 1);
        }
    }
    stop.store(1, Ordering::Relaxed);
    while let Some(worker) = workers.join_next().await {
        worker.expect("no panic");
    }
    eprintln!("{cuts} cuts, {} pairs", pairs.load(Ordering::Relaxed));
    server.until_empty().await;
}

/// Locks and unlocks keys until `stop` is set. Panics if a key has two holders or a lock is lost.
async fn lock_repeatedly(client: Client, worker: u64, holders: &[AtomicU64], pairs: &AtomicUsize, stop: &AtomicUsize) {
    for (holder, key) in holders.iter().zip(0..).cycle() {
        if stop.load(Ordering::Relaxed) > 0 {
            break;
        }
        let lock = client.lock(format!("k{key}")).on_disconnect(OnDisconnect::Grace(GRACE));
        let guard = match lock.await {
            Ok(guard) => guard,
            // The connection was cut when the request started.
            Err(error) if error.is_retryable() => continue,
            Err(error) => panic!("worker {worker}: {error}"),
        };
        let before = holder.swap(worker, Ordering::SeqCst);
        assert_eq!(
            before, 0,
            "worker {worker} was granted a lock that worker {before} holds"
        );
        tokio::task::yield_now().await;
        let after = holder.swap(0, Ordering::SeqCst);
        assert_eq!(
            after, worker,
            "worker {after} was granted a lock that worker {worker} holds"
        );
        let unlocked = guard.unlock(Outcome::default()).await.expect("answered");
        assert_eq!(unlocked, Unlocked::Unlocked, "worker {worker}");
        pairs.fetch_add(1, Ordering::Relaxed);
    }
    client
        .close(Duration::from_secs(30))
        .await
        .expect("all locks are unlocked");
}

/// Goal: `lock_many` locks keys in the same order for all clients, so there is no deadlock. `with_lock` stops the work if the
/// lock is lost. The blocking client works without a runtime.
#[tokio::test(flavor = "multi_thread")]
async fn several_keys_scoped_locks_and_blocking_clients() {
    let server = start_server(ServerConfig::default()).await;
    let (one, two) = (server.client("one").await, server.client("two").await);
    let lock_both = |client: &Client, keys: [&'static str; 2]| {
        let client = client.clone();
        tokio::spawn(async move {
            for _ in 0..50 {
                let guards = client.lock_many(keys, |lock| lock).await.expect("no deadlock");
                assert!(
                    guards.first().map(Guard::key) < guards.last().map(Guard::key),
                    "the guards are in the order of the keys"
                );
            }
        })
    };
    let (first, second) = (lock_both(&one, ["a", "b"]), lock_both(&two, ["b", "a"]));
    first.await.expect("no panic");
    second.await.expect("no panic");
    let value = one
        .with_lock(one.lock("w"), async |guard| guard.fencing_token())
        .await
        .expect("held");
    assert!(value > 0);
    let stopped = one
        .with_lock(one.lock("w"), async |guard| {
            let token = guard.fencing_token();
            two.force_unlock("w", token, "test", "test").await.expect("answered");
            std::future::pending::<()>().await;
        })
        .await;
    assert!(matches!(stopped, Err(Error::Lost(_))), "{stopped:?}");
    let endpoint = server.endpoint.clone();
    let blocking = std::thread::spawn(move || {
        let client = blocking::Client::connect(endpoint).expect("connected");
        let guard = client
            .lock("blocking", |lock| lock.ttl(Duration::from_secs(10)))
            .expect("free");
        assert!(guard.is_held());
        assert!(client.try_lock("blocking", |lock| lock).is_err());
        guard.unlock(Outcome::success()).expect("answered");
        client.flush();
    });
    tokio::task::spawn_blocking(move || blocking.join().expect("no panic"))
        .await
        .expect("joined");
    one.flush().await;
    server.until_empty().await;
}
