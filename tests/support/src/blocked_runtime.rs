//! The runtime of an application that does blocking work in its tasks.

use std::sync::mpsc;

use tokio::runtime::{Builder, Runtime};

/// Starts a multi-threaded runtime.
pub fn runtime_with(workers: usize) -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(workers).enable_all().build();
    runtime.expect("a runtime")
}

/// Keeps all workers of a runtime blocked while `meanwhile` runs.
pub fn while_blocked<T>(runtime: &Runtime, meanwhile: impl FnOnce() -> T) -> T {
    let mut blockers = Vec::new();
    for _ in 0..runtime.metrics().num_workers() {
        let (blocker, messages) = mpsc::sync_channel(0);
        runtime.spawn(async move { while messages.recv().is_ok() {} });
        // This returns when the task runs. It then blocks its worker until the sender is dropped.
        blocker.send(()).expect("the task runs");
        blockers.push(blocker);
    }

    let result = meanwhile();
    drop(blockers);
    result
}
