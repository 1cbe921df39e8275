//! Tests of `Cluster` and its configuration: retries, timeouts, `try_lock_once`, and waiting without polling.

use std::sync::Arc;
use std::time::Duration;

use test_support::ports::free_port;
use test_support::server::{listen, memory_store, start_server_on};
use ticketlock::internals::config::ServerConfig;
use ticketlock_content::client::Outcome;
use ticketlock_content::{ClientConfig, Cluster, Error, cluster_lock};

use crate::environment::{TEST_TIMEOUT, TestEnvironment};

/// Returns a configuration with short delays between retries.
fn config(url: &str, max_retries: u32) -> ClientConfig {
    ClientConfig {
        max_retries,
        retry_interval: Duration::from_millis(5),
        ..ClientConfig::new(url, "node-a")
    }
}

/// Goal: if the server is unreachable, there are exactly `max_retries` retries, and the error contains the number of
/// attempts and the cause.
#[tokio::test(flavor = "multi_thread")]
async fn number_of_retries_is_limited() {
    let address = format!("127.0.0.1:{}", free_port());
    for max_retries in [0, 3] {
        let error = cluster_lock(config(&format!("http://{address}"), max_retries), "k").await;
        let Err(Error::Lock { attempts, source, .. }) = error else {
            panic!("expected a lock error, not {error:?}");
        };
        assert_eq!(attempts, max_retries + 1);
        assert!(source.is_unavailable(), "{source}");
    }
}

/// Goal: a lock is acquired if the server becomes available while there are retries left.
#[tokio::test(flavor = "multi_thread")]
async fn retry_reaches_restarted_server() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        for _ in 0..2 {
            // Disconnect the client immediately.
            drop(listener.accept().await.expect("a client"));
        }
        let config = ServerConfig::default();
        start_server_on(listener, Arc::new(memory_store(&config)), config)
            .await
            .detach();
    });
    let cluster = Cluster::new(config(&format!("http://{address}"), 1_000)).expect("valid");
    let guard = tokio::time::timeout(TEST_TIMEOUT, cluster.lock("k"))
        .await
        .expect("in time")
        .expect("granted");
    assert!(guard.is_held());
    assert_eq!((guard.owner(), guard.ticket() > 0), ("node-a", true));
    guard.unlock(Outcome::success()).await.expect("unlocked");
}

/// Goal: every call ends after `request_timeout`, even if the server never responds or the request is in the queue. In
/// the latter case, the request leaves the queue.
#[tokio::test(flavor = "multi_thread")]
async fn request_timeout_limits_every_call() {
    let timed_out = |result: Result<_, Error>| match result {
        Err(Error::TimedOut { limit, .. }) => limit,
        other => panic!("expected a timeout, not {other:?}"),
    };
    let short_timeout = |url: &str| ClientConfig {
        request_timeout: Duration::from_millis(300),
        ..config(url, 1_000)
    };
    let lock = |config: ClientConfig, key: &'static str| async move {
        let result = tokio::time::timeout(TEST_TIMEOUT, cluster_lock(config, key));
        result.await.expect("the call ends before the test's timeout")
    };
    // Its connections are never accepted, so there is no response.
    let (silent, address) = listen().await;
    let limit = timed_out(lock(short_timeout(&format!("http://{address}")), "k").await);
    assert_eq!(limit, Duration::from_millis(300));
    drop(silent);

    let env = TestEnvironment::new().await;
    let client = env.client().await;
    let guard = client.lock("k").await.expect("granted");
    timed_out(lock(short_timeout(&env.url), "k").await);
    env.wait_for_waiters("k", 0).await;
    guard.unlock(Outcome::success()).await.expect("unlocked");
    let guard = lock(config(&env.url, 1_000), "k").await;
    assert!(guard.expect("a free lock is granted before the timeout").is_held());
}

/// Goal: `try_lock_once` returns immediately and never adds a ticket to the queue.
#[tokio::test(flavor = "multi_thread")]
async fn try_lock_once_never_queues() {
    let env = TestEnvironment::new().await;
    let cluster = Cluster::new(env.config("node-a")).expect("valid");
    let guard = cluster.try_lock_once("k").await.expect("answered").expect("free");
    assert!(guard.is_held());
    let other = Cluster::new(env.config("node-b")).expect("valid");
    assert!(other.try_lock_once("k").await.expect("answered").is_none());
    let info = env.client().await.get("k").await.expect("answered");
    assert_eq!((info.holders_total, info.waiters_total), (1, 0));
}

/// Goal: a waiting client sends no requests until the grant. It only has the stream of its connection.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_sends_no_requests() {
    let env = TestEnvironment::new().await;
    let requests = |lines: Vec<String>| -> Vec<String> {
        let is_request =
            |line: &String| line.starts_with("ticketlock_request_seconds_count") && !line.contains("\"GetLock\"");
        lines.into_iter().filter(is_request).collect()
    };
    let holder = Cluster::new(env.config("node-a")).expect("valid");
    let guard = holder.lock("k").await.expect("granted");
    let waiting = tokio::spawn(cluster_lock(env.config("node-b"), "k"));
    env.wait_for_waiters("k", 1).await;
    let while_waiting = requests(env.client_metrics().await);
    assert!(
        while_waiting
            .iter()
            .any(|line| line.contains("\"Session\"") && line.ends_with(" 2")),
        "{while_waiting:?}"
    );
    guard.unlock(Outcome::success()).await.expect("unlocked");
    let guard = waiting.await.expect("no panic").expect("completed after the wait");
    assert!(guard.is_held());
    assert_eq!(
        requests(env.client_metrics().await),
        while_waiting,
        "a grant must not require requests (left: after the grant, right: while waiting)"
    );
}

/// Goal: invalid configurations are rejected before anything is sent, and the error contains the name of the field.
#[test]
fn invalid_configurations_are_rejected() {
    let valid = || ClientConfig::new("http://127.0.0.1:1", "node-a");
    let message = |config| Cluster::new(config).expect_err("refused").to_string();
    let mut config = valid();
    config.endpoints.clear();
    assert_eq!(message(config), "endpoints: expected at least one URL, got none");
    let config = ClientConfig::new("http://127.0.0.1:1", "x".repeat(257));
    assert_eq!(message(config), "node_id: expected 1 to 256 bytes, got 257 bytes");
    let config = ClientConfig::new("http://127.0.0.1:1", "a\nb");
    assert_eq!(
        message(config),
        "node_id: expected printable text, got a control character"
    );
    let config = ClientConfig {
        request_timeout: Duration::ZERO,
        ..valid()
    };
    assert_eq!(message(config), "request_timeout: expected a positive duration, got 0");
}
