//! Methods that only exist because their signatures are released. Each calls the method that has more options and a
//! larger result. Nothing else in this crate uses them.

use std::time::{Duration, SystemTime};

use crate::{Client, Error, Freeze, FreezeScope, PartitionScope, Promotion};

impl Client {
    /// Stops all grants in a scope, as [`freeze_and_report`](Self::freeze_and_report) does without `no_replace`. The
    /// keys of the `other_partitions` in the result are not frozen.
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

    /// Sets a new end for a lock that was taken by hand, as [`extend_hold_and_report`](Self::extend_hold_and_report)
    /// does. Returns that end, or `None` if the lock was not found.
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

    /// Ends a lock that was taken by hand, as [`release_hold_and_report`](Self::release_hold_and_report) does. Returns
    /// false if the lock was not found.
    ///
    /// # Errors
    /// The same errors as [`hold`](Self::hold).
    pub async fn release_hold(&self, key: &str, ticket: Option<u64>, reason: &str, by: &str) -> Result<bool, Error> {
        Ok(self.release_hold_and_report(key, ticket, reason, by).await?.is_some())
    }

    /// Moves a waiting ticket to the front of its queue, as [`promote_and_report`](Self::promote_and_report) does
    /// without `skip_overtaken`. Returns the promotion, and true if the ticket holds the lock now. Returns `None` if it
    /// does not wait for this key.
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
