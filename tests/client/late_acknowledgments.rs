//! Goal: a request that is granted its lock within `wait` succeeds even if its acknowledgment is late. If the server
//! withdraws the grant, the request requeues where it can, but never after `wait` has expired.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::PATIENCE;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{TestServer, config, start_server};
use ticketlock_client::{Client, ClientBuilder, Error, Guard, LockBuilder, Outcome};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Long enough for the server to queue and grant a request on a busy machine.
const WAIT: Duration = Duration::from_secs(4);
/// By this time, the client has stopped waiting for a grant, even on a busy machine.
const AFTER_WAIT: Duration = Duration::from_secs(6);

/// A request whose grant has been sent, and whose acknowledgment is held back until `link` is opened.
struct Granted {
    server: TestServer,
    link: watch::Sender<Link>,
    request: JoinHandle<Result<Guard, Error>>,
}

struct Timeouts {
    ack: Duration,
    connect: Duration,
}

async fn grant(ack_timeout: Duration, client: ClientBuilder, lock: impl FnOnce(&Client) -> LockBuilder) -> Granted {
    let server = start_server(config(|config| config.core.ack_timeout = ack_timeout)).await;
    let holder = server.client("holder").await;
    let held = holder.lock("k").await.expect("free");

    let (proxy, link) = start_proxy(server.address).await;
    let client = client.endpoint(proxy.to_string()).connect().await;
    let request = tokio::spawn(lock(&client.expect("connected")).into_future());

    server.until_waiters("k", 1).await;
    link.send_replace(Link::NoRequests);
    held.unlock(Outcome::success()).await.expect("unlocked");
    Granted { server, link, request }
}

async fn grant_job(timeouts: Timeouts, options: impl FnOnce(LockBuilder) -> LockBuilder) -> Granted {
    let client = Client::builder().connect_timeout(timeouts.connect);
    grant(timeouts.ack, client, |client| {
        options(client.lock("k").record_run().wait(WAIT))
    })
    .await
}

/// Returns a request whose grant is never final, so that it always needs an acknowledgment.
fn never_final(client: &Client) -> LockBuilder {
    client.lock("k").lock_delay(Duration::from_millis(1))
}

async fn result_of(request: JoinHandle<Result<Guard, Error>>) -> Result<Guard, Error> {
    timeout(PATIENCE / 2, request)
        .await
        .expect("in time")
        .expect("no panic")
}

#[tokio::test]
async fn a_job_starts_after_a_late_acknowledgment() {
    let timeouts = Timeouts {
        ack: PATIENCE,
        connect: PATIENCE,
    };
    let job = grant_job(timeouts, |request| request).await;

    sleep(AFTER_WAIT).await;
    assert!(!job.request.is_finished(), "{:?}", job.request.await);
    job.link.send_replace(Link::Open);
    assert!(result_of(job.request).await.expect("granted").is_held());
}

#[tokio::test]
async fn a_grant_that_is_withdrawn_after_the_wait_is_not_requeued() {
    let timeouts = Timeouts {
        ack: AFTER_WAIT,
        connect: PATIENCE,
    };
    let job = grant_job(timeouts, |request| request).await;

    // The key is free now, so a second request would be granted.
    job.server.until_empty().await;
    job.link.send_replace(Link::Open);
    let error = result_of(job.request).await.expect_err("withdrawn");
    assert_eq!(error.reason(), "WAIT_TIMEOUT", "{error}");
}

#[tokio::test]
async fn the_connect_timeout_limits_the_wait_for_the_acknowledgment() {
    let timeouts = Timeouts {
        ack: PATIENCE,
        connect: WAIT,
    };
    let job = grant_job(timeouts, |request| request).await;

    let error = result_of(job.request).await.expect_err("never acknowledged");
    assert!(error.is_unavailable(), "{error:?}");
    job.link.send_replace(Link::Open);
    job.server.until_empty().await;
}

