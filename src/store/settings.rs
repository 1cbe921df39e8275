//! The server settings that a store persists. They do not belong to a shard, so they are written with heartbeats.

use std::collections::BTreeMap;

use crate::sync::Mutex;

/// Maps each monitored job's key to the Unix time, in seconds, at which it was added to the list.
pub(super) type ListingTimes = BTreeMap<String, u64>;

/// The settings that a server shares with its store. The memory store persists none of them.
#[derive(Default)]
pub struct StoredSettings {
    /// The digest of this server's access file. `None` until the server reports it.
    pub(super) access_digest: Mutex<Option<u64>>,
    /// The monitored jobs in this server's configuration. `None` until the server reports them.
    pub(super) configured_jobs: Mutex<Option<ListingTimes>>,
    /// The monitored jobs in the journal.
    pub(super) stored_jobs: Mutex<ListingTimes>,
}

impl StoredSettings {
    /// Sets the digest of this server's access file, so that a standby can warn if the active server's file differs.
    pub(crate) fn set_access_digest(&self, digest: u64) {
        *self.access_digest.lock() = Some(digest);
    }

    /// Sets the monitored jobs, each with the time at which this server started monitoring it. Keys that are already
    /// stored keep their timestamps.
    pub(crate) fn set_monitored_jobs(&self, listed_at: ListingTimes) {
        *self.configured_jobs.lock() = Some(listed_at);
    }

    /// Returns the persisted Unix time in seconds at which monitoring of this job started.
    pub(crate) fn monitored_since(&self, key: &str) -> Option<u64> {
        self.stored_jobs.lock().get(key).copied()
    }
}
