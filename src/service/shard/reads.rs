//! Batches a series of shard reads so that the caller waits for the store only once. Under overload, each wait takes a
//! second or two.

use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::types::Time;

use super::state::ShardRunner;
use crate::status::ApiError;
use crate::sync::oneshot;

/// Invariant: the caller must not send any result to a client until [`wait_for_commits`](Self::wait_for_commits) has
/// succeeded (G1).
#[derive(Default)]
#[must_use]
pub(super) struct Reads {
    /// One receiver per read, which resolves once the state that the read saw is committed or the commit fails.
    commits: Vec<oneshot::Receiver<Result<(), ApiError>>>,
}

impl Reads {
    /// Runs `read` on a shard and returns its result immediately, even though the state may not be committed yet.
    pub(super) async fn read<T>(
        &mut self,
        shard: &Arc<ShardRunner>,
        read: impl FnOnce(&Shard, Time) -> T,
    ) -> Result<T, ApiError> {
        let (sender, committed) = oneshot::channel();
        let mut value = None;
        shard.read(
            |rules, now| value = Some(read(rules, now)),
            |result| drop(sender.send(result.map(drop))),
        );
        self.commits.push(committed);
        if value.is_none() {
            // The shard is not open and has replied with its error, which `wait_for_commits` returns.
            std::mem::take(self).wait_for_commits().await?;
        }
        value.ok_or(ApiError::Bug)
    }

    /// Waits until all the state that was read is committed.
    pub(super) async fn wait_for_commits(self) -> Result<(), ApiError> {
        for committed in self.commits {
            committed.await.unwrap_or(Err(ApiError::StoreUnavailable))?;
        }
        Ok(())
    }
}
