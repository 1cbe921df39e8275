//! Tests of the number of renewals, and of the log line for an acquired lock.

use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use test_support::blocked_runtime::{runtime_with, while_blocked};
use test_support::server::wait_for_lock;
use test_support::side_by_side;
use test_support::wait::wait_until_async;
use ticketlock::internals::service::Service;
use ticketlock::internals::telemetry::Telemetry;
use ticketlock_client::Client;
use ticketlock_recipes::leased::{AutoRenewalListener, LockClient};
use ticketlock_recipes::locker::{LockOptions, LockerConfig};
use tracing_subscriber::fmt::MakeWriter;

use crate::test_server::{TestServer, server_store, start_server_with_telemetry};

/// A renewal may be late by more than a second before this lease ends.
const TTL: Duration = Duration::from_secs(3);

/// Reads the total number of renewals from the metrics.
fn renewals(telemetry: &Telemetry, service: &Service) -> u64 {
    let page = telemetry.render(service);
    let lines = page
        .lines()
        .filter(|line| line.starts_with("ticketlock_renewals_total"));
    lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Goal: a lock is renewed about three times per lease, and never after its unlock. The test measures the time in leases of
/// another lock, which is not renewed.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_renewed_at_a_third_of_its_lease_until_its_unlock() {
    let (telemetry, service, address) = start_server_with_telemetry().await;
    let endpoint = format!("http://{address}");
    // With plain streams, each renewal is a separate call that can be counted. In a session, one heartbeat renews all locks.
    let client = Client::builder().endpoint(endpoint).plain_streams(true).connect().await;
    let locker = LockerConfig::default()
        .build_on(server_store(client.expect("connected")))
        .expect("a locker");
    let options = || LockOptions::default().with_ttl(TTL);
    locker.lock("renewed", options()).await.expect("free");
    let leases = 3;
    for _ in 0..leases {
        locker
            .lock("clock", options().without_renewal())
            .await
            .expect("granted after the previous lease has ended");
    }
    assert!(locker.fencing_token("renewed").is_some(), "the lock must still be held");
    // Each grant of the key `clock` was confirmed by one renewal, and detached by another.
    let renewed = renewals(&telemetry, &service) - 2 * leases;
    // At least two full leases have passed. The pause between renewals is between a quarter and a half of a lease. This includes
    // jitter and delays on a slow machine.
    assert!((4..=12).contains(&renewed), "{renewed} renewals in {leases} leases");

    // Unlock just after a renewal. One that is still on its way would be counted after the unlock.
    let is_renewed = async || renewals(&telemetry, &service) > renewed + 2 * leases;
    wait_until_async("the lock is renewed once more", is_renewed).await;
    locker.unlock("renewed").await.expect("held");
    let before = renewals(&telemetry, &service);
    locker
        .lock("clock", options().without_renewal())
        .await
        .expect("granted after the previous lease has ended");
    assert_eq!(
        renewals(&telemetry, &service),
        before + 2,
        "the lock must not be renewed after the unlock"
    );
}

struct SilentListener;

impl AutoRenewalListener for SilentListener {
    fn on_acquired(&self) {}
    fn on_lost(&self) {}
}

/// Goal: the recipes keep their locks while the application blocks all workers for three leases.
#[test]
fn blocked_workers_lose_no_lock() {
    side_by_side([1, 2, 8], |workers| {
        let outside = runtime_with(1);
        let server = outside.block_on(TestServer::new());
        let application = runtime_with(workers);
        let (locker, renewed, token) = application.block_on(async {
            let store = server.store("me").await;
            let locker = LockerConfig::default().build_on(Arc::clone(&store)).expect("a locker");
            locker
                .lock("r", LockOptions::default().with_ttl(TTL))
                .await
                .expect("free");
            let renewed = LockClient::new(store, "").create_auto_renewal_lock("a", TTL, Arc::new(SilentListener));
            let renewed = renewed.expect("a lock object");
            let token = wait_until_async("the lock is acquired", async || renewed.fencing_token()).await;
            (locker, renewed, token)
        });

        let rival = async { server.client("rival").await.lock("r").wait(3 * TTL).await };
        let refused = while_blocked(&application, || outside.block_on(rival));
        assert_eq!(refused.expect_err("held for three leases").reason(), "WAIT_TIMEOUT");

        assert_eq!(renewed.fencing_token(), Some(token));
        application.block_on(locker.unlock("r")).expect("still held");
    });
}

/// Goal: a caller that takes its grant more than a lease too late gets a lock that is held.
#[test]
fn a_late_caller_gets_a_valid_lease() {
    let options = LockOptions::default().with_ttl(TTL);
    side_by_side([options.clone(), options.without_renewal()], |options| {
        runtime_with(1).block_on(async {
            let server = TestServer::new().await;
            let other = server.client("other").await;
            let held = other.lock("r").await.expect("free");
            let locker = LockerConfig::default()
                .build_on(server.store("me").await)
                .expect("a locker");
            let mut locking = locker.lock("r", options);
            tokio::select! {
                biased;
                result = &mut locking => panic!("it has not waited: {result:?}"),
                _ = wait_for_lock(&other, "r", |lock| lock.waiters.len() == 1) => drop(held),
            }

            // This ends when a lease without renewal has expired, or after a renewed one has outlasted its first end.
            drop(other.lock("r").wait(TTL * 4 / 3).await);

            locking.await.expect("granted");
            locker.unlock("r").await.expect("held");
        });
    });
}

/// A buffer that contains the log lines of the subscriber.
#[derive(Clone, Default)]
struct LogBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogBuffer {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

/// Goal: each grant is one log line at level `info`, with namespace, key, token and waiting time, in the span of the caller.
#[tokio::test]
async fn a_grant_is_logged_with_the_namespace_and_span_of_the_caller() {
    let server = ticketlock::Embedded::memory().await.expect("an embedded server");
    let client = server.client().connect().await.expect("a client");
    let config = LockerConfig {
        namespace: "user-service".to_owned(),
        ..LockerConfig::default()
    };
    let locker = config.build_on(server_store(client)).expect("a locker");
    let lines = LogBuffer::default();
    let subscriber = tracing_subscriber::fmt().json().with_writer(lines.clone()).finish();
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _subscriber = tracing::subscriber::set_default(subscriber);
    let span = tracing::info_span!("checkout");
    {
        use tracing::Instrument as _;
        let lock = locker.lock("resource:123", LockOptions::default());
        lock.instrument(span).await.expect("free");
    }
    let written = lines.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let text = String::from_utf8(written).expect("text");
    let line = text
        .lines()
        .find(|line| line.contains("lock acquired"))
        .expect("the line");
    let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
    assert_eq!(line["level"], "INFO");
    let fields = &line["fields"];
    assert_eq!(fields["namespace"], "user-service.dlock");
    assert_eq!(fields["key"], "resource:123");
    assert_eq!(fields["fencing_token"].as_u64(), locker.fencing_token("resource:123"));
    assert!(fields["waited_ms"].is_u64(), "{fields}");
    assert_eq!(line["span"]["name"], "checkout");
}
