//! A series of reads that waits for the store only once. Under overload, each wait takes a second or two.

use std::sync::Arc;

use ticketlock_core::types::Time;

use super::state::{Rules, Shard};
use crate::status::ApiError;
use crate::sync::oneshot;

/// Invariant: nothing that was read is sent before [`confirm`](Self::confirm) has succeeded (G1).
#[derive(Default)]
#[must_use]
pub(super) struct Reads {
    /// For each read, the result of the commit of what it has found.
    commits: Vec<oneshot::Receiver<Result<(), ApiError>>>,
}

impl Reads {
    /// Returns what `read` finds in a shard now, although that may not be committed yet.
    pub(super) async fn read<T>(
        &mut self,
        shard: &Arc<Shard>,
        read: impl FnOnce(&Rules, Time) -> T,
    ) -> Result<T, ApiError> {
        let (sender, committed) = oneshot::channel();
        let mut value = None;
        shard.read(
            |rules, now| value = Some(read(rules, now)),
            |result| drop(sender.send(result.map(drop))),
        );
        self.commits.push(committed);
        if value.is_none() {
            // The shard is not open and has replied with its error, which `confirm` returns.
            std::mem::take(self).confirm().await?;
        }
        value.ok_or(ApiError::Bug)
    }

    /// Waits until all that was read is committed.
    pub(super) async fn confirm(self) -> Result<(), ApiError> {
        for committed in self.commits {
            committed.await.unwrap_or(Err(ApiError::StoreUnavailable))?;
        }
        Ok(())
    }
}
