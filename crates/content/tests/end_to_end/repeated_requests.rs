//! Tests of retries: a repeated request results in one grant and leaves no other tickets behind.

use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::faulty_store::{Fault, Faults};
use test_support::server::listen;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::store::StoreError;
use ticketlock_content::client::Outcome;
use ticketlock_content::{ClientConfig, Cluster, Error};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::environment::{TEST_TIMEOUT, TestEnvironment};

/// Longer than the 10 s for which a client tries to return to its ticket after a disconnect.
const UNREACHABLE_TIME: Duration = Duration::from_millis(10_500);

/// The number of times that a ticket with an unknown commit result is cancelled.
const ROUNDS: usize = 10;

/// The key of the lock. It is also searched for in the data that a client sends.
const KEY: &str = "a key that is found again";

/// Returns a configuration with many retries and short delays.
fn config(url: &str) -> ClientConfig {
    ClientConfig {
        max_retries: 10_000,
        retry_interval: Duration::from_millis(5),
        ..ClientConfig::new(url, "node-a")
    }
}

/// Checks the number of holders and waiters of the key.
async fn check_lock(env: &TestEnvironment, holders: u64, waiters: u64, context: &str) {
    let info = env.client().await.get(KEY).await.expect("answered");
    assert_eq!(
        (info.holders_total, info.waiters_total),
        (holders, waiters),
        "{context}: {info:?}"
    );
}

/// Acquires and releases the lock, and checks that there are no other holders or waiters.
async fn lock_once(env: &TestEnvironment, cluster: &Cluster, context: &str) {
    let locked = tokio::time::timeout(TEST_TIMEOUT, cluster.lock(KEY)).await;
    let guard = locked.expect("in time").expect(context);
    assert!(guard.is_held(), "{context}");
    check_lock(env, 1, 0, context).await;
    guard.unlock(Outcome::success()).await.expect("unlocked");
    check_lock(env, 0, 0, context).await;
}

/// Goal: the store reports a failure for a commit, regardless of whether it has stored it. The request is repeated and
/// results in one grant. A ticket that was stored anyway affects neither the retry nor later
/// requests. Without retries, no ticket remains, either.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_commit_result_leaves_no_second_ticket() {
    let faults = Faults::default();
    let env = TestEnvironment::with(ServerConfig::default(), faults.clone()).await;
    let cluster = Cluster::new(config(&env.url)).expect("valid");
    let without_retries = ClientConfig {
        max_retries: 0,
        ..config(&env.url)
    };
    let without_retries = Cluster::new(without_retries).expect("valid");
    for fault in [Fault::UnknownApplied, Fault::UnknownNotApplied, Fault::Unavailable] {
        for failures in [1, 3] {
            faults.fail_commits(failures, fault);
            lock_once(&env, &cluster, &format!("{failures} times {fault:?}")).await;
        }
        // The fault has to outlast the retries of the Rust client.
        faults.fail_commits(1, fault);
        faults.fail_acquires(10_000, &StoreError::Unavailable("no connection".into()));
        let Err(Error::Lock { attempts, source, .. }) = without_retries.lock(KEY).await else {
            panic!("{fault:?}: granted although the store failed")
        };
        assert_eq!((attempts, source.reason()), (1, "STORE_UNAVAILABLE"));
        faults.heal();
        // If the failed request left a ticket behind, this request would have to wait behind it.
        lock_once(&env, &cluster, &format!("after {fault:?} without a retry")).await;
    }
}

/// Goal: if the store has stored a waiting ticket but could not confirm it, the retry resumes that ticket. After
/// the holder's unlock, there is only one grant.
#[tokio::test(flavor = "multi_thread")]
async fn ticket_of_unknown_commit_is_resumed() {
    let faults = Faults::default();
    let env = TestEnvironment::with(ServerConfig::default(), faults.clone()).await;
    let client = env.client().await;
    let cluster = Arc::new(Cluster::new(config(&env.url)).expect("valid"));
    for round in 0..ROUNDS {
        let holder = client.lock(KEY).await.expect("granted");
        let earlier_reloads = faults.acquires_seen();
        faults.fail_commits(1, Fault::UnknownApplied);
        let task_cluster = Arc::clone(&cluster);
        let waiting = tokio::spawn(async move { task_cluster.lock(KEY).await });
        let reload = tokio::time::timeout(TEST_TIMEOUT, faults.until_acquires(earlier_reloads + 1));
        reload
            .await
            .expect("the server reloads the shard after the unknown result");
        // The unlock races with the retry.
        env.wait_for_waiters(KEY, 1).await;
        holder.unlock(Outcome::success()).await.expect("unlocked");
        let guard = tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("in time");
        let guard = guard.expect("no panic").expect("granted");
        check_lock(&env, 1, 0, &format!("granted in round {round}")).await;
        guard.unlock(Outcome::success()).await.expect("unlocked");
        check_lock(&env, 0, 0, "unlocked").await;
    }
}

