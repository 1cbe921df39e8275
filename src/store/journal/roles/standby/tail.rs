//! Keeps a standby warm: replays the journal while the active server writes it, so that a takeover only reads the rest.
//!
//! The tail runs beside the polls, and is abandoned when a takeover starts or the store is closed. So it delays neither,
//! however slow its reads are. `replay` ensures that the records equal those of a cold start (J12).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::EntryHeader;
use crate::store::journal::live_records::LiveRecords;
use crate::store::journal::replay::{CaughtUp, Replay, compare_with_cold_load};
use crate::store::journal::rollback::LostCopy;
use crate::store::journal::status::WriterStatus;
use crate::store::journal::writer::Writer;
use crate::store::settings::StoredSettings;
use crate::sync::{Ordering, watch};
use crate::system::clock::Clock;

/// A standby has caught up if it reaches a polled entry within this time.
const CAUGHT_UP_LAG: Duration = Duration::from_secs(1);
/// A standby stays ready for this long after the start of a round that has succeeded.
const READY_TIME: Duration = Duration::from_secs(2);
/// A standby warns once it has not caught up in this many rounds and for [`BEHIND_TIME`].
const BEHIND_ROUNDS: u32 = 5;
const BEHIND_TIME: Duration = Duration::from_secs(10);
/// The delay after a failed round. It doubles with each further failure, because a retry may read the whole journal.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(25);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Passes the result of each successful poll to the [`Tail`].
pub(super) struct PolledHeaders(watch::Sender<Option<EntryHeader>>);

impl PolledHeaders {
    pub(super) fn report(&self, newest: &EntryHeader) {
        self.0.send_replace(Some(newest.clone()));
    }
}

pub(super) struct Tail<D> {
    driver: Arc<D>,
    status: Arc<WriterStatus>,
    settings: Arc<StoredSettings>,
    clock: Clock,
    polled: watch::Receiver<Option<EntryHeader>>,
    replay: Replay,
    /// What the copy contained before a rollback, until another server has taken over.
    pub(super) lost_copy: Option<LostCopy>,
    /// True if the latest round only had to read the entries that the copy lacked.
    is_warm: bool,
    /// How many rounds in a row have failed.
    failures: u32,
    lag: LagLog,
}

impl<D: JournalDriver> Tail<D> {
    pub(super) fn new(writer: &Writer<D>) -> (Self, PolledHeaders) {
        let (sender, polled) = watch::channel(None);
        let tail = Self {
            driver: Arc::clone(&writer.driver),
            status: Arc::clone(&writer.status),
            settings: Arc::clone(&writer.settings),
            clock: writer.clock,
            polled,
            replay: Replay::new(writer.options.has_thread),
            lost_copy: None,
            is_warm: false,
            failures: 0,
            lag: LagLog::default(),
        };
        (tail, PolledHeaders(sender))
    }

    /// Catches up with the latest polled header, in one round after the other. Dropping the future keeps the progress.
    pub(super) async fn follow(&mut self) -> Infallible {
        while self.polled.changed().await.is_ok() {
            let Some(target) = self.polled.borrow_and_update().clone() else {
                continue;
            };
            let started = self.clock.now();
            let result = self.catch_up(&target).await;
            self.lag.record(&result, started, self.clock.now());

            if result.is_ok() {
                self.failures = 0;
                self.report_ready_until(started.after(READY_TIME));
                if let Some((live, _)) = self.replay.copy().await {
                    self.settings.publish_keys(&live.keys.content);
                    self.settings.publish_access(&live.access.value);
                }
            } else {
                let delay = RETRY_DELAY_MIN.saturating_mul(2u32.saturating_pow(self.failures));
                self.failures = self.failures.saturating_add(1);
                self.clock.sleep(delay.min(RETRY_DELAY_MAX)).await;
                // Wait for a fresh header. The entries from an older one's `low` on may have been trimmed.
                self.polled.mark_unchanged();
            }
        }
        std::future::pending().await
    }

    fn report_ready_until(&self, end: Time) {
        *self.status.standby.caught_up_until.lock() = end;
        if self.clock.now() < end {
            self.status.has_loaded.store(true, Ordering::Relaxed);
        }
    }

    /// Reads what the copy lacks up to `before`, the entry that this server's takeover follows.
    pub(super) async fn complete(&mut self, before: &EntryHeader) -> Result<CaughtUp, DriverError> {
        let has_copy = !self.replay.is_empty();
        match self.catch_up(before).await {
            // The copy must never be the reason why a takeover fails.
            Err(error) if has_copy => {
                tracing::warn!(%error, "failed to read the latest journal entries; reloading the whole store");
                self.replay.discard();
                self.catch_up(before).await
            }
            result => result,
        }
    }

    /// Returns the records, and empties the copy. Call this after [`complete`](Self::complete) has succeeded for
    /// `before`, and only once the takeover has too: a standby that loses the race keeps its copy.
    pub(super) fn take_records(&mut self, before: &EntryHeader) -> Result<LiveRecords, DriverError> {
        let live = self.replay.take_records()?;
        let compare = |entries: &[Vec<u8>]| compare_with_cold_load(&live, before, entries);
        self.driver.check_loaded(before, self.is_warm, &compare);
        Ok(live)
    }

    /// Makes the copy equal to the journal up to `target`. If the journal has lost entries of the copy, remembers the
    /// copy's holds first.
    async fn catch_up(&mut self, target: &EntryHeader) -> Result<CaughtUp, DriverError> {
        if self.lost_copy.is_none()
            && let Some((live, last)) = self.replay.copy().await
        {
            self.lost_copy = LostCopy::of(live, last, target.id);
        }

        let caught_up = self.replay.catch_up(&*self.driver, target).await?;
        self.lost_copy.take_if(|copy| copy.is_obsolete_at(target.id));
        self.is_warm = caught_up == CaughtUp::Extended;
        Ok(caught_up)
    }
}

/// Logs when a standby has caught up, and when it cannot.
#[derive(Default)]
struct LagLog {
    /// When the first of the `rounds_behind` started.
    behind_since: Option<Time>,
    /// How many rounds in a row have failed, were slow, or had to discard the copy.
    rounds_behind: u32,
    /// The state in the last log line, if any.
    logged: Option<Lag>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lag {
    CaughtUp,
    Behind,
}

impl LagLog {
    /// Records a round that ran from `started` until `now`.
    fn record(&mut self, result: &Result<CaughtUp, DriverError>, started: Time, now: Time) {
        let behind_for = now.since(*self.behind_since.get_or_insert(started));
        let cause = match result {
            Err(error) => error.to_string(),
            Ok(CaughtUp::Reloaded) => "the journal no longer has the entries that this standby has read".to_owned(),
            Ok(_) if now.since(started) > CAUGHT_UP_LAG => "reading the journal is too slow".to_owned(),
            Ok(_) => {
                self.behind_since = None;
                self.rounds_behind = 0;
                if self.logged.replace(Lag::CaughtUp) != Some(Lag::CaughtUp) {
                    tracing::info!(took = ?behind_for, "standby has caught up with the store");
                }
                return;
            }
        };

        self.rounds_behind = self.rounds_behind.saturating_add(1);
        let is_lasting = self.rounds_behind >= BEHIND_ROUNDS && behind_for >= BEHIND_TIME;
        if is_lasting && self.logged.replace(Lag::Behind) != Some(Lag::Behind) {
            tracing::warn!(
                cause,
                "standby cannot keep up with the store, so a failover would take longer; check this server's CPU and \
                 its connection to the database"
            );
        }
    }
}
