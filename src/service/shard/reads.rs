//! A series of reads that waits for the store only once. Under overload, each wait takes a second or two.

use std::sync::Arc;

use ticketlock_core::types::Time;

use super::state::{Rules, Shard};
use crate::service::context::error::ServiceError;
use crate::sync::oneshot;

/// Invariant: nothing that was read is sent before [`confirm`](Self::confirm) has succeeded (G1).
#[derive(Default)]
#[must_use]
pub(super) struct Reads(Vec<oneshot::Receiver<Result<(), ServiceError>>>);

impl Reads {
    /// Returns what `read` finds in a shard now, although that may not be committed yet.
    pub(super) async fn read<T>(
        &mut self,
        shard: &Arc<Shard>,
        read: impl FnOnce(&Rules, Time) -> T,
    ) -> Result<T, ServiceError> {
        let ((sender, committed), mut value) = (oneshot::channel(), None);
        shard.read(
            |rules, now| value = Some(read(rules, now)),
            |result| drop(sender.send(result.map(drop))),
        );
        self.0.push(committed);
        if value.is_none() {
            // The shard has replied with its error.
            std::mem::take(self).confirm().await?;
        }
        value.ok_or(ServiceError::Bug)
    }

    /// Waits until all that was read is committed.
    pub(super) async fn confirm(self) -> Result<(), ServiceError> {
        for committed in self.0 {
            committed.await.unwrap_or(Err(ServiceError::StoreUnavailable))?;
        }
        Ok(())
    }
}