#[tokio::test]
async fn a_timeout_is_not_extended() {
    let timeouts = Timeouts {
        ack: PATIENCE,
        connect: PATIENCE,
    };
    let job = grant_job(timeouts, |request| request.timeout(WAIT)).await;

    let error = result_of(job.request).await.expect_err("never acknowledged");
    assert_eq!(error.reason(), "WAIT_TIMEOUT", "{error}");
}

#[tokio::test]
async fn a_guard_follows_an_acknowledgment_that_overruns_the_wait() {
    type Limit = fn(LockBuilder, Duration) -> LockBuilder;
    let check = async |is_plain: bool, limit: Limit, overrun: u64| {
        let client = Client::builder().plain_streams(is_plain);
        let granted = grant(PATIENCE, client, |client| limit(never_final(client), WAIT)).await;
        sleep(WAIT + Duration::from_secs(overrun)).await;
        assert!(!granted.request.is_finished(), "{:?}", granted.request.await);
        granted.link.send_replace(Link::Open);
        assert!(result_of(granted.request).await.expect("granted").is_held());
    };

    let mut checks = Vec::new();
    for is_plain in [false, true] {
        for limit in [LockBuilder::wait as Limit, LockBuilder::timeout] {
            checks.extend([check(is_plain, limit, 1), check(is_plain, limit, 8)]);
        }
    }
    join_all(checks).await;
}

#[tokio::test]
async fn the_lease_limits_the_overrun() {
    for is_plain in [false, true] {
        let client = Client::builder().plain_streams(is_plain);
        let lock = |client: &Client| never_final(client).wait(WAIT).ttl(AFTER_WAIT);
        let granted = grant(PATIENCE, client, lock).await;
        result_of(granted.request).await.expect_err("never acknowledged");
        granted.link.send_replace(Link::Open);
        granted.server.until_empty().await;
    }
}

#[tokio::test]
async fn a_withdrawn_grant_requeues_unless_the_request_cannot() {
    let check = async |options: fn(LockBuilder) -> LockBuilder| {
        let lock = |client: &Client| options(never_final(client).ttl(WAIT));
        let granted = grant(Duration::from_secs(1), Client::builder(), lock).await;
        granted.server.until_empty().await;
        granted.link.send_replace(Link::Open);
        let result = result_of(granted.request).await;
        result
            .map(|guard| guard.is_held())
            .map_err(|error| error.reason().to_owned())
    };

    let (ordinary, with_id, newest) = tokio::join!(
        check(|lock| lock),
        check(|lock| lock.request_id([7; 16])),
        check(LockBuilder::newest)
    );
    assert_eq!(ordinary, Ok(true));
    assert_eq!(with_id, Err("NOT_ACKED".to_owned()));
    assert_eq!(newest, Err("NOT_ACKED".to_owned()));
}

#[tokio::test]
async fn a_retry_from_another_process_acknowledges_the_grant() {
    let lock = |client: &Client| never_final(client).request_id([7; 16]);
    let granted = grant(PATIENCE, Client::builder().owner("worker"), lock).await;

    let second = granted.server.client("worker").await;
    let guard = lock(&second).await.expect("the same lock");
    let state = second.get("k").await.expect("answered");
    let holder = state.holders.first().expect("a holder");
    assert_eq!(holder.fencing_token, guard.fencing_token());
    assert_eq!(holder.withdrawn_in, None);
}

/// The server's wait timeout starts when the request arrives, so the client's expires first.
#[tokio::test]
async fn a_request_that_was_queued_late_times_out_in_the_queue() {
    let server = start_server(config(|_| {})).await;
    let holder = server.client("holder").await;
    let _held = holder.lock("k").await.expect("free");
    let (proxy, link) = start_proxy(server.address).await;
    let client = Client::builder().endpoint(proxy.to_string()).connect().await;
    let client = client.expect("connected");
    drop(client.lock("other").await.expect("free"));

    link.send_replace(Link::NoRequests);
    let request = tokio::spawn(client.lock("k").wait(WAIT).into_future());
    sleep(Duration::from_millis(1_500)).await;
    link.send_replace(Link::Open);
    let error = result_of(request).await.expect_err("held by another");
    assert_eq!(error.reason(), "WAIT_TIMEOUT", "{error}");
}
