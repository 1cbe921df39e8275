//! Goal: a job that is granted its lock within `wait` runs even if its acknowledgment is late, and never requeues after
//! `wait` has expired.

use std::time::Duration;

use test_support::PATIENCE;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{TestServer, config, start_server};
use ticketlock_client::{Client, Error, Guard, LockBuilder, Outcome};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Long enough for the server to queue and grant a request on a busy machine.
const WAIT: Duration = Duration::from_secs(4);
/// By this time, the client has stopped waiting for a grant, even on a busy machine.
const AFTER_WAIT: Duration = Duration::from_secs(6);

/// A job whose grant has been sent, and whose acknowledgment is held back until `link` is opened.
struct GrantedJob {
    server: TestServer,
    link: watch::Sender<Link>,
    request: JoinHandle<Result<Guard, Error>>,
}

struct Timeouts {
    ack: Duration,
    connect: Duration,
}

async fn grant_job(timeouts: Timeouts, options: impl FnOnce(LockBuilder) -> LockBuilder) -> GrantedJob {
    let server = start_server(config(|config| config.core.ack_timeout = timeouts.ack)).await;
    let holder = server.client("holder").await;
    let held = holder.lock("k").await.expect("free");

    let (proxy, link) = start_proxy(server.address).await;
    let builder = Client::builder().endpoint(proxy.to_string());
    let client = builder.connect_timeout(timeouts.connect).connect().await;
    let request = client.expect("connected").lock("k").record_run().wait(WAIT);
    let request = tokio::spawn(options(request).into_future());

    server.until_waiters("k", 1).await;
    link.send_replace(Link::NoRequests);
    held.unlock(Outcome::success()).await.expect("unlocked");
    GrantedJob { server, link, request }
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
