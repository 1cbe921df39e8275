//! The interface between the journal and a database or file.

use std::time::Duration;

use super::entry::{EntryHeader, EntryId};
use super::record_format::Unreadable;
use crate::store::maintenance::Maintenance;

/// Stores the entries of a journal. An entry can only be appended directly after the newest one.
pub trait JournalDriver: Send + Sync + 'static {
    /// Returns the header of the newest entry. It may be outdated, because it only decides how long a standby server
    /// waits.
    fn newest(&self) -> impl Future<Output = Result<EntryHeader, DriverError>> + Send;

    /// As [`newest`](Self::newest), but also returns the digest of the writer's access file, if the entry has one.
    #[doc(hidden)]
    fn newest_with_access(&self) -> impl Future<Output = Result<(EntryHeader, Option<u64>), DriverError>> + Send {
        async { Ok((self.newest().await?, None)) }
    }

    /// The time for which a standby server waits for [`newest`](Self::newest). It must suffice to try all hosts of the
    /// database.
    fn newest_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// True if a new connection would have to wait for a slow lookup, because the driver has not seen its store yet.
    #[doc(hidden)]
    fn may_await_lookup(&self) -> bool {
        false
    }

    /// Appends an entry if `after` is the newest one. `Ok` means that the entry is as durable as the store promises.
    fn append(&self, id: EntryId, entry: &[u8], after: EntryId)
    -> impl Future<Output = Result<(), DriverError>> + Send;

    /// Returns the longest lease that may be confirmed before its sync, or `None` if the driver syncs each entry.
    #[doc(hidden)]
    fn unsynced_lease_max(&self) -> Option<Duration> {
        None
    }

    /// As [`append`](Self::append), but until the next call of that, a power loss may remove the entry together with
    /// all later ones.
    #[doc(hidden)]
    fn append_unsynced(
        &self,
        id: EntryId,
        entry: &[u8],
        after: EntryId,
    ) -> impl Future<Output = Result<(), DriverError>> + Send {
        self.append(id, entry, after)
    }

    /// Starts to sync all entries so far, without waiting. Returns false if the caller has to sync them with
    /// [`append`](Self::append), for example because the sync of the previous call has not succeeded yet.
    #[doc(hidden)]
    fn sync_in_background(&self) -> bool {
        false
    }

    /// If confirmed entries may have been lost before the journal was opened, returns the longest lease in them.
    #[doc(hidden)]
    fn lost_lease_max(&self) -> Option<Duration> {
        None
    }

    /// Stops reporting the lost entries, from the next [`append`](Self::append) on. Until then, they also count after a
    /// restart.
    #[doc(hidden)]
    fn end_doubt(&self) {}

    /// Called after the last entry was appended with [`append`](Self::append), if the server stops cleanly.
    #[doc(hidden)]
    fn finish(&self) {}

    /// Returns some of the entries from this number on, in their order; at least one if there is any.
    fn read(&self, from: u64) -> impl Future<Output = Result<Vec<Vec<u8>>, DriverError>> + Send;

    /// Deletes the entries with smaller numbers than `low`. Does nothing if the entry `because`, which made them
    /// unnecessary, does not exist. It returns no error, because a later call deletes the entries.
    fn trim(&self, low: u64, because: EntryId) -> impl Future<Output = ()> + Send;

    /// True if other servers can use the same journal.
    fn is_shared(&self) -> bool {
        false
    }

    /// Keeps the total time in which servers were active, so that [`newest`](Self::newest) returns at least this value
    /// after a crash. Called several times per second if the journal is not shared. Otherwise, the entries contain it.
    fn set_active_time(&self, _active_time: Duration) {}

    /// Reserves space, so that locks can still be released after the disk is full. Returns false if that is not
    /// possible. `append` uses this space if there is no other.
    fn reserve_space(&self) -> bool {
        true
    }

    /// Returns false if `append` had to use the reserved space.
    fn has_reserve(&self) -> bool {
        true
    }

    /// Tells operators what [`DriverError::Full`] means for this store.
    #[doc(hidden)]
    fn full_reason(&self) -> &'static str {
        "the store is out of disk space"
    }

    /// Returns the results of the driver's background tasks, such as trimming.
    #[doc(hidden)]
    fn maintenance(&self) -> Maintenance {
        Maintenance::default()
    }

    /// The free space for entries in bytes, or `None` if it is unknown.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// The error of a [`JournalDriver`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DriverError {
    /// The newest entry is a different one, because another server has taken over. Nothing was written.
    #[error("another server has taken over")]
    Taken,
    /// There is no space left. Nothing was written.
    #[error("the disk is full, or the database has reached its quota")]
    Full,
    /// The entry may have been written. The same call can be repeated.
    #[error("{0}")]
    Unknown(String),
    /// An entry has a format that this version cannot read.
    #[error("{0}")]
    Newer(String),
    /// Entries are missing or cannot be read.
    #[error("{0}")]
    Damaged(String),
    /// The store cannot be used any more, and the server must end.
    #[error("{0}")]
    Failed(String),
}

impl Unreadable {
    /// Adds the number of the entry, and converts the error.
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
