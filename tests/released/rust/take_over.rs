//! Goal: servers of a release and of this version take over from each other, and keep holders, tokens and queues.

use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use test_support::databases::{Database, DatabaseKind};
use test_support::proxy::{Link, start_proxy};
use test_support::wait::wait_until_async;
use ticketlock_client::{Client, Guard, LockBuilder, Outcome, Unlocked};
use ticketlock_released::setup::{Result, start, store_url, ticketlock};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Returns the path of the release's program.
fn release() -> PathBuf {
    let program = std::env::var_os("RELEASE_BIN");
    program.expect("`make compatibility` sets RELEASE_BIN").into()
}

async fn join_queue(request: LockBuilder) -> JoinHandle<std::result::Result<Guard, ticketlock_client::Error>> {
    let (sender, mut queued) = mpsc::unbounded_channel();
    let lock = request.wait(Duration::from_secs(60));
    let waiter = tokio::spawn(lock.on_queued(move |_| _ = sender.send(())).into_future());
    queued.recv().await.expect("it waits");
    waiter
}

async fn until_ready(endpoint: &str) {
    let is_ready = async || match Client::connect(endpoint).await {
        Ok(client) => client.list("").await.is_ok(),
        Err(_) => false,
    };
    wait_until_async("the server accepts calls", is_ready).await;
}

async fn check(kind: DatabaseKind) -> Result {
    let database = Database::start(kind, None);
    let url = store_url(&database).expect("a URL");
    let (old, new) = (release(), ticketlock());
    let (mut active, mut highest) = (start(&old, &url), 0);
    until_ready(&active.endpoint).await;
    for (next, signal) in [
        (&new, Signal::TERM),
        (&old, Signal::TERM),
        (&new, Signal::KILL),
        (&old, Signal::KILL),
    ] {
        assert!(Client::connect(&active.endpoint).await?.list("").await?.is_empty());
        let standby = start(next, &url);
        let client = Client::builder()
            .endpoints([&active.endpoint, &standby.endpoint])
            .connect()
            .await?;
        let mut holder = client.lock("k").await?;
        let waiters = [join_queue(client.lock("k")).await, join_queue(client.lock("k")).await];
        kill_process(Pid::from_child(&active.child), signal)?;
        active.child.wait()?;
        active = standby;
        if *next == old {
            until_ready(&active.endpoint).await;
        }
        let observer = Client::builder()
            .endpoint(&active.endpoint)
            .connect_timeout(Duration::from_secs(30));
        let lock = observer.connect().await?.get("k").await?;
        let token = lock.holders.first().map(|it| it.fencing_token);
        assert_eq!(
            (token, lock.waiters_total),
            (Some(holder.fencing_token()), 2),
            "{next:?} after {signal:?}"
        );
        assert!(holder.fencing_token() > highest);
        for waiter in waiters {
            highest = holder.fencing_token();
            assert_eq!(holder.unlock(Outcome::success()).await?, Unlocked::Unlocked);
            holder = waiter.await??;
            assert!(holder.fencing_token() > highest);
        }
        holder.unlock(Outcome::success()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_postgres() -> Result {
    check(DatabaseKind::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_etcd() -> Result {
    check(DatabaseKind::Etcd).await
}

/// The holder reaches no server after its request. Its lease is longer than a server waits for an acknowledgement.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_final_grant() -> Result {
    let database = Database::start(DatabaseKind::Postgres, None);
    let url = store_url(&database).expect("a URL");
    let mut active = start(&ticketlock(), &url);
    until_ready(&active.endpoint).await;
    let standby = start(&release(), &url);

    let first = Client::connect(&active.endpoint).await?.lock("k").await?;
    let (proxy, link) = start_proxy(active.endpoint.trim_start_matches("http://").parse()?).await;
    let client = Client::connect(format!("http://{proxy}")).await?;
    let waiter = join_queue(client.lock("k").ttl(Duration::from_secs(10))).await;
    link.send_replace(Link::NoRequests);
    drop(first);
    let holder = waiter.await??;
    assert!(holder.valid_for() > Duration::from_secs(2), "{holder:?}");

    active.child.kill()?;
    until_ready(&standby.endpoint).await;
    let next = Client::connect(&standby.endpoint).await?.lock("k").await?;
    assert!(!holder.is_held() && next.fencing_token() > holder.fencing_token());
    Ok(())
}
