//! The grant pause after a crash, rollback or restore in which the store may have lost locks (rules S2 and S3 of
//! `ticketlock-core`).

use std::time::Duration;

use futures_util::future::try_join_all;

use super::Service;
use super::shard::Priority;
use crate::status::ApiError;
use crate::store::Role;
use crate::sync::watch;

/// How often the server checks whether the pause has ended and, after that, whether any ticket is still in doubt.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Service {
    /// Returns the time left in the grant pause, or `None` if grants are not paused.
    pub(crate) fn paused_for(&self) -> Option<Duration> {
        let after_crash = *self.shards.context.pause.lock();
        let after_crash = after_crash.map(|pause| pause.end.since(self.clock().now()));
        let left = after_crash.max(self.store().pause().map(|pause| pause.left))?;
        (!left.is_zero()).then_some(left)
    }

    /// Ends the pause early, for an operator who has stopped the holders of the lost locks. Returns the time that was
    /// left, or `None` if grants were not paused.
    pub(crate) async fn end_pause(&self) -> Result<Option<Duration>, ApiError> {
        self.require_active()?;
        let left = self.paused_for();
        if left.is_some() {
            let stored = self.store().end_pause().await;
            stored.map_err(|error| ApiError::from(&error))?;
            if let Some(pause) = &mut *self.shards.context.pause.lock() {
                pause.end = self.clock().now();
            }
        }
        // Do this even if grants were not paused: waiting for the store proves that this server is still active (J1).
        let has_doubts = self.resume_grants().await?;
        if left.is_some() && !has_doubts {
            self.end_doubt();
        }
        Ok(left)
    }

    /// Background task that logs and waits out the pause with which a file store starts after a crash or a restore. As
    /// long as anything is still in doubt after a crash, a restart starts that pause over.
    pub(super) async fn follow_pause(self) {
        let after_crash = *self.shards.context.pause.lock();
        if let Some(pause) = after_crash {
            tracing::warn!(
                duration = ?pause.bound,
                "grants are paused because the store was not shut down cleanly and may have lost locks; grants resume \
                 once the leases of those locks have expired"
            );
        } else if self.store().info().role().is_none()
            && let Some(pause) = self.store().pause()
        {
            log_stored_pause(pause.left);
        } else {
            return;
        }
        self.end_doubt_after_pause().await;
    }

    /// Background task that handles the pause after a rollback or restore. On a shared store, such a pause can start
    /// each time this server becomes active.
    pub(super) async fn follow_rollbacks(self, mut role: watch::Receiver<Role>) {
        let mut closed = self.shards.context.closed.subscribe();
        loop {
            let follow = async {
                if let Some(pause) = self.store().pause() {
                    log_stored_pause(pause.left);
                    self.end_doubt_after_pause().await;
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

    /// Waits out the pause, resumes grants, and notifies the store once no ticket is in doubt.
    async fn end_doubt_after_pause(&self) {
        let context = &self.shards.context;
        let started = context.clock.now();
        let was_paused = self.paused_for().is_some();
        // Poll, because an operator can end the pause at any time. The operator may also disconnect before that call
        // reaches the shards, so resume grants here too.
        while self.paused_for().is_some() || self.resume_grants().await.is_err() {
            if context.is_closed() {
                return;
            }
            context.clock.sleep(CHECK_INTERVAL).await;
        }
        if was_paused {
            tracing::info!(duration = ?context.clock.now().since(started), "grants resumed");
        }

        for shard in self.shards.iter() {
            while shard.read_and_wait(Priority::High, |rules, _| rules.has_doubts()).await != Ok(false) {
                if context.is_closed() {
                    return;
                }
                context.clock.sleep(CHECK_INTERVAL).await;
            }
        }
        self.end_doubt();
    }

    /// Tells all shards that the pause is over. Returns true if any shard still has tickets in doubt.
    async fn resume_grants(&self) -> Result<bool, ApiError> {
        let changes = self.shards.iter().map(|shard| {
            shard.change_and_wait(|rules, now, steps| {
                // Check again: another rollback may have reloaded the shard and started a new pause.
                if self.paused_for().is_none() {
                    rules.end_pause(now, steps);
                }
                rules.has_doubts()
            })
        });
        let doubts = try_join_all(Vec::from_iter(changes)).await?;
        Ok(doubts.contains(&true))
    }

    fn end_doubt(&self) {
        *self.shards.context.pause.lock() = None;
        self.store().end_doubt();
    }
}

fn log_stored_pause(duration: Duration) {
    if !duration.is_zero() {
        tracing::warn!(
            ?duration,
            "grants are paused because the store was restored from a backup or lost locks that may still be in use; to \
             resume before their leases expire, stop the holders of those locks and run \
             `ticketlock end-pause --reason TEXT`"
        );
    }
}
