//! What a file store knows about entries that were confirmed before their sync: its own, and those of the previous
//! server.
//!
//! Invariant: the database has a synced mark whenever such an entry may be missing in it, and the witness only names
//! its newest entry if none is. `docs/decisions/syncing-in-the-background.md` explains both.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::witness::Witness;
use crate::store::journal::EntryId;

/// The number of the row with the mark, which sorts behind all entries.
pub(super) const MARK_NUMBER: u64 = i64::MAX.unsigned_abs();

#[derive(Default)]
pub(super) struct Background {
    /// The longest lease that this server confirms before its sync.
    pub(super) unsynced_lease_max: Option<Duration>,
    /// The longest lease in entries that may be lost, until the pause for them is over.
    pub(super) lost_lease_max: Option<Duration>,
    /// The lease that the mark in the database names.
    stored_mark: Option<Duration>,
    witness: Option<Witness>,
}

impl Background {
    /// `stored_mark` and `newest` are what the previous server has left in the database.
    pub(super) fn new(
        database: &Path,
        unsynced_lease_max: Option<Duration>,
        stored_mark: Option<Duration>,
        newest: EntryId,
    ) -> Self {
        if unsynced_lease_max.is_none() && stored_mark.is_none() {
            return Self::default();
        }

        let witness = Witness::open(database).inspect_err(|error| {
            tracing::warn!(%error, "cannot use /dev/shm to distinguish a process crash from a power loss; with --sync \
                background, grants will be paused after both kinds of failure");
        });
        let witness = witness.ok();
        let is_complete = witness.as_ref().is_some_and(|witness| witness.confirms(newest));

        let mut background = Self {
            unsynced_lease_max,
            lost_lease_max: stored_mark.filter(|_| !is_complete),
            stored_mark,
            witness,
        };
        if unsynced_lease_max.is_none() {
            background.remove_witness();
        }
        background
    }

    /// Returns the mark that the database has, and the one that it needs.
    pub(super) fn marks(&self) -> (Option<Duration>, Option<Duration>) {
        (self.stored_mark, self.unsynced_lease_max.max(self.lost_lease_max))
    }

    pub(super) fn set_stored_mark(&mut self, mark: Option<Duration>) {
        self.stored_mark = mark;
    }

    /// Order: call this after an entry was written, and before it is confirmed.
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