/// Forwards connections to `server`. When `cut` receives a value, the first connection goes silent: its client side is
/// closed, and its server side stays open until the end. For [`UNREACHABLE_TIME`], all further clients are
/// disconnected. Then one client is forwarded, and `asked` is notified when this client has sent the key.
async fn forward(
    listener: TcpListener,
    server: String,
    disconnect: oneshot::Receiver<()>,
    request_seen: oneshot::Sender<()>,
) {
    let (mut client, _) = listener.accept().await.expect("a client");
    let mut silent = TcpStream::connect(&server).await.expect("the server");
    tokio::select! {
        biased;
        _ = disconnect => {}
        ended = copy_bidirectional(&mut client, &mut silent) => panic!("the connection ended too early: {ended:?}"),
    }
    drop(client);
    let start_time = Instant::now();
    let mut is_unreachable = true;
    while is_unreachable {
        // Order: disconnect one more client after the time is over, so that the client gives up this attempt.
        is_unreachable = start_time.elapsed() < UNREACHABLE_TIME;
        drop(listener.accept().await.expect("a client"));
    }
    let (client, _) = listener.accept().await.expect("a client");
    let (mut from_client, mut to_client) = client.into_split();
    let connection = TcpStream::connect(server).await.expect("the server");
    let (mut from_server, mut to_server) = connection.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
    let (mut received, mut request_seen) = (Vec::new(), Some(request_seen));
    while from_client.read_buf(&mut received).await.is_ok_and(|length| length > 0) {
        to_server.write_all(&received).await.expect("sent");
        if received.windows(KEY.len()).any(|it| it == KEY.as_bytes())
            && let Some(request_seen) = request_seen.take()
        {
            request_seen.send(()).expect("the test waits for this");
        }
        received.clear();
    }
    drop(silent);
}

/// Goal: if the connection to the server was silent for so long that the client gave up, the retry uses the same
/// request id. It returns to its ticket, keeps its place in the queue, and results in one grant.
#[tokio::test(flavor = "multi_thread")]
async fn retry_returns_to_its_ticket() {
    let config_without_keepalive = ServerConfig {
        // The server must not detect the silent connection during the test.
        keepalive_interval: TEST_TIMEOUT,
        ..ServerConfig::default()
    };
    let env = TestEnvironment::with(config_without_keepalive, Faults::default()).await;
    let (listener, address) = listen().await;
    let ((disconnect, disconnect_receiver), (request_seen, request_seen_receiver)) =
        (oneshot::channel(), oneshot::channel());
    let server = env.url.trim_start_matches("http://").to_owned();
    tokio::spawn(forward(listener, server, disconnect_receiver, request_seen));

    let client = env.client().await;
    let holder = client.lock(KEY).await.expect("granted");
    let cluster = Cluster::new(config(&format!("http://{address}"))).expect("valid");
    let waiting = tokio::spawn(async move { cluster.lock(KEY).await });
    env.wait_for_waiters(KEY, 1).await;
    let info = client.get(KEY).await.expect("answered");
    let ticket = info.waiters.first().expect("one waiter").ticket;
    disconnect.send(()).expect("the forwarder is running");
    tokio::time::timeout(TEST_TIMEOUT, request_seen_receiver)
        .await
        .expect("in time")
        .expect("the client repeats its request");
    holder.unlock(Outcome::success()).await.expect("unlocked");
    let guard = tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("in time");
    let guard = guard.expect("no panic").expect("granted");
    assert_eq!(guard.ticket(), ticket, "the grant must have the ticket that waited");
    check_lock(&env, 1, 0, "granted").await;
    guard.unlock(Outcome::success()).await.expect("unlocked");
    check_lock(&env, 0, 0, "unlocked").await;
}
