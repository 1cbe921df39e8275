//! Goal: a lock lasts until the runs that its work has begun have ended, also if the work has dropped them.

use std::future::pending;
use std::time::Duration;

use test_support::server::{connect, serve, wait_for_lock};
use ticketlock_client::{Client, Error, RunError, SplitErrors as _, Stop};
use tokio::sync::{mpsc, oneshot};

use crate::logs::Log;
use crate::work::expect_held;

/// Begins a run that goes on until `ended`, and drops it. Returns its signal.
async fn begin_and_drop(client: &Client, ended: oneshot::Receiver<()>) -> Stop {
    let (begin, begun) = oneshot::channel();
    let nested = client.lock("inner").run(async |_, stop| {
        begin.send(stop).expect("the outer work waits");
        ended.await
    });
    tokio::select! {
        biased;
        result = nested => panic!("{result:?}"),
        stop = begun => stop.expect("the work begins"),
    }
}

#[tokio::test]
async fn a_lock_lasts_until_a_dropped_run_has_ended() {
    let client = connect(serve().await, "me").await;
    let (end, ended) = oneshot::channel();
    let (report, reported) = oneshot::channel();
    let nested_client = client.clone();
    let outer = client
        .lock("k")
        .run(async move |_, _| report.send(begin_and_drop(&nested_client, ended).await));
    let outer = tokio::spawn(outer.into_future());

    assert!(reported.await.expect("the outer work ends").is_requested());
    expect_held(&client, "k").await;
    end.send(()).expect("the nested work still runs");
    outer.await.expect("no panic").expect("a success");
    assert!(client.list("").await.expect("a response").is_empty());
}

#[tokio::test]
async fn a_dropped_run_keeps_the_lock_for_at_most_one_lease() {
    let log = Log::start();
    let client = connect(serve().await, "me").await;
    let (_end, ended) = oneshot::channel();
    let request = client.lock("k").ttl(Duration::from_secs(2));
    let outer = request.run(async move |_, _| Ok::<_, Error>(begin_and_drop(&client, ended).await));

    // On a busy machine, the short lease may be lost, too.
    drop(outer.await);
    assert_eq!(log.count("while a nested callback is still running key=\"k\""), 1);
}

#[tokio::test]
async fn a_nested_run_that_waits_for_the_outer_key_warns_and_ends_with_the_work() {
    let log = Log::start();
    let client = connect(serve().await, "me").await;
    let (report, mut queued) = mpsc::unbounded_channel();
    let request = client.lock("k").on_queued(move |_| report.send(()).unwrap_or_default());
    let nested = request.run(|_, _| pending::<Result<(), Error>>());
    let outer = client.lock("k").run(async move |_, _| {
        tokio::select! {
            biased;
            result = nested => result,
            _ = queued.recv() => Ok(()),
        }
    });

    outer.await.expect("a success");
    assert_eq!(log.count("waiting for lock k, which it already holds"), 1);
    assert_eq!(log.count("nested callback"), 0);
    wait_for_lock(&client, "k", |lock| lock.holders.is_empty() && lock.waiters.is_empty()).await;
}

#[tokio::test]
async fn a_spawned_run_is_independent() {
    let log = Log::start();
    let client = connect(serve().await, "me").await;
    let next = client
        .lock("k")
        .run(async |_, stop| Ok::<_, Error>(stop.is_requested()));
    let outer = client
        .lock("k")
        .run(async |_, _| Ok::<_, Error>(tokio::spawn(next.into_future())));

    let spawned = outer.await.expect("a success");
    let was_told = spawned.await.expect("no panic").expect("a success");
    assert!(!was_told);
    assert_eq!(log.count("WARN"), 0);
}

#[tokio::test]
async fn the_refusal_of_a_nested_run_is_an_error_of_the_work() {
    let client = connect(serve().await, "me").await;
    let nested = client.lock("k").no_wait().run(async |_, _| Ok::<_, Error>(()));
    let outer = client.lock("k").run(async |_, _| nested.await);

    let of_work = outer.await.split_errors().expect("the outer work has finished");
    assert!(matches!(of_work, Err(RunError::NotBegun(_))), "{of_work:?}");
}
