//! Goal: a request that cannot succeed fails within its time limit, with an error that describes the problem. If the client gives
//! up a request, it also ends on the server.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use test_support::PATIENCE;
use test_support::ports::free_port;
use test_support::programs::ticketlock_command;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{TestServer, connect as client, serve, start_file_server, start_server_on, wait_for_lock};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::store::MemoryStore;
use ticketlock_client::{Client, Error, LockEventKind, LostReason, OnDisconnect, Outcome, Unlocked};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::service::Routes;

use crate::transports::until;

/// Opens a port that accepts connections, but never responds. Returns its URL, too.
async fn unresponsive_server() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    (listener, url)
}

async fn connect(endpoints: &[String]) -> Client {
    let builder = Client::builder().endpoints(endpoints);
    builder.connect().await.expect("connected")
}

/// Shuts a server down, and starts it again with the same address and file store.
async fn restart(client: &Client, server: TestServer, dir: &Path) {
    client.drain("restart", "test").await.expect("answered");
    let address = server.address;
    server.drained().await;
    start_file_server(dir, Some(address)).await.detach();
}

async fn has_no_holders(client: &Client) -> bool {
    let locks = client.list("").await.expect("answered");
    locks.iter().all(|it| it.holders.is_empty())
}

#[test]
fn a_timeout_of_tonic_names_the_server() {
    let status = tonic::Status::from_error(Box::new(tonic::TimeoutExpired(())));
    let message = Error::from(status).to_string();
    assert!(message.contains("the server did not respond in time"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_rejects_invalid_arguments_and_other_services() {
    let address = serve().await;
    for (owner, problem) in [
        (String::new(), "missing"),
        ("x".repeat(300), "300 bytes"),
        ("a\nb".to_owned(), "line break"),
    ] {
        let connecting = Client::builder()
            .endpoint(format!("http://{address}"))
            .owner(owner)
            .connect();
        let error = connecting.await.expect_err("the owner is invalid");
        assert!(error.to_string().contains(problem) && !error.is_retryable(), "{error}");
    }
    // A server for something else: each path is answered with HTTP 404.
    let (listener, url) = unresponsive_server().await;
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    let routes = Routes::from(axum::Router::new());
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming),
    );
    let error = Client::connect(&url).await.expect_err("no lock service");
    // It may be a proxy that has no routes yet.
    assert!(
        error.is_retryable() && error.to_string().contains(&url) && error.to_string().contains("HTTP status 404"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_does_not_respond_counts_as_down() {
    let (_listener, url) = unresponsive_server().await;
    let address = serve().await;
    let both = Client::builder().endpoints([url.clone(), format!("http://{address}")]);
    let client = both.connect().await.expect("the second one responds");
    assert!(client.health().await.expect("answered"));
    let impatient = Client::builder().connect_timeout(Duration::from_millis(600));
    let started = Instant::now();
    let error = impatient.endpoint(&url).connect().await.expect_err("nobody responds");
    assert!(error.to_string().contains(&url) && error.is_retryable(), "{error}");
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "the default timeout must not apply"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_survives_a_restart_of_the_server_and_ends_in_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start_file_server(dir.path(), None).await;
    let address = server.address;
    let holder = client(address, "holder").await;
    let held = holder
        .lock("k")
        .on_disconnect(OnDisconnect::Lease)
        .ttl(Duration::from_secs(60));
    let _held = held.await.expect("granted");
    let waiter = client(address, "waiter").await;
    let mut events = holder.watch("k").await.expect("a watch");
    let waiting_client = waiter.clone();
    let started = Instant::now();
    // The restart must be complete before the wait ends.
    let waiting = tokio::spawn(async move { waiting_client.lock("k").wait(Duration::from_secs(8)).await });
    until(&mut events, LockEventKind::Queued, "waiter").await;
    restart(&holder, server, dir.path()).await;
    let error = waiting.await.expect("no panic").expect_err("still held");
    assert_eq!(error.reason(), "WAIT_TIMEOUT", "{error}");
    assert!(
        (8..12).contains(&started.elapsed().as_secs()),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_outcome_does_not_keep_the_lock() {
    let address = serve().await;
    let client = client(address, "me").await;
    for note in ["x".repeat(10_000), "é".repeat(200), "a\0b".to_owned()] {
        let guard = client.lock("k").no_wait().await.expect("the last one was released");
        let unlocked = guard.unlock(Outcome::failure(note)).await.expect("answered");
        assert_eq!(unlocked, Unlocked::Unlocked);
    }
    assert!(has_no_holders(&client).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_stores_never_grant_the_same_lock() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start_file_server(dir.path(), None).await;
    // The second server only starts later, because a client on a busy machine could choose it first.
    let second = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let urls = [server.endpoint.clone(), format!("http://{second}")];
    let client = connect(&urls).await;
    let config = ServerConfig::default();
    let other = Arc::new(MemoryStore::new([2; 16], config.shards, 1));
    let listener = TcpListener::bind(second).await.expect("the address is free");
    start_server_on(listener, other, config).await.detach();
    client.drain("the end", "test").await.expect("answered");
    server.drained().await;
    let error = client
        .lock("k")
        .wait(Duration::from_secs(3))
        .await
        .expect_err("no server is left");
    let text = error.to_string();
    assert!(text.contains("a different store") && text.contains(&urls[1]), "{text}");
}

/// Bound: size of messages. 2,000 keys of 500 bytes do not fit into a single one.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_long_keys_survive_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start_file_server(dir.path(), None).await;
    // All calls are made at once, so the last one waits for all others.
    let builder = Client::builder().endpoint(&server.endpoint).call_timeout(PATIENCE);
    let many = builder.connect().await.expect("connected");
    let mut requests = JoinSet::new();
    for number in 0..2_000 {
        let client = many.clone();
        requests.spawn(async move { client.lock(format!("{number:0500}")).await });
    }
    let guards: Vec<_> = requests
        .join_all()
        .await
        .into_iter()
        .map(|guard| guard.expect("granted"))
        .collect();
    restart(&many, server, dir.path()).await;
    let unlocks = guards.into_iter().map(|guard| guard.unlock(Outcome::success()));
    for unlocked in join_all(unlocks).await {
        assert_eq!(unlocked.expect("answered"), Unlocked::Unlocked);
    }
    assert!(has_no_holders(&many).await);
    let too_large = many
        .lock("k".repeat(100_000))
        .await
        .expect_err("too large for a message");
    assert!(matches!(too_large, Error::Argument(_)), "{too_large}");
}

/// Goal: a process that was paused when it was granted the lock keeps waiting.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_misses_its_grant_waits_again() {
    miss_a_grant(None).await.expect("granted again");
}

/// Goal: the client never replaces a request id that the program has chosen, so the program learns that this request has ended.
#[tokio::test(flavor = "multi_thread")]
async fn a_chosen_request_id_is_used_once() {
    let error = miss_a_grant(Some([7; 16])).await.expect_err("ended");
    assert_eq!(error.reason(), "NOT_ACKED", "{error}");
}

/// Pauses a client until it has missed the grant of its request. Returns the result after it continues.
async fn miss_a_grant(request_id: Option<[u8; 16]>) -> Result<Unlocked, Error> {
    let address = serve().await;
    let holder = client(address, "holder").await;
    let held = holder.lock("k").await.expect("granted");
    let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
    let (resume, is_resumed) = std::sync::mpsc::channel();
    let waiter = std::thread::spawn(move || {
        // The client only runs while `block_on` does, so it is paused between two calls.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let builder = Client::builder().endpoint(format!("http://{address}")).owner("waiter");
        let connecting = builder.runtime(runtime.handle().clone()).connect();
        let waiter = runtime.block_on(connecting).expect("connected");
        let (first_queued, mut is_first_queued) = tokio::sync::mpsc::unbounded_channel();
        // The server keeps the grant for the length of the lease.
        let waiting = waiter.lock("k").ttl(Duration::from_secs(3));
        let mut waiting = waiting.on_queued(move |_| {
            let _ = first_queued.send(());
        });
        if let Some(id) = request_id {
            waiting = waiting.request_id(id);
        }
        let waiting = runtime.spawn(waiting.into_future());
        runtime.block_on(is_first_queued.recv()).expect("queued");
        queued.send(()).expect("the test waits");
        is_resumed.recv().expect("the test continues");
        let guard = runtime.block_on(waiting).expect("no panic")?;
        runtime.block_on(guard.unlock(Outcome::default()))
    });
    is_queued.recv().await.expect("queued");
    held.unlock(Outcome::default()).await.expect("unlocked");
    wait_for_lock(&holder, "k", |lock| lock.holders.is_empty()).await;
    resume.send(()).expect("the waiter is paused");
    let unlocked = tokio::task::spawn_blocking(|| waiter.join());
    unlocked.await.expect("joined").expect("no panic")
}

/// Goal: a request that must not wait does not join the queue when it is repeated after a missed grant.
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_try_does_not_wait() {
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    let builder = Client::builder().endpoint(proxy.to_string()).owner("late");
    let late = builder
        .connect_timeout(Duration::from_secs(30))
        .connect()
        .await
        .expect("connected");
    let _opens_session = late.lock("other").await.expect("free");
    let rival = client(address, "rival").await;
    let mut events = rival.watch("k").await.expect("a watch");

    link.send_replace(Link::NoResponses);
    let tried = tokio::spawn(late.lock("k").no_wait().max_hold(Duration::from_secs(1)).into_future());
    until(&mut events, LockEventKind::Expired, "late").await;
    let _held = rival.lock("k").await.expect("free");
    link.send_replace(Link::Open);
    let error = tried.await.expect("no panic").expect_err("held");
    assert_eq!(error.reason(), "WOULD_WAIT");
}

/// Goal: if a lock is lost before its command has started, `ticketlock lock` waits again.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_could_not_start_in_time_waits_again() {
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    let holder = client(address, "holder").await;
    let held = holder.lock("k").await.expect("granted");
    let mut events = holder.watch("k").await.expect("a watch");
    let mut command = tokio::process::Command::from(ticketlock_command());
    // On a busy machine, the short lease may also end while the command runs, which is not the subject of this test.
    command.args([
        "lock",
        "k",
        "--ttl=1s",
        "--on-lost=ignore",
        "--owner=waiter",
        "--endpoint",
    ]);
    let command = command.arg(format!("http://{proxy}")).args(["--", "true"]);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("it starts");
    until(&mut events, LockEventKind::Queued, "waiter").await;
    link.send_replace(Link::NoRequests);
    held.unlock(Outcome::default()).await.expect("unlocked");
    let mut messages = BufReader::new(child.stderr.take().expect("piped")).lines();
    let mut has_waited_again = false;
    while let Some(message) = messages.next_line().await.expect("text") {
        if message.contains("requeuing the request") {
            has_waited_again = true;
            link.send_replace(Link::Open);
        }
    }
    assert!(has_waited_again);
    assert!(child.wait().await.expect("it ends").success());
}

/// Goal: if the network has forgotten a connection, a client that knows several servers opens a new one.
#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_connection_is_replaced() {
    let (proxy, link) = start_proxy(serve().await).await;
    let endpoints = [format!("http://{proxy}"), "http://127.0.0.1:1".to_owned()];
    let client = connect(&endpoints).await;
    let guard = client.lock("k").await.expect("free");
    link.send_replace(Link::Forgotten);
    assert_eq!(
        guard.unlock(Outcome::default()).await.expect("answered"),
        Unlocked::Unlocked
    );
}

/// Goal: if a server was only paused, its clients keep their connections, and with them the locks that need one.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_pause_closes_no_connection() {
    let (proxy, link) = start_proxy(serve().await).await;
    let (other, endpoint) = unresponsive_server().await;
    let endpoints = [format!("http://{proxy}"), endpoint];
    let client = connect(&endpoints).await;
    let guard = client
        .lock("k")
        .on_disconnect(OnDisconnect::Release)
        .await
        .expect("free");
    link.send_replace(Link::NoRequests);
    // The client now looks for a server that responds.
    other.accept().await.expect("asked");
    link.send_replace(Link::Open);
    // By the time that these have connected, the client has received the response to its own new connection.
    for _ in 0..3 {
        self::client(proxy, "later").await;
    }
    assert_eq!(
        guard.unlock(Outcome::default()).await.expect("answered"),
        Unlocked::Unlocked
    );
}

/// The first lease already lasts until the end of `max_hold`, so the missing renewals are not the reason of the loss.
#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_max_hold_is_named_without_a_server() {
    let (proxy, link) = start_proxy(serve().await).await;
    let client = client(proxy, "me").await;
    let lock = client.lock("k").max_hold(Duration::from_secs(4));
    let guard = lock.await.expect("granted");
    link.send_replace(Link::NoResponses);
    assert_eq!(guard.lost().await, LostReason::MaxHold);
}

/// Goal: a lazy client compares the stores of the endpoints that it has when it first connects, on every attempt.
#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_client_rejects_independent_servers() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start_file_server(dir.path(), None).await;
    let (first, second) = (server.address, serve().await);
    let builder = Client::builder().endpoint(format!("127.0.0.1:{}", free_port()));
    let client = builder.connect_lazy().expect("valid");
    client
        .set_endpoints([first.to_string(), second.to_string()])
        .expect("valid");

    for _ in 0..3 {
        let error = client.lock("k").await.expect_err("both servers could grant the lock");
        assert_eq!(error.reason(), "DIFFERENT_STORES", "{error}");
        assert!(!error.is_retryable());
    }

    client.set_endpoints([second.to_string()]).expect("valid");
    let _guard = client.lock("k").await.expect("free");
}
