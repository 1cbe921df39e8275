//! Tracks whether entries that were acknowledged before their fsync (`--sync background`) may be lost, both for this
//! server and for the previous one.
//!
//! Invariant: whenever such an entry may be missing from the database, the database contains a durable marker
//! (`UnsyncedMarker`). The witness names the database's newest entry only if no such entry is missing.
//! `design/syncing-in-the-background.md` explains both.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::witness::Witness;
use crate::store::journal::EntryId;

#[derive(Default)]
pub(super) struct BackgroundSync {
    /// The longest lease that this server grants without waiting for fsync.
    pub(super) unsynced_lease_max: Option<Duration>,
    /// The longest lease in entries that may have been lost. Cleared once the resulting grant pause is over and no
    /// ticket is in doubt (S3).
    pub(super) lost_lease_max: Option<Duration>,
    /// The lease bound in the database's marker, or `None` if there is no marker.
    stored_marker: Option<Duration>,
    witness: Option<Witness>,
}

impl BackgroundSync {
    /// `stored_marker` and `newest` are the marker and the newest entry that the previous server left in the database.
    pub(super) fn new(
        database: &Path,
        unsynced_lease_max: Option<Duration>,
        stored_marker: Option<Duration>,
        newest: EntryId,
    ) -> Self {
        if unsynced_lease_max.is_none() && stored_marker.is_none() {
            return Self::default();
        }

        let witness = Witness::open(database).inspect_err(|error| {
            tracing::warn!(%error, "cannot use /dev/shm to distinguish a process crash from a power loss; with --sync \
                background, grants will be paused after both kinds of failure");
        });
        let witness = witness.ok();
        let is_complete = witness.as_ref().is_some_and(|witness| witness.proves_complete(newest));

        let mut background = Self {
            unsynced_lease_max,
            lost_lease_max: stored_marker.filter(|_| !is_complete),
            stored_marker,
            witness,
        };
        if unsynced_lease_max.is_none() {
            background.remove_witness();
        }
        background
    }

    /// Returns the marker that the database currently has, and the marker that it should have.
    pub(super) fn markers(&self) -> (Option<Duration>, Option<Duration>) {
        (self.stored_marker, self.unsynced_lease_max.max(self.lost_lease_max))
    }

    pub(super) fn set_stored_marker(&mut self, marker: Option<Duration>) {
        self.stored_marker = marker;
    }

    /// Records an entry in the witness, unless earlier entries may have been lost.
    ///
    /// Order: call this after writing the entry and before acknowledging it.
    pub(super) fn record(&self, id: EntryId) -> io::Result<()> {
        match &self.witness {
            Some(witness) if self.lost_lease_max.is_none() => witness.record(id),
            _ => Ok(()),
        }
    }

    pub(super) fn remove_witness(&mut self) {
        if let Some(witness) = self.witness.take() {
            witness.remove();
        }
    }
}
