//! Cancels a callback if one of its locks is lost or about to end, and logs a warning if it keeps running after a loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::stop::Stop;
use crate::client::state::ClientState;
use crate::lock::guard::Guard;
use crate::log::Log;

/// A callback that is still running this long after a loss has probably missed its `Stop` signal.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// Watches one callback's locks for a loss. Drop it when the callback has exited, to suppress the warning.
pub(super) struct LossWatch {
    /// True while the callback is running and no warning has been logged.
    may_warn: Arc<AtomicBool>,
}

impl LossWatch {
    pub(super) fn start(client: &ClientState, guards: &[Arc<Guard>], stop: &Stop) -> Self {
        let watch = Self {
            may_warn: Arc::new(AtomicBool::new(true)),
        };
        for guard in guards {
            guard.status().raise_at_end(Arc::clone(&stop.0));

            let key = guard.key().to_owned();
            let may_warn = Arc::clone(&watch.may_warn);
            let runtime = client.background.handle().clone();
            let log = Arc::clone(&client.transport.log);
            guard.status().on_loss(move || {
                runtime.spawn(warn_later(log, key, may_warn));
            });
        }
        watch
    }
}

impl Drop for LossWatch {
    fn drop(&mut self) {
        self.may_warn.store(false, Ordering::Relaxed);
    }
}

async fn warn_later(log: Log, key: String, may_warn: Arc<AtomicBool>) {
    tokio::time::sleep(WARNING_DELAY).await;
    if may_warn.swap(false, Ordering::Relaxed) {
        log.write(move || {
            tracing::warn!(
                key,
                "callback still running 5s after losing lock {key}; the callback should return when `Stop` fires"
            );
        });
    }
}
