//! The circumstances in which a shard is rebuilt from its records.

use core::time::Duration;

use crate::types::{LockSpec, Time, Token};

/// What [`Shard::recover`](crate::Shard::recover) needs to know besides the configuration and the records.
#[derive(Clone, Copy, Debug)]
pub struct Recovery {
    pub now: Time,
    /// The wall-clock time since the Unix epoch, which accounts for downtime. The wall clock may be wrong, so it never
    /// gives a revoke or a freeze more than its original duration.
    pub unix_time: Duration,
    /// Returns the time left on a manual hold according to the wall clock (T8). It never extends the hold.
    pub manual_time_left: fn(&LockSpec) -> Option<Duration>,
    /// Called for each holder of a key whose recovered holders conflict with each other (T4).
    pub on_conflict: fn(&LockSpec, Token),
    pub pause: Option<GrantPause>,
}

impl Recovery {
    /// Returns a recovery without a wall clock or a grant pause.
    #[must_use]
    pub fn at(now: Time) -> Self {
        Self {
            now,
            unix_time: Duration::ZERO,
            manual_time_left: |_| None,
            on_conflict: |_, _| {},
            pause: None,
        }
    }
}

/// Pauses grants after a recovery from a store that may have lost locks (S2).
#[derive(Clone, Copy, Debug)]
pub struct GrantPause {
    /// All lost leases must have expired by then.
    pub end: Time,
    pub loss: Loss,
}

/// What a store may have lost, which determines the recovered tickets that are in doubt (S3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The store was restored from a backup, which may lack later grants. The restored tickets are not in doubt: the
    /// operator chose to return to them.
    Restore,
    /// A power loss may have dropped the steps that did not wait for their fsync.
    Unsynced {
        /// The [`unsynced_lease_max`](crate::Config::unsynced_lease_max) with which the store was written.
        lease_max: Duration,
    },
    /// A database rollback, which can lose any kind of step.
    Rollback,
}
