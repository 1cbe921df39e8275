//! Goal: work and its lock end together in the cases that only Rust has. `tests/client_scenarios/services` has the others.

use std::future::pending;
use std::panic::resume_unwind;
use std::process::Command;
use std::time::Duration;

use test_support::PATIENCE;
use test_support::blocked_runtime::runtime_with;
use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve, wait_for_lock};
use test_support::wait::{wait_until, wait_until_async};
use ticketlock_client::{Client, Error, LostReason, OnDisconnect, Outcome, OutcomeStatus, RunError, SplitErrors as _};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::logs::Log;

/// The unlock of a client is sent before its later requests, so the first grant here comes after a wrong unlock.
pub async fn expect_held(client: &Client, key: &str) {
    drop(client.lock("later").await.expect("free"));
    client.flush().await;
    assert_eq!(client.try_lock(key).await.expect_err("held").reason(), "WOULD_WAIT");
}

#[tokio::test]
async fn a_dropped_caller_leaves_the_queue_but_not_its_work() {
    for plain_streams in [false, true] {
        let builder = Client::builder().endpoint(serve().await.to_string());
        let client = builder.plain_streams(plain_streams).connect_lazy().expect("valid");
        let (begin, begun) = oneshot::channel();
        let (end, ended) = oneshot::channel::<()>();
        let run = client.lock("k").run(async |_, stop| {
            begin.send(stop).expect("the test waits");
            // Nothing could stop this step, even if the work were dropped.
            tokio::task::spawn_blocking(|| ended.blocking_recv()).await
        });
        let working = tokio::spawn(run.into_future());
        let stop = begun.await.expect("the work begins");

        let waiting = tokio::spawn(
            client
                .lock("k")
                .run(|_, _| pending::<Result<(), Error>>())
                .into_future(),
        );
        wait_for_lock(&client, "k", |lock| lock.waiters.len() == 1).await;
        waiting.abort();
        wait_for_lock(&client, "k", |lock| lock.waiters.is_empty()).await;

        working.abort();
        stop.requested().await;
        expect_held(&client, "k").await;
        end.send(()).expect("the work is not dropped");
        client.close(PATIENCE).await.expect("the work ends");
        assert!(client.get("k").await.expect("a response").holders.is_empty());
    }
}

#[tokio::test]
async fn a_panic_reaches_the_caller_and_counts_as_a_failure() {
    let client = connect(serve().await, "me").await;
    let first = client.lock("k").await.expect("free");
    let run = client
        .lock("k")
        .run::<(), Error, _>(async |_, _| resume_unwind(Box::new("a bug")));
    let panicking = tokio::spawn(run.into_future());
    wait_for_lock(&client, "k", |lock| lock.waiters.len() == 1).await;
    let next = tokio::spawn(client.lock("k").into_future());
    wait_for_lock(&client, "k", |lock| lock.waiters.len() == 2).await;

    drop(first);
    let panic = panicking.await.expect_err("passed on").into_panic();
    assert_eq!(panic.downcast_ref(), Some(&"a bug"));
    let next = next.await.expect("no panic").expect("granted");
    assert_eq!(next.previous_outcome().status, OutcomeStatus::Failure);
}

#[test]
fn the_end_of_the_runtime_does_not_release_the_lock_of_unfinished_work() {
    let server = runtime_with(1);
    let client = server.block_on(async { connect(serve().await, "me").await });
    let (begin, begun) = oneshot::channel();
    let run = client.lock("k").run(async |_, _| {
        begin.send(())?;
        pending::<Result<(), ()>>().await
    });
    let application = runtime_with(1);
    application.spawn(run.into_future());
    begun.blocking_recv().expect("the work begins");

    drop(application);
    server.block_on(expect_held(&client, "k"));
}

