//! Goal: the client does not depend on what the application does with its runtime.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use test_support::blocked_runtime::{runtime_with, while_blocked};
use test_support::server::{connect, serve};
use test_support::{PATIENCE, side_by_side};
use ticketlock::Embedded;
use ticketlock_client::{Client, ClientBuilder, OnDisconnect, Outcome, Unlocked};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::mpsc;

/// A renewal may be late by two seconds before this lease ends.
const TTL: Duration = Duration::from_secs(3);

/// Nine servers start at the same time, which takes long on a busy machine.
async fn connect_patiently(builder: ClientBuilder, owner: &str) -> Client {
    let builder = builder.owner(owner).connect_timeout(PATIENCE);
    builder.connect().await.expect("connected")
}

/// Returns a client that only runs inside `block_on` of the returned runtime.
fn connect_on_this_thread(address: SocketAddr) -> (Runtime, Client) {
    let application = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let builder = Client::builder().runtime(application.handle().clone());
    let connecting = builder.endpoint(address.to_string()).connect();
    let client = application.block_on(connecting).expect("connected");
    (application, client)
}

#[test]
fn blocked_workers_lose_no_lock() {
    side_by_side([1, 2, 8], |workers| {
        let server = runtime_with(1);
        let address = server.block_on(serve());
        let application = runtime_with(workers);
        let guards = application.block_on(async {
            let remote = || Client::builder().endpoint(address.to_string());
            let embedded = Embedded::memory().await.expect("a server").client();
            let elsewhere = Client::builder().endpoint(serve().await.to_string());
            let moved = connect_patiently(elsewhere, "moved").await;
            moved.set_endpoints([address.to_string()]).expect("valid");

            let mut guards = Vec::new();
            for client in [
                connect_patiently(remote(), "session").await,
                connect_patiently(remote().plain_streams(true), "plain").await,
                connect_patiently(embedded, "embedded").await,
                moved,
            ] {
                guards.push(client.lock(client.owner()).ttl(TTL).await.expect("free"));
                for policy in [OnDisconnect::Release, OnDisconnect::Lease] {
                    let lock = client.lock(format!("{}/{policy:?}", client.owner()));
                    guards.push(lock.ttl(TTL).on_disconnect(policy).await.expect("free"));
                }
            }
            guards
        });

        let rival = async { connect(address, "rival").await.lock("session").wait(3 * TTL).await };
        let refused = while_blocked(&application, || server.block_on(rival));
        let error = refused.expect_err("held for three leases");
        // The client ends the wait itself if the server is more than half a second late.
        assert!(["WAIT_TIMEOUT", "NO_ANSWER"].contains(&error.reason()), "{error}");

        for guard in guards {
            assert!(guard.is_held(), "{guard:?} with {workers} workers");
            let unlocked = application.block_on(guard.unlock(Outcome::success()));
            assert_eq!(unlocked.expect("a response"), Unlocked::Unlocked);
        }
    });
}

#[test]
fn a_panic_leaves_with_lock_only_after_the_unlock() {
    let server = runtime_with(1);
    let address = server.block_on(serve());
    // The client stands still as soon as the panic leaves `block_on`, as if its process had ended.
    let (application, client) = connect_on_this_thread(address);

    let work = client.with_lock::<()>(client.lock("k"), async |_| resume_unwind(Box::new("a bug")));
    let panic = catch_unwind(AssertUnwindSafe(|| application.block_on(work))).expect_err("passed on");
    assert_eq!(panic.downcast_ref(), Some(&"a bug"));

    let rival = async { connect(address, "rival").await.try_lock("k").await };
    drop(server.block_on(rival).expect("free"));
}

#[test]
fn a_stall_beyond_the_lease_is_not_confirmed() {
    let server = runtime_with(1);
    let address = server.block_on(serve());
    // The client stands still between the calls of `block_on`, as if its process had stalled.
    let (application, client) = connect_on_this_thread(address);
    let guard = application.block_on(async { client.lock("k").ttl(TTL).await.expect("free") });

    let rival = async { connect(address, "rival").await.lock("k").await };
    let _successor = server.block_on(rival).expect("granted after the lease");
    assert!(application.block_on(guard.confirmed()).is_err());
}

#[test]
fn an_embedded_server_frees_its_directory_when_the_runtime_ends() {
    let dir = tempfile::tempdir().expect("a directory");
    for _ in 0..3 {
        let server = runtime_with(2).block_on(Embedded::file(dir.path()));
        assert!(server.expect("the directory is free").has_stopped());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_outlives_its_client() {
    let address = serve().await;
    let mut events = connect(address, "watcher").await.watch("k").await.expect("a watch");
    let holder = connect(address, "holder").await;
    for _ in 0..5 {
        drop(holder.lock("k").await.expect("granted"));
        events.next().await.expect("still open").expect("an event");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clients_share_their_threads() {
    let address = serve().await;
    let mut clients = Vec::new();
    for _ in 0..40 {
        clients.push(connect(address, "one of many").await);
    }

    let mut threads = std::collections::HashSet::new();
    for client in &clients {
        let thread = client.runtime().spawn(async { std::thread::current().id() });
        threads.insert(thread.await.expect("no panic"));
    }
    assert!(threads.len() <= 16, "{threads:?}");
}

#[tokio::test]
async fn a_callback_spawns_its_tasks_in_the_runtime_of_the_application() {
    let client = connect(serve().await, "me").await;
    let _held = client.on_behalf_of("other").lock("k").await.expect("free");
    let (report, mut reports) = mpsc::unbounded_channel();
    let waiting = client.lock("k").on_queued(move |_| {
        let _ = report.send(Handle::current().runtime_flavor());
    });
    tokio::spawn(waiting.into_future());
    assert_eq!(reports.recv().await, Some(RuntimeFlavor::CurrentThread));
}
