//! Goal: after a kill, a server with 100,000 locks in its store recovers all of them and is ready within two seconds.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::cli_server::ServerProcess;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{Clock, IdSource, NoObserver, Service};
use ticketlock::internals::store::file;
use ticketlock_core::command::{LockRequest, TryReply};
use ticketlock_core::types::{LockSpec, OnDisconnect};
use tokio::task::JoinSet;

const LOCKS: usize = 100_000;
/// Tasks that acquire the locks concurrently, so that many changes share a commit.
const TASKS: usize = 500;
/// A server without optimisations is several times slower. `make soak` runs this test with a release build.
const READY_WITHIN: Duration = Duration::from_secs(if cfg!(debug_assertions) { 10 } else { 2 });

/// Requests a lock that only ends with its lease, so that it needs no connection.
fn request(key: String) -> LockRequest {
    LockRequest::new(
        LockSpec {
            on_disconnect: OnDisconnect::Lease,
            ..LockSpec::exclusive(key, "me")
        },
        Duration::from_secs(600),
    )
}

/// Acquires all locks in this process, and does not release them.
async fn acquire_locks(dir: &std::path::Path) {
    let config = Arc::new(ServerConfig::default());
    let (clock, ids) = (Clock::new(), IdSource::seeded(1));
    let store = file::open(dir, config.shards, None, clock, &ids)
        .await
        .expect("a new store");
    let service = Service::start(Arc::new(store), config, clock, ids, Arc::new(NoObserver));
    let service = service.await.expect("it starts");
    let mut tasks = JoinSet::new();
    for first in 0..TASKS {
        let service = service.clone();
        tasks.spawn(async move {
            for number in (first..LOCKS).step_by(TASKS) {
                let result = service.try_lock(request(format!("locks/{number:06}"))).await;
                assert!(matches!(result, Ok(TryReply::Granted(_))), "{result:?}");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    service.shutdown(Duration::from_secs(10)).await;
}

#[test]
fn a_hundred_thousand_locks_are_recovered_in_two_seconds() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(acquire_locks(&path));
    drop(runtime);
    let store = format!("file:{}", path.display());
    // Dropping this server kills it, so that the measured start is a recovery, not a start after a graceful shutdown.
    drop(ServerProcess::start_with(&store, "127.0.0.1:0"));
    let started = Instant::now();
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let recovery_time = started.elapsed();
    eprintln!("ready after {recovery_time:?}");
    let listed = server.run(&["ls", "locks/", "-o", "json"]);
    let lines = listed.stdout.iter().filter(|byte| **byte == b'\n').count();
    assert_eq!(lines, LOCKS, "some locks are missing");
    assert!(recovery_time < READY_WITHIN, "ready after {recovery_time:?}");
}
