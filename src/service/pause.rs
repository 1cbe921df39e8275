//! The pause after a crash in which the store may have forgotten locks (rules S2 and S3 of `ticketlock-core`).

use std::time::Duration;

use super::Service;
use super::shard::Priority;

/// The interval at which the shards are checked for tickets in doubt, after the pause.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Service {
    /// Returns the rest of the time for which this server grants nothing, because its store may have forgotten locks.
    pub(crate) fn paused_for(&self) -> Option<Duration> {
        let pause = (*self.shards.context.pause.lock())?;
        let left = pause.end.since(self.clock().now());
        (!left.is_zero()).then_some(left)
    }

    /// Tells the store when nothing is in doubt any more. Until then, a restart begins the pause again.
    pub(super) async fn follow_pause(self) {
        let context = &self.shards.context;
        let Some(pause) = *context.pause.lock() else { return };
        tracing::warn!(
            duration = ?pause.bound,
            "the store was not stopped cleanly and may have forgotten locks, so nothing is granted until their leases have ended"
        );
        context.clock.sleep_until(pause.end).await;
        tracing::info!("the leases of all forgotten locks have ended, so locks are granted again");
        for shard in self.shards.iter() {
            while shard.read_and_wait(Priority::High, |rules, _| rules.has_doubts()).await != Ok(false) {
                if context.is_closed() {
                    return;
                }
                context.clock.sleep(CHECK_INTERVAL).await;
            }
        }
        *context.pause.lock() = None;
        context.store.end_doubt();
    }
}
