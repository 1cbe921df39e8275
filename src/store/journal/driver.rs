//! The interface between the journal and a database or file.

use std::time::Duration;

use super::entry::{EntryHeader, EntryId};
use super::record_format::Unreadable;
use crate::store::maintenance::Maintenance;
use crate::store::roster::TableError;

/// Stores the entries of a journal. An entry can only be appended directly after the newest one.
///
/// A driver for a shared database must pass `check_driver` in `tests/support/src/driver_contract.rs`.
pub trait JournalDriver: Send + Sync + 'static {
    /// Returns the header of the newest entry. The result may be stale, because it only determines how long a standby
    /// waits.
    fn newest(&self) -> impl Future<Output = Result<EntryHeader, DriverError>> + Send;

    /// Like [`newest`](Self::newest), but also returns the digest of the writer's access file, if the entry has one.
    fn newest_with_access(&self) -> impl Future<Output = Result<(EntryHeader, Option<u64>), DriverError>> + Send {
        async { Ok((self.newest().await?, None)) }
    }

    /// The timeout that a standby applies to [`newest`](Self::newest). It must be long enough to try every database
    /// host.
    fn newest_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// True if a new connection may have to wait for slow DNS resolution. A driver cannot fall back to cached addresses
    /// until it has seen its store ID.
    fn may_await_lookup(&self) -> bool {
        false
    }

    /// Appends an entry, provided that `after` is the newest entry. `Ok` means that the entry is as durable as the
    /// store promises.
    fn append(&self, id: EntryId, entry: &[u8], after: EntryId)
    -> impl Future<Output = Result<(), DriverError>> + Send;

    /// Returns the longest lease that may be granted without waiting for fsync, or `None` if the driver fsyncs every
    /// entry.
    fn unsynced_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Like [`append`](Self::append), but need not wait for fsync. Until the next `append`, a power loss may drop this
    /// entry together with all later ones.
    fn append_unsynced(
        &self,
        id: EntryId,
        entry: &[u8],
        after: EntryId,
    ) -> impl Future<Output = Result<(), DriverError>> + Send {
        self.append(id, entry, after)
    }

    /// Starts a background fsync of all entries written so far. Returns false if the caller must make them durable with
    /// [`append`](Self::append) instead, for example because the previous call's fsync has not succeeded yet.
    fn sync_in_background(&self) -> bool {
        false
    }

    /// If acknowledged entries may have been lost before the journal was opened, returns the longest lease that they
    /// can contain.
    fn lost_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Clears the possible data loss that `lost_lease_max` reports. The next [`append`](Self::append) persists this; a
    /// restart before then reports the loss again.
    fn end_doubt(&self) {}

    /// Called on a clean shutdown, after the last entry has been written with [`append`](Self::append).
    fn finish(&self) {}

    /// Returns a page of entries in order, starting at entry number `from`. The page must not be empty if such entries
    /// exist, and must come from one snapshot of the journal. A standby polls while this call is running.
    fn read(&self, from: u64) -> impl Future<Output = Result<Vec<Vec<u8>>, DriverError>> + Send;

    /// Returns a page of the entries that follow `last`. The page is empty unless the same snapshot contains `last`.
    ///
    /// A shared journal must override this, because two of its reads can reach primaries with different histories.
    fn read_after(&self, last: EntryId) -> impl Future<Output = Result<Vec<Vec<u8>>, DriverError>> + Send {
        self.read(last.number + 1)
    }

    /// Deletes the entries numbered below `low`. `because` is the entry that made them obsolete; if it does not exist,
    /// nothing is deleted. Errors are not returned, since a later call deletes the same entries.
    fn trim(&self, low: u64, because: EntryId) -> impl Future<Output = ()> + Send;

    /// True if other servers can use the same journal.
    fn is_shared(&self) -> bool {
        false
    }

    /// Stores the total time during which servers were active, so that [`newest`](Self::newest) returns at least this
    /// value after a crash. Called several times per second if the journal is not shared. A shared journal records the
    /// time in its entries instead.
    fn set_active_time(&self, _active_time: Duration) {}

    /// Reserves space so that locks can still be released after the disk fills up. Returns false if the space cannot be
    /// reserved. `append` falls back to this space when there is no other.
    fn reserve_space(&self) -> bool {
        true
    }

    /// Returns false if `append` had to use the reserved space.
    fn has_reserve(&self) -> bool {
        true
    }

    /// Returns the message that explains [`DriverError::Full`] to operators of this store.
    fn full_reason(&self) -> &'static str {
        "the store is out of disk space"
    }

    /// Returns the results of the driver's background tasks, such as trimming.
    fn maintenance(&self) -> Maintenance {
        Maintenance::default()
    }

    /// The free space for entries in bytes, or `None` if it is unknown.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Lets a simulated journal check the records that a takeover has loaded up to the entry `newest`. `is_warm` is true
    /// if the standby had read some of them in advance.
    fn check_loaded(&self, _newest: &EntryHeader, _is_warm: bool, _compare: CompareWithColdLoad<'_>) {}
}

/// Replays the given entries, from the journal's `low` on, and describes how the result differs from a takeover's.
pub type CompareWithColdLoad<'a> = &'a dyn Fn(&[Vec<u8>]) -> Result<(), String>;

/// An error from a [`JournalDriver`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriverError {
    /// The newest entry is not the expected one, because another server has taken over or the database has lost
    /// entries. Nothing was written.
    #[error("another server has taken over")]
    Taken,
    /// There is no space left. Nothing was written.
    #[error("the disk is full, or the database has reached its quota")]
    Full,
    /// The outcome is unknown: the entry may have been written. The same call can be retried.
    #[error("{0}")]
    Unknown(String),
    /// An entry has a format that this version cannot read.
    #[error("{0}")]
    Newer(String),
    /// Entries are missing or cannot be read.
    #[error("{0}")]
    Damaged(String),
    /// A non-retryable error. If an append fails this way, the server steps down if the store is shared, and must exit
    /// otherwise.
    #[error("{0}")]
    Failed(String),
}

impl Unreadable {
    /// Converts to a `DriverError` whose message includes the entry number.
    pub(super) fn in_entry(mut self, number: u64) -> DriverError {
        self.problem = format!("entry {number}: {}", self.problem);
        self.into()
    }
}

impl From<Unreadable> for DriverError {
    fn from(error: Unreadable) -> Self {
        if error.is_newer {
            Self::Newer(error.problem)
        } else {
            Self::Damaged(error.problem)
        }
    }
}

impl From<DriverError> for TableError {
    fn from(error: DriverError) -> Self {
        match error {
            DriverError::Failed(problem) => Self::Rejected(problem),
            error => Self::Unavailable(error.to_string()),
        }
    }
}
