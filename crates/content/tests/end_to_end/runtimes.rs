//! Nodes that are used from more than one tokio runtime, or from a runtime whose threads are blocked.

use std::fs::File;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use test_support::wait::wait_until_async;
use tokio::runtime::{Builder, Runtime};

use crate::environment::{TEST_TIMEOUT, TestEnvironment, content, key, pull, write};

fn runtime(worker_threads: usize) -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(worker_threads).enable_all().build();
    runtime.expect("a runtime")
}

/// Goal: a node can be used in a second runtime after the runtime of its first call has ended.
#[test]
fn node_works_in_several_runtimes() {
    let server = runtime(2);
    let env = server.block_on(TestEnvironment::new());
    let mut config = env.config("node-a");
    config.request_timeout = Duration::from_secs(20);
    let node = env.builder_with(config).open().expect("opened");
    for id in ["first", "second"] {
        runtime(1).block_on(pull(&node, id, b"content"));
        assert!(content(&node, id).is_some());
    }
}

/// Goal: a lock is renewed even if a download blocks all threads of the application's runtime.
#[test]
fn blocked_threads_do_not_prevent_renewals() {
    let (server, application) = (runtime(2), runtime(1));
    let env = server.block_on(TestEnvironment::new());
    let mut config = env.config("node-a");
    config.ttl = Some(Duration::from_secs(3));
    let node = env.builder_with(config).open().expect("opened");
    let mut writer = application.block_on(node.pull("r").open()).expect("opened");
    let (unblock, download) = std::sync::mpsc::channel::<()>();
    let (started, is_blocked) = std::sync::mpsc::channel();
    application.spawn(async move {
        started.send(()).expect("the test waits");
        // Returns an error when the sender is dropped.
        download.recv()
    });
    is_blocked.recv().expect("the task runs");
    let client = server.block_on(env.client());
    let (mut renewals, mut previous) = (0, Duration::MAX);
    server.block_on(wait_until_async("the lock is renewed three times", async || {
        let lock = client.get(&key("r")).await.expect("answered");
        let left = lock.holders.first().expect("the lock must not be lost").lease_left;
        renewals += usize::from(left > previous);
        previous = left;
        renewals == 3
    }));
    drop(unblock);
    application.block_on(write(&mut writer, b"content"));
}

/// Goal: a process that was stopped while it changed the counts does not block a pull for longer than its timeout, and
/// does not prevent the program from ending.
#[test]
fn stopped_process_does_not_block_other_pulls() {
    let server = runtime(2);
    let env = server.block_on(TestEnvironment::new());
    server.block_on(pull(&env.node("node-a"), "r", b"content"));
    let mut config = env.config("node-b");
    config.request_timeout = Duration::from_secs(3);
    let node = env.builder_with(config).open().expect("opened");
    let application = runtime(1);
    // The lock belongs to this open file. A stopped process keeps it in the same way.
    let stopped = File::open(env.directory.path().join("counts/lock")).expect("an existing file");
    flock(&stopped, FlockOperation::LockExclusive).expect("locked");
    let pulling = application.block_on(async { tokio::time::timeout(TEST_TIMEOUT, node.pull("r").open()).await });
    let error = pulling
        .expect("the call ends before the test's timeout")
        .expect_err("locked");
    assert!(error.to_string().contains("counts/lock"), "{error}");
    // This waits for the threads of the runtime.
    drop(application);
    drop(stopped);
    assert!(server.block_on(node.pull("r").open()).expect("opened").is_skipped());
}

/// Goal: closing a writer does not wait for an unreachable server for longer than the timeout.
#[test]
fn unreachable_server_does_not_block_close() {
    let (server, application) = (runtime(2), runtime(1));
    let env = server.block_on(TestEnvironment::new());
    let mut config = env.config("node-a");
    config.request_timeout = Duration::from_secs(5);
    let node = env.builder_with(config).open().expect("opened");
    let writer = application.block_on(node.pull("r").open()).expect("opened");
    // This also closes the server's connections.
    drop(server);
    let closing = application.block_on(async { tokio::time::timeout(TEST_TIMEOUT, writer.close()).await });
    closing.expect("closed before the test's timeout").expect("closed");
    env.check_no_partial();
}
