//! The server settings that a store persists. They do not belong to a shard. Invitations are committed on request, and
//! the others are written with heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::sync::{AtomicBool, Mutex, Ordering};

/// Maps each monitored job's key to the Unix time, in seconds, at which it was added to the list.
pub(super) type ListingTimes = BTreeMap<String, u64>;

/// The invitations and removals in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredAccess {
    /// The number of changes so far.
    pub(crate) version: u64,
    /// The entries, which only the `access` module interprets.
    pub(crate) content: Arc<str>,
    /// True if the latest change has moved the entries into the access file.
    pub(crate) is_exported: bool,
}

impl StoredAccess {
    /// Returns true if a server that only has the access file may admit different clients.
    #[must_use]
    pub fn needs_export(&self) -> bool {
        self.version > 0 && !self.is_exported
    }
}

#[derive(Default)]
struct PublishedAccess {
    /// `None` until the journal has been read.
    latest: Option<StoredAccess>,
    /// How often `latest` was read from the journal or committed.
    reads: u64,
    follower: Option<AccessFollower>,
}

type AccessFollower = Box<dyn Fn(&StoredAccess) + Send>;

/// The signing keys of the JWT issuers that a server trusts, in an encoding of its choice.
pub(crate) trait IssuerKeys: Send + Sync {
    /// Adopts the stored keys that are not older than the server's own.
    fn merge_stored(&self, content: &str);

    /// Returns what the store should contain while this server is active.
    fn to_store(&self) -> String;
}

#[derive(Default)]
struct PublishedKeys {
    /// As last read from the journal.
    content: String,
    server: Option<Arc<dyn IssuerKeys>>,
}

/// The settings that a server shares with its store. The memory store persists none of them.
#[derive(Default)]
pub struct StoredSettings {
    /// The digest of the tokens and rules that this server enforces. `None` until the server reports it.
    pub(super) access_digest: Mutex<Option<u64>>,
    /// True while this standby's digest differs from the active server's.
    pub(super) access_differs: AtomicBool,
    access: Mutex<PublishedAccess>,
    keys: Mutex<PublishedKeys>,
    /// The monitored jobs in this server's configuration. `None` until the server reports them.
    pub(super) configured_jobs: Mutex<Option<ListingTimes>>,
    /// The monitored jobs in the journal.
    pub(super) stored_jobs: Mutex<ListingTimes>,
}

impl StoredSettings {
    /// Returns the committed invitations and removals, or `None` if this server has not read the journal yet.
    pub(crate) fn access(&self) -> Option<StoredAccess> {
        self.access.lock().latest.clone()
    }

    /// Returns a number that increases each time this standby has caught up with a poll of the journal.
    pub(crate) fn access_reads(&self) -> u64 {
        self.access.lock().reads
    }

    /// Passes the current and each later version of the invitations and removals to `follower`.
    ///
    /// Order: the journal writer calls it before it reports a change as committed or this server as active.
    pub(crate) fn follow_access(&self, follower: impl Fn(&StoredAccess) + Send + 'static) {
        let mut published = self.access.lock();
        if let Some(latest) = &published.latest {
            follower(latest);
        }
        published.follower = Some(Box::new(follower));
    }

    pub(super) fn publish_access(&self, access: &StoredAccess) {
        let mut published = self.access.lock();
        published.reads += 1;
        if published.latest.as_ref() == Some(access) {
            return;
        }
        if let Some(earlier) = &published.latest
            && earlier.needs_export()
            && earlier.version >= access.version
        {
            tracing::error!(
                "the store has lost invitations or removals, because the database lost data or version 0.13 was \
                 active; check `ticketlock invite --list`, and repeat the missing changes"
            );
        }

        if let Some(follower) = &published.follower {
            follower(access);
        }
        published.latest = Some(access.clone());
    }

    /// Keeps the server's keys and the stored ones in sync from now on.
    ///
    /// Order: the server gets the stored keys before it is asked for its own, so a restart cannot erase them.
    pub(crate) fn share_keys(&self, server: Arc<dyn IssuerKeys>) {
        let mut published = self.keys.lock();
        server.merge_stored(&published.content);
        published.server = Some(server);
    }

    pub(super) fn publish_keys(&self, content: &str) {
        let mut published = self.keys.lock();
        if published.content == content {
            return;
        }
        content.clone_into(&mut published.content);
        if let Some(server) = &published.server {
            server.merge_stored(content);
        }
    }

    /// Returns `None` if the server has no access file, or has not loaded it yet.
    pub(super) fn keys_to_store(&self) -> Option<String> {
        Some(self.keys.lock().server.as_ref()?.to_store())
    }

    /// Returns true if this standby enforces other tokens or rules than the active server.
    pub(crate) fn access_differs(&self) -> bool {
        self.access_differs.load(Ordering::Relaxed)
    }

    /// Sets the digest of this server's tokens and rules, so that a standby can warn if the active server's differ.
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
