//! Methods kept for backward compatibility with released signatures. Each wraps a newer method that has more options or
//! a richer result. Nothing else in this crate uses them.

use std::time::{Duration, SystemTime};

use crate::{Client, Error, Freeze, FreezeScope, PartitionScope, Promotion};

impl Client {
    /// Freezes a key or prefix: the server grants no new locks on it for `duration`. Current holders keep their locks.
    ///
    /// This replaces an existing freeze of `scope`, but fails if that one expires later. See
    /// [`freeze_and_report`](Self::freeze_and_report) for details.
    ///
    /// If the keyspace is partitioned across servers, only the connected server's keys are frozen. The returned
    /// [`PartitionScope`] lists the other partitions.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw).
    pub async fn freeze(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<(Freeze, Option<PartitionScope>), Error> {
        let no_replace = false;
        let frozen = self.freeze_and_report(scope, duration, no_replace, reason, by).await?;
        Ok((frozen.freeze, frozen.scope))
    }

    /// Changes when a manual hold (a lock that an operator took for a fixed time) expires, like
    /// [`extend_hold_and_report`](Self::extend_hold_and_report). Returns the new expiry time, or `None` if the hold was
    /// not found.
    ///
    /// # Errors
    /// The same errors as [`hold`](Self::hold).
    pub async fn extend_hold(
        &self,
        key: &str,
        ticket: Option<u64>,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<Option<SystemTime>, Error> {
        let extended = self.extend_hold_and_report(key, ticket, duration, reason, by).await?;
        Ok(extended.map(|extended| extended.until))
    }

    /// Releases a manual hold (a lock that an operator took for a fixed time), like
    /// [`release_hold_and_report`](Self::release_hold_and_report). Returns false if the hold was not found.
    ///
    /// # Errors
    /// The same errors as [`hold`](Self::hold).
    pub async fn release_hold(&self, key: &str, ticket: Option<u64>, reason: &str, by: &str) -> Result<bool, Error> {
        Ok(self.release_hold_and_report(key, ticket, reason, by).await?.is_some())
    }

    /// Moves an urgent request to the front of its queue. The requests that it overtakes stay queued. See
    /// [`promote_and_report`](Self::promote_and_report) for details.
    ///
    /// Returns a record of the move and whether the request now holds the lock, or `None` if `ticket` is not waiting
    /// for `key`.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw).
    pub async fn promote(
        &self,
        key: &str,
        ticket: u64,
        reason: &str,
        by: &str,
    ) -> Result<Option<(Promotion, bool)>, Error> {
        let skip_overtaken = false;
        let promoted = self.promote_and_report(key, ticket, skip_overtaken, reason, by).await?;
        Ok(promoted.map(|promoted| (promoted.promotion, promoted.is_held)))
    }
}
