//! The client's handle to the process's log thread. Code that runs on the client's runtime or holds a session's mutex
//! must log through it, so that a blocked subscriber delays neither renewals nor the loss signal. Code on the caller's
//! task logs directly.

use std::sync::Arc;

use ticketlock_input::log_thread::LogThread;

/// Shared by a client, its clones and its keyspace partitions.
pub(crate) type Log = Arc<LogThread>;

pub(crate) fn new() -> Log {
    Arc::new(LogThread::new(|count| {
        tracing::warn!(
            count,
            "dropped log records because the log was blocked or its thread could not start"
        );
    }))
}
