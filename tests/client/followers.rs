//! Goal: a follower knows the holders of exactly its key, and says when it is not sure. `tests/databases/followers.rs`
//! has take-overs and moves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use test_support::PATIENCE;
use test_support::cli_server::ServerProcess;
use test_support::examples::complete_in_time;
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::ports::free_port;
use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, config, connect, memory_store, serve, start_server, start_server_over};
use test_support::wait::wait_until_async;
use ticketlock_client::{Client, Error, FailureKind, Follower, Guard, KnownHolders, Outcome, WatchChange};
use tokio::time::timeout;

const KEY: &str = "mailer";

async fn next(follower: &mut Follower) -> Result<KnownHolders, Error> {
    complete_in_time("a change", follower.changed()).await
}

fn tokens(known: &KnownHolders) -> Vec<u64> {
    known.holders.iter().map(|holder| holder.fencing_token).collect()
}

/// Skips unconfirmed answers, which a busy machine can cause at any time.
async fn next_confirmed(follower: &mut Follower) -> KnownHolders {
    loop {
        let known = next(follower).await.expect("the follower continues");
        if known.is_confirmed {
            return known;
        }
    }
}

async fn lock(client: &Client, key: &str) -> Guard {
    client.lock(key).await.expect("granted")
}

fn lazy_client(address: SocketAddr) -> Client {
    let builder = Client::builder().endpoint(format!("http://{address}"));
    builder.connect_lazy().expect("valid settings")
}

async fn until_watches(server: &TestServer, count: usize) {
    let line = format!("ticketlock_live_streams{{rpc=\"WatchLocks\"}} {count}\n");
    wait_until_async(&line, async || server.telemetry.render(&server.service).contains(&line)).await;
}

#[tokio::test]
async fn only_the_exact_key_is_reported() {
    let client = lazy_client(serve().await);
    let _before = lock(&client, "mailer2").await;
    let mut follower = client.follow(KEY);
    assert_eq!(next_confirmed(&mut follower).await.holders, []);

    let _after = lock(&client, "mailer/3").await;
    let request = client.lock(KEY).permits(1, 60).metadata("url", "here");
    let guard = request.await.expect("granted");
    let known = next_confirmed(&mut follower).await;
    assert_eq!(tokens(&known), [guard.fencing_token()]);
    let holder = known.holders.first().expect("a holder");
    assert_eq!(holder.metadata.get("url").expect("an address"), "here");
    assert_eq!(holder.slot, guard.slot());

    drop(guard);
    assert_eq!(next_confirmed(&mut follower).await.holders, []);
}

/// With room for one event, each hand-over causes a `Resync`. The periodic reads alone would exceed the time limit.
#[tokio::test]
async fn hand_overs_are_pushed_without_a_gap() {
    let check = async |events_max| {
        let server = start_server(config(|config| config.limits.watch_events_max = events_max)).await;
        let client = server.client("ann").await;
        let mut leader = lock(&client, KEY).await;
        let mut follower = client.follow(KEY);
        for _ in 0..25 {
            let candidate = tokio::spawn(client.lock(KEY).into_future());
            server.until_waiters(KEY, 1).await;
            leader.unlock(Outcome::success()).await.expect("unlocked");
            leader = candidate.await.expect("no panic").expect("granted");
            loop {
                let known = next(&mut follower).await.expect("the follower continues");
                assert_eq!(known.holders.len(), 1, "{known:?}");
                if known.is_confirmed && tokens(&known) == [leader.fencing_token()] {
                    break;
                }
            }
        }
    };
    let both = async { tokio::join!(check(1), check(4096)) };
    timeout(PATIENCE, both).await.expect("the changes are pushed");
}

