//! The pause after a crash or a rollback in which the store may have forgotten locks (rules S2 and S3 of
//! `ticketlock-core`).

use std::time::Duration;

use ticketlock_core::types::Time;

use super::Service;
use super::shard::Priority;
use crate::store::Role;
use crate::sync::watch;

/// The interval at which the shards are checked for tickets in doubt, after the pause.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Service {
    /// Returns the rest of the time for which this server grants nothing, because its store may have forgotten locks.
    pub(crate) fn paused_for(&self) -> Option<Duration> {
        let after_crash = *self.shards.context.pause.lock();
        let left = match after_crash {
            Some(pause) => pause.end.since(self.clock().now()),
            None => self.store().pause_after_rollback()?,
        };
        (!left.is_zero()).then_some(left)
    }

    /// Follows the pause after a crash. Until nothing is in doubt any more, a restart begins it again.
    pub(super) async fn follow_pause(self) {
        let context = &self.shards.context;
        let Some(pause) = *context.pause.lock() else { return };
        tracing::warn!(
            duration = ?pause.bound,
            "the store was not stopped cleanly and may have forgotten locks, so nothing is granted until their leases have ended"
        );
        self.end_doubt_after(pause.end).await;
    }

    /// Follows the pause with which each active period on a shared store can begin.
    pub(super) async fn follow_rollbacks(self, mut role: watch::Receiver<Role>) {
        let mut closed = self.shards.context.closed.subscribe();
        loop {
            let follow = async {
                if let Some(duration) = self.store().pause_after_rollback() {
                    tracing::warn!(
                        ?duration,
                        "nothing is granted until the leases of all forgotten locks have ended"
                    );
                    self.end_doubt_after(self.clock().now().after(duration)).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                changed = role.changed() => if changed.is_err() { return },
                () = follow => {}
            }
        }
    }

    /// Tells the store when the pause is over, and nothing is in doubt any more.
    async fn end_doubt_after(&self, pause_end: Time) {
        let context = &self.shards.context;
        context.clock.sleep_until(pause_end).await;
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
