//! Goal: `timeout` limits the whole call of a run, and its error has the true reason.

use std::time::Duration;

use test_support::PATIENCE;
use test_support::blocked_runtime::runtime_with;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve};
use test_support::wait::wait_until;
use ticketlock_client::{Client, Error, Interruption, LockBuilder, RunError};
use tokio::runtime::Builder;

/// Long enough for the server to queue a request on a busy machine.
const LIMIT: Duration = Duration::from_secs(3);

async fn refusal_of(request: LockBuilder) -> Error {
    match request.run(async |_, _| Ok::<_, Error>(())).await {
        Err(RunError::NotBegun(error)) => error,
        result => panic!("{result:?}"),
    }
}

#[tokio::test]
async fn a_busy_key_is_named_even_if_the_last_answer_is_late() {
    for plain_streams in [false, true] {
        let address = serve().await;
        let _held = connect(address, "other").await.lock("k").await.expect("free");
        let (proxy, link) = start_proxy(address).await;
        let builder = Client::builder().endpoint(proxy.to_string());
        let client = builder.plain_streams(plain_streams).connect_lazy().expect("valid");

        let request = client.lock("k").timeout(LIMIT).on_queued(move |_| {
            link.send_replace(Link::NoResponses);
        });
        let error = refusal_of(request).await;
        assert_eq!(error.reason(), "WAIT_TIMEOUT", "{error}");
        assert!(error.is_retryable());
        assert!(
            RunError::<Error>::NotBegun(error).to_string().contains(
                "callback did not start: lock k was not acquired: the wait timed out (last seen held by other"
            )
        );
    }
}

#[tokio::test]
async fn a_server_that_does_not_respond_is_named() {
    for fault in [Link::Reset, Link::NoRequests] {
        let (proxy, link) = start_proxy(serve().await).await;
        link.send_replace(fault);
        let client = Client::builder().endpoint(proxy.to_string()).connect_lazy();
        let request = client.expect("valid").lock("k").timeout(Duration::from_millis(200));

        let error = refusal_of(request).await;
        assert!(error.is_unavailable() && error.is_retryable(), "{error:?}");
        assert!(error.to_string().contains(&proxy.to_string()), "{error}");
    }
}

#[tokio::test]
async fn a_call_with_a_limit_waits_through_an_outage() {
    let (proxy, link) = start_proxy(serve().await).await;
    link.send_replace(Link::Reset);
    let client = Client::builder()
        .endpoint(proxy.to_string())
        .connect_lazy()
        .expect("valid");
    let patient = client.lock("k").timeout(PATIENCE).run(async |_, _| Ok::<_, Error>(()));
    let patient = tokio::spawn(patient.into_future());

    refusal_of(client.lock("without a limit")).await;
    link.send_replace(Link::Open);
    patient.await.expect("no panic").expect("a success");
}

#[test]
fn the_limit_reaches_work_that_blocks_its_runtime() {
    let server = runtime_with(1);
    let client = server.block_on(async { connect(serve().await, "me").await });
    let run = client.lock("k").timeout(LIMIT).run(async |_, stop| {
        wait_until("the work is told to stop", || stop.is_requested());
        Err::<(), _>("stopped")
    });

    let application = Builder::new_current_thread().build().expect("a runtime");
    match application.block_on(run.into_future()) {
        Err(RunError::Interrupted { cause, .. }) => assert_eq!(cause, Interruption::TimedOut),
        result => panic!("{result:?}"),
    }
}

#[tokio::test]
async fn calls_that_cannot_keep_the_limit_refuse_it() {
    let client = connect(serve().await, "me").await;
    let request = || client.lock("k").timeout(LIMIT);
    let led = request().lead(|_, _| async { Ok::<_, Error>(()) }).await;
    assert!(matches!(led, Err(RunError::NotBegun(Error::Argument(_)))), "{led:?}");
    let borrowed = client.with_lock(request(), async |_| ()).await;
    assert!(matches!(borrowed, Err(Error::Argument(_))), "{borrowed:?}");
}