#[test]
fn the_end_of_the_runtime_is_logged_only_for_unfinished_work() {
    let server = runtime_with(1);
    let client = server.block_on(async { connect(serve().await, "me").await });
    // The log only covers this thread, which is where a current-thread runtime drops its tasks.
    let log = Log::start();
    let application = Builder::new_current_thread().build().expect("a runtime");
    application.block_on(async {
        let finished = client.lock("finished").run(async |_, _| Ok::<_, ()>(()));
        finished.await.expect("free");
        let (begin, begun) = oneshot::channel();
        let unfinished = client.lock("unfinished").run(async |_, _| {
            begin.send(())?;
            pending::<Result<(), ()>>().await
        });
        tokio::spawn(unfinished.into_future());
        begun.await.expect("the work begins");
    });

    drop(application);
    assert_eq!(log.count("runtime shut down while a callback was running"), 1);
    assert_eq!(log.count(r#"key="unfinished""#), 1);
}

#[test]
fn a_loss_a_revoke_and_close_reach_work_that_blocks_its_runtime() {
    let server = runtime_with(1);
    let client = server.block_on(async { connect(serve().await, "me").await });
    let (begin, terms) = std::sync::mpsc::channel();
    let leader = client.lock("k").lead(move |lock, stop| {
        let begin = begin.clone();
        async move {
            begin.send(lock.fencing_token()).expect("the test waits");
            wait_until("the work is told to stop", || stop.is_requested());
            Ok::<_, Error>(())
        }
    });
    let application = runtime_with(1);
    application.spawn(leader.into_future());

    for within in [Duration::ZERO, Duration::from_secs(600)] {
        let token = terms.recv().expect("a term");
        server
            .block_on(client.revoke("k", token, "test", "ops", within))
            .expect("a response");
    }
    terms.recv().expect("a last term");
    server.block_on(client.close(PATIENCE)).expect("the work ends");
}

#[tokio::test]
async fn the_error_of_the_work_keeps_its_type_and_its_causes() {
    async fn ship(client: Client) -> anyhow::Result<()> {
        let cause = anyhow::Error::new(std::io::Error::other("disk is full"));
        let run = client.lock("k").run(async |_, _| Err(cause.context("cannot ship")));
        run.await.split_errors()?
    }

    let error = ship(connect(serve().await, "me").await).await.expect_err("passed on");
    assert_eq!(format!("{error:#}"), "cannot ship: disk is full");
    assert!(error.is::<std::io::Error>());
}

#[tokio::test]
async fn work_does_not_begin_after_its_deadline() {
    let client = connect(serve().await, "me").await;
    let run = client.lock("k").run(async |_, _| Ok::<_, Error>(()));
    assert!(matches!(run.until(async {}).await, Err(RunError::NotBegun(_))));
}

#[tokio::test]
async fn with_lock_returns_the_result_of_work_that_has_finished_in_an_outage() {
    let (proxy, link) = start_proxy(serve().await).await;
    let client = connect(proxy, "me").await;
    let result = client.with_lock(client.lock("k"), async |_| link.send_replace(Link::Reset));
    assert_eq!(result.await.expect("held until the end"), Link::Open);
}

#[tokio::test]
async fn with_lock_starts_no_callback_until_the_grant_is_acknowledged() {
    let server = serve().await;
    let (proxy, link) = start_proxy(server).await;
    let (holder, waiter) = (connect(server, "holder").await, connect(proxy, "waiter").await);
    let guard = holder.lock("k").await.expect("free");

    // A grant with a lock delay always needs an acknowledgment.
    let request = waiter.lock("k").lock_delay(Duration::from_secs(1));
    let mut has_started = false;
    let waiting = waiter.with_lock(request, async |_| {
        has_started = true;
        pending::<()>().await;
    });
    let grant_without_acknowledgment = async {
        wait_for_lock(&holder, "k", |lock| lock.waiters.len() == 1).await;
        link.send_replace(Link::NoRequests);
        guard.unlock(Outcome::success()).await.expect("answered");
        let granted = wait_for_lock(&holder, "k", |lock| lock.waiters.is_empty()).await;
        let token = granted.holders.first().expect("a holder").fencing_token;
        holder.force_unlock("k", token, "test", "test").await.expect("answered");
    };

    let (result, ()) = tokio::join!(waiting, grant_without_acknowledgment);
    assert!(!has_started);
    let error = result.expect_err("revoked");
    assert!(matches!(error, Error::NotAcquired { .. }), "{error:?}");
    assert_eq!(error.reason(), "REVOKED");
}

#[tokio::test]
async fn lock_many_fails_if_an_earlier_key_is_lost() {
    let client = connect(serve().await, "me").await;
    let _other = client.lock("b").await.expect("free");
    let locker = client.clone();
    let locking = tokio::spawn(async move { locker.lock_many(["a", "b"], |lock| lock.wait(PATIENCE)).await });
    wait_for_lock(&client, "b", |lock| lock.waiters.len() == 1).await;

    let holder = client.get("a").await.expect("a response").holders.remove(0);
    let unlocking = client.unlock_token("a", holder.fencing_token, Outcome::default());
    unlocking.await.expect("a response");
    let result = locking.await.expect("no panic");
    assert!(matches!(result, Err(Error::Lost(_))), "{result:?}");
}

#[tokio::test]
async fn each_kind_of_call_connects_a_lazy_client() {
    let address = serve().await;
    let endpoints = ["127.0.0.1:1".to_owned(), address.to_string()];
    let lazy = || {
        Client::builder()
            .endpoints(endpoints.clone())
            .connect_lazy()
            .expect("valid")
    };
    let guard = lazy().try_lock("k").await.expect("free");
    assert_eq!(lazy().get("k").await.expect("a response").holders.len(), 1);
    lazy().watch("k").await.expect("a watch");
    lazy()
        .revoke("k", guard.fencing_token(), "test", "ops", Duration::ZERO)
        .await
        .expect("a response");
    guard.lost().await;

    let invalid = Client::builder().endpoint("ftp://a").connect_lazy();
    assert!(matches!(invalid, Err(Error::Argument(_))), "{invalid:?}");
}

/// This lock has no stream, so only its unlock can show that the server has returned with an earlier copy of its store.
#[tokio::test]
async fn a_forgotten_lock_interrupts_work_on_plain_streams() {
    let folder = tempfile::tempdir().expect("a folder");
    let [store, copy] = ["store", "copy"].map(|name| folder.path().join(name));
    let server = ServerProcess::start_with(&format!("file:{}", store.display()), "127.0.0.1:0");
    let builder = Client::builder().endpoint(&server.endpoint).connect_timeout(PATIENCE);
    let client = builder.plain_streams(true).connect().await.expect("a server");
    let earlier = client.lock("k").await.expect("free");
    earlier.unlock(Outcome::success()).await.expect("held");
    let copied = Command::new("cp").arg("-R").args([&store, &copy]).status();
    assert!(copied.expect("cp runs").success());

    let (begin, begun) = oneshot::channel();
    let (end, ended) = oneshot::channel::<()>();
    let request = client.lock("k").ttl(PATIENCE * 10).wait(Duration::ZERO);
    let run = request.on_disconnect(OnDisconnect::Lease).run(async |_, _| {
        begin.send(()).expect("the test waits");
        ended.await
    });
    let working = tokio::spawn(run.into_future());
    begun.await.expect("the work begins");

    let _server = server.kill_and_restart(&format!("file:{}", copy.display()));
    let _other = wait_until_async("the key is granted again", async || client.try_lock("k").await.ok()).await;
    end.send(()).expect("the work waits");
    let result = working.await.expect("no panic");
    assert!(matches!(result, Err(RunError::Interrupted { .. })), "{result:?}");
}

#[tokio::test]
async fn a_cancelled_job_still_succeeds_by_its_token() {
    let client = connect(serve().await, "me").await;
    let (begin, begun) = oneshot::channel();
    let inner = client.clone();
    let run = client.lock("k").once("today").run(async move |lock, stop| {
        begin.send(()).expect("the caller waits");
        stop.requested().await;
        inner.unlock_token("k", lock.fencing_token(), Outcome::success()).await
    });
    let result = run.until(begun).await;
    assert!(matches!(result, Err(RunError::Interrupted { result: Ok(_), .. })));

    let skipped = client.lock("k").once("today").await.expect_err("done");
    assert_eq!(skipped.reason(), "ALREADY_DONE");
}

#[test]
fn close_waits_until_a_with_lock_callback_yields() {
    let server = runtime_with(1);
    let address = server.block_on(serve());
    let [client, rival] = ["me", "rival"].map(|owner| server.block_on(connect(address, owner)));
    let (begin, begun) = oneshot::channel();
    let (end, ended) = std::sync::mpsc::channel();
    let holder = client.clone();
    let working = std::thread::spawn(move || {
        let work = holder.with_lock(holder.lock("k"), async |guard| {
            begin.send(()).expect("the test waits");
            wait_until("the loss is reported", || !guard.is_held());
            ended.recv().expect("the test waits");
            pending::<()>().await;
        });
        runtime_with(1).block_on(work)
    });
    begun.blocking_recv().expect("the work begins");

    server.block_on(async {
        let closed = client.close(Duration::from_millis(300)).await;
        assert!(matches!(closed, Err(Error::Closed)), "{closed:?}");
        expect_held(&rival, "k").await;

        end.send(()).expect("the work is blocked");
        client.close(PATIENCE).await.expect("the work yields");
        drop(rival.try_lock("k").await.expect("released"));
    });
    let result = working.join().expect("no panic");
    assert!(matches!(result, Err(Error::Lost(LostReason::Closed))), "{result:?}");
}

#[tokio::test]
async fn close_does_not_wait_for_a_suspended_with_lock_callback() {
    let client = connect(serve().await, "me").await;
    let (begin, begun) = oneshot::channel();
    let mut work = Box::pin(client.with_lock(client.lock("k"), async |_| {
        begin.send(()).expect("the test waits");
        pending::<()>().await;
    }));
    tokio::select! {
        biased;
        _ = &mut work => unreachable!("the work never ends"),
        _ = begun => {}
    }

    client.close(PATIENCE).await.expect("nothing is executing");
    assert!(client.get("k").await.expect("a response").holders.is_empty());
}
