//! Handles to the process's log thread. Code on the runtime that renews leases must log through one, so that a blocked
//! subscriber delays neither renewals nor the loss signal.

use ticketlock_input::log_thread::LogThread;

pub(crate) fn new() -> LogThread {
    LogThread::new(|count| {
        tracing::warn!(
            count,
            "dropped log records because the log was blocked or its thread could not start"
        );
    })
}
