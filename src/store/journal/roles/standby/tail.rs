//! Loads the records for a takeover.

use std::convert::Infallible;
use std::sync::Arc;

use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::EntryHeader;
use crate::store::journal::live_records::LiveRecords;
use crate::store::journal::replay::replay_journal;
use crate::store::journal::writer::Writer;
use crate::sync::watch;

/// Passes the result of each successful poll to the [`Tail`].
pub(super) struct PolledHeaders(watch::Sender<Option<EntryHeader>>);

impl PolledHeaders {
    pub(super) fn report(&self, newest: &EntryHeader) {
        self.0.send_replace(Some(newest.clone()));
    }
}

pub(super) struct Tail<D> {
    driver: Arc<D>,
    may_use_threads: bool,
}

impl<D: JournalDriver> Tail<D> {
    pub(super) fn new(writer: &Writer<D>) -> (Self, PolledHeaders) {
        let tail = Self {
            driver: Arc::clone(&writer.driver),
            may_use_threads: writer.options.has_thread,
        };
        (tail, PolledHeaders(watch::Sender::new(None)))
    }

    /// Runs beside the polls. It has nothing to do, because all entries are read by [`load`](Self::load).
    pub(super) async fn follow(&mut self) -> Infallible {
        std::future::pending().await
    }

    /// Returns the records of the journal up to `newest`.
    pub(super) async fn load(&mut self, newest: &EntryHeader) -> Result<LiveRecords, DriverError> {
        replay_journal(&*self.driver, newest, self.may_use_threads).await
    }
}
