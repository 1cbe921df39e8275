//! Goal: a subscriber that blocks or panics affects neither reconnects nor the loss signal.

use std::panic::resume_unwind;
use std::time::Duration;

use test_support::PATIENCE;
use test_support::blocked_log::BlockedLog;
use test_support::proxy::Proxy;
use test_support::server::{connect, serve};
use test_support::wait::{outlast_async, wait_until, wait_until_async};
use ticketlock_client::{Client, GuardEvent, LostReason};
use tokio::runtime::Handle;
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::logs::LogTurn;

/// Makes a client on this thread reconnect and then lose its lock.
pub async fn reconnect_and_lose_a_lock() -> Client {
    let address = serve().await;
    let proxy = Proxy::start(address).await;
    let builder = Client::builder().runtime(Handle::current());
    let client = builder.endpoint(proxy.address.to_string()).connect().await;
    let client = client.expect("connected");
    let guard = client.lock("k").ttl(Duration::from_secs(600)).await.expect("free");

    let mut events = guard.events();
    proxy.cut();
    assert_eq!(events.next().await, Some(GuardEvent::Suspended));
    assert_eq!(events.next().await, Some(GuardEvent::Resumed));

    let operator = connect(address, "operator").await;
    let revoking = operator.revoke("k", guard.fencing_token(), "maintenance", "ops", Duration::ZERO);
    revoking.await.expect("a response");
    assert_ne!(guard.lost().await, LostReason::Closed);
    client
}

#[tokio::test]
async fn a_blocked_log_gets_its_lines_after_the_signal() {
    let _turn = LogTurn::take();
    let log = BlockedLog::for_lines_with(" ticketlock_client::");
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false);
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = Dispatch::new(NoSubscriber::new());
    let _subscriber = set_default(subscriber.with_writer(move || writer.clone()).finish());
    let _span = tracing::info_span!("app").entered();

    reconnect_and_lose_a_lock().await;
    assert!(log.lines().is_empty(), "the signal waited for {:#?}", log.lines());

    log.unblock();
    let expected = [
        "WARN app: ticketlock_client::session::task: connection lost endpoint=",
        "INFO app: ticketlock_client::session::task: reconnected endpoint=",
        "WARN app: ticketlock_client::session::entry: lock lost key=\"k\" fencing_token=",
    ];
    wait_until_async("all lines are written", async || log.lines().len() == expected.len()).await;
    for (line, expected) in log.lines().iter().zip(expected) {
        assert!(line.contains(expected), "{line}");
    }
}

/// The application may exit as soon as `close` returns.
#[tokio::test]
async fn close_waits_for_a_slow_log_but_not_for_a_blocked_one() {
    let _turn = LogTurn::take();
    for recovers in [true, false] {
        let log = BlockedLog::for_lines_with(" ticketlock_client::");
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false);
        let _second = Dispatch::new(NoSubscriber::new());
        let _subscriber = set_default(subscriber.with_writer(move || writer.clone()).finish());
        let client = reconnect_and_lose_a_lock().await;

        let has_logged_loss = || log.lines().iter().any(|line| line.contains("lock lost"));
        let recovery = async {
            outlast_async(Duration::from_millis(100)).await;
            if recovers {
                log.unblock();
                // Blocks the client's runtime too, so that its limit cannot expire first on a loaded machine.
                wait_until("the loss is logged", has_logged_loss);
            }
        };
        let closing = async {
            client.close(PATIENCE).await.expect("closed");
            has_logged_loss()
        };
        let (was_logged, ()) = tokio::join!(closing, recovery);
        assert_eq!(was_logged, recovers);
        log.unblock();
    }
}

/// Panics on the client's events, as `tracing_subscriber::fmt` does if stderr is closed.
struct BrokenLog;

impl<S: Subscriber> Layer<S> for BrokenLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target().starts_with("ticketlock_client") {
            resume_unwind(Box::new("failed printing to stderr"));
        }
    }
}

#[tokio::test]
async fn a_panicking_subscriber_does_not_close_the_client() {
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = Dispatch::new(NoSubscriber::new());
    let _subscriber = set_default(tracing_subscriber::registry().with(BrokenLog));
    reconnect_and_lose_a_lock().await;
}