/// A failed commit reloads the shard. The holder stays, so only the loss of the confirmation can wake the follower.
#[tokio::test]
async fn a_resync_is_reported_and_keeps_the_holder() {
    let config = config(|_| {});
    let faults = Faults::default();
    let store = FaultyStore::new(memory_store(&config), faults.clone());
    let server = start_server_over(Arc::new(store), config).await;
    let client = server.client("ann").await;
    let guard = lock(&client, KEY).await;
    let mut follower = client.follow(KEY);
    next_confirmed(&mut follower).await;

    faults.fail_commits(1, Fault::Unavailable);
    let _candidate = tokio::spawn(client.lock(KEY).into_future());
    assert_eq!(tokens(&next_confirmed(&mut follower).await), [guard.fencing_token()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_starts_without_a_server_and_outlasts_it() {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let proxy = Proxy::start(address).await;
    let mut follower = lazy_client(proxy.address).follow(KEY);
    wait_until_async("the follower retries", async || proxy.accepted_connections() > 2).await;
    assert_eq!(follower.latest().expect("no error"), KnownHolders::default());

    let start = || ServerProcess::start_with("memory:", &address.to_string());
    let server = start();
    assert_eq!(next_confirmed(&mut follower).await.holders, []);
    let guard = lock(&lazy_client(address), KEY).await;
    next_confirmed(&mut follower).await;

    drop(server);
    let known = next(&mut follower).await.expect("an outage is no error");
    assert!(!known.is_confirmed);
    assert_eq!(tokens(&known), [guard.fencing_token()]);

    let _server = start();
    assert_eq!(next_confirmed(&mut follower).await.holders, []);
}

/// The other timeouts of the client are too long to reveal the silence.
#[tokio::test]
async fn a_server_that_hangs_is_noticed() {
    let address = serve().await;
    let guard = lock(&connect(address, "ann").await, KEY).await;
    let proxy = Proxy::start(address).await;
    let hour = Duration::from_secs(3600);
    let builder = Client::builder().endpoint(format!("http://{}", proxy.address));
    let client = builder.keepalive(hour, hour).call_timeout(hour).connect_lazy();
    let mut follower = client.expect("valid settings").follow(KEY);
    next_confirmed(&mut follower).await;

    proxy.link.send_replace(Link::NoResponses);
    // This allows 3 s for a busy machine.
    let noticed = timeout(Duration::from_secs(5 + 3), follower.changed()).await;
    let known = noticed.expect("in time").expect("an outage is no error");
    assert!(!known.is_confirmed);
    assert_eq!(tokens(&known), [guard.fencing_token()]);

    proxy.link.send_replace(Link::Open);
    assert_eq!(tokens(&next_confirmed(&mut follower).await), [guard.fencing_token()]);
}

#[tokio::test]
async fn a_permanent_error_reaches_each_call() {
    let client = lazy_client(serve().await);
    // The empty key is a valid prefix, so only the read refuses it.
    for key in [String::new(), "k".repeat(10_000)] {
        let mut follower = client.follow(key);
        for result in [next(&mut follower).await, next(&mut follower).await, follower.latest()] {
            let is_invalid =
                matches!(&result, Err(Error::Failed(failure)) if failure.kind == FailureKind::InvalidArgument);
            assert!(is_invalid, "{result:?}");
        }
    }
}

#[tokio::test]
async fn the_stream_ends_with_the_last_clone_or_with_close() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ann").await;
    let mut first = client.follow(KEY);
    next_confirmed(&mut first).await;
    let mut second = first.clone();
    drop(first);
    let guard = lock(&client, KEY).await;
    assert_eq!(tokens(&next_confirmed(&mut second).await), [guard.fencing_token()]);
    until_watches(&server, 1).await;
    drop(second);
    until_watches(&server, 0).await;

    let mut follower = client.follow(KEY);
    next_confirmed(&mut follower).await;
    client.close(PATIENCE).await.expect("closed");
    until_watches(&server, 0).await;
    assert!(matches!(next(&mut follower).await, Err(Error::Closed)));
}

#[tokio::test]
async fn a_watch_is_a_stream() {
    let client = lazy_client(serve().await);
    let _guard = lock(&client, KEY).await;
    let watch = client.watch(KEY).await.expect("the watch starts");
    let has_key = watch.try_any(async |event| matches!(event.change, WatchChange::Snapshot(_)));
    assert!(complete_in_time("the snapshot", has_key).await.expect("no error"));
}
