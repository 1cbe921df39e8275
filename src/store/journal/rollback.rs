//! Detects a rollback, in which a shared database loses its latest committed entries, and decides how long to pause
//! grants afterwards (J9).
//!
//! Invariant: a server that knows of a rollback grants nothing while a client may still rely on a lease or lock delay
//! that this server committed or read and that is missing from the journal, unless an operator has ended the pause, or
//! another server has taken over before a standby. The server writes the pause's deadline into its entries, so the next
//! active server waits for the remainder. See `design/pausing-after-a-rollback.md` for the rationale.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use super::driver::{DriverError, JournalDriver};
use super::entry::{DOUBT_ENDED, EntryHeader, EntryId};
use super::live_records::LiveRecords;
use super::promises::{Promises, log_unexpired, longest_of, promises_in, report_forgotten};
use super::status::WriterStatus;
use super::writer::FAILOVER_TIMEOUT;
use crate::sync::Ordering;
use crate::system::clock::Clock;

/// The grant pause for lost leases that are unknown, which assumes the default TTL. That is the case after a restore, and
/// after a rollback that this server observed as a standby, because it may not have read the last of the lost entries.
pub(super) const UNKNOWN_LEASES_PAUSE: Duration = Duration::from_secs(30);

/// Tracks which entries the journal must contain while this server is a standby, and sets the grant pause at its takeover.
pub(super) struct RollbackDetector {
    status: Arc<WriterStatus>,
    clock: Clock,
    /// What this server had committed when it stepped down. Kept until it knows whether the journal lost any of it and,
    /// if so, until it takes over or those leases expire.
    committed: Option<CommittedState>,
    /// The number of the newest entry at this standby's last poll.
    last_seen: u64,
    /// The value of `last_seen` when it last increased. A takeover from a lower entry number proves a rollback.
    reached: u64,
    /// The number of the first entry in which this server recorded the pause while it was active. Cleared if that entry
    /// may be missing from the journal.
    pause_entry: Option<u64>,
}

impl RollbackDetector {
    pub(super) fn new(status: &Arc<WriterStatus>, clock: Clock) -> Self {
        Self {
            status: Arc::clone(status),
            clock,
            committed: None,
            last_seen: 0,
            reached: 0,
            pause_entry: None,
        }
    }

    /// Saves the last committed entry and the holds and delays in `live`, to compare them with the journal later.
    pub(super) fn after_step_down(pause: PauseRecorder, last_entry: EntryId, live: &LiveRecords) -> Self {
        let promises = promises_in(live);
        let stopped_at = pause.clock.now();
        let committed = CommittedState {
            last_entry,
            stopped_at,
            promises_end: stopped_at.after(longest_of(&promises)),
            promises,
            is_lost: false,
        };
        Self {
            committed: Some(committed),
            pause_entry: pause.first_entry.filter(|number| *number <= last_entry.number),
            ..Self::new(&pause.status, pause.clock)
        }
    }

    /// Checks the newest entry for signs of a rollback. Call this after each successful poll by a standby.
    pub(super) async fn observe(&mut self, driver: &impl JournalDriver, newest: EntryId) {
        // Deliberately not a maximum: if the journal grows again after a rollback, it has a new active server, and only
        // that server's entry numbers matter.
        if newest.number > self.last_seen {
            self.reached = newest.number;
        }
        self.last_seen = newest.number;
        self.pause_entry = self.pause_entry.filter(|number| *number <= newest.number);

        let Some(committed) = &mut self.committed else { return };
        if committed.is_lost && committed.promises_end <= self.clock.now() {
            self.committed = None;
            return;
        }
        let own = committed.last_entry;
        if committed.is_lost || newest.writer == own.writer || newest.number < own.number {
            return;
        }

        // Another server has taken over. Entry numbers alone do not show whether it continued from our last entry or
        // from an earlier one.
        let mut found = None;
        let read = async { found = find_succession(driver, own).await.ok().flatten() };
        self.clock
            .run_until(self.clock.now().after(FAILOVER_TIMEOUT), read)
            .await;
        match found {
            Some(Succession::Lost) => {
                committed.report_loss(&self.status);
                self.pause_entry = None;
            }
            Some(Succession::Continued) => {
                tracing::warn!("another server took over; no data loss was detected");
                self.committed = None;
            }
            // The reads failed, timed out or reached a former primary. The next poll retries them.
            None => {}
        }
    }

    /// Returns true if this server must take over immediately: its entries appear to be lost, and no other server knows
    /// how long grants must pause. If `newest` was merely a stale read, the takeover fails.
    pub(super) fn is_takeover_urgent(&self, newest: EntryId) -> bool {
        let Some(committed) = &self.committed else { return false };
        committed.is_missing_at(newest) && self.clock.now() < committed.promises_end
    }

    /// Returns true if the journal appears to have lost entries that this server has committed or polled.
    pub(super) fn has_seen_rollback(&self, newest: EntryId) -> bool {
        self.is_takeover_urgent(newest) || newest.number < self.reached
    }

    /// Logs the holders that this server had when it stepped down, and that may still be running. Call this when the
    /// journal has been replaced with another store.
    pub(super) fn log_remembered_holders(&self) {
        if let Some(committed) = &self.committed {
            log_unexpired(&committed.promises, self.clock.now().since(committed.stopped_at));
        }
    }

    /// Sets the grant pause after a takeover. The takeover appended an entry directly after `before`, which proves that
    /// `before` was the newest entry and not a stale read.
    pub(super) fn decide_pause(mut self, before: &EntryHeader, loaded: &LiveRecords, lost_copy: Option<LostCopy>) {
        let now = self.clock.now();
        // If another server has inherited our pause, only the journal shows whether an operator has ended it since.
        let is_passed_on = self.pause_entry.is_some() && self.committed.is_none();

        let for_new_rollback = match self.committed.take() {
            Some(mut committed) if committed.is_missing_at(before.id) => {
                committed.report_loss(&self.status);
                let longest = report_forgotten(&committed.promises, loaded);
                longest.map(|longest| committed.stopped_at.after(longest))
            }
            None if before.id.number < self.reached || lost_copy.is_some() => {
                let last_read = lost_copy.as_ref().map_or(0, |copy| copy.last_entry.number);
                report_loss(&self.status, self.reached.max(last_read));
                tracing::warn!(
                    "this server was a standby and may not have read the last of the lost entries; a lock from those \
                     entries is not logged as forgotten, and can get a second holder if its lease outlasts the grant pause"
                );
                // The former active server may have renewed these leases after the standby's last read.
                let longest = lost_copy.and_then(|copy| report_forgotten(&copy.promises, loaded));
                Some(now.after(UNKNOWN_LEASES_PAUSE.max(longest.unwrap_or_default())))
            }
            _ => None,
        };
        let stored = loaded.pause_left(before).map(|left| now.after(left));

        let mut pause_end = self.status.pause_end.lock();
        // Keep a pause that is still running, because a second rollback may have removed the entries that record it.
        let unfinished = pause_end.filter(|end| *end > now && !is_passed_on);
        *pause_end = for_new_rollback.max(stored).max(unfinished);

        let is_restore_pause = &self.status.is_restore_pause;
        let follows_rollback = for_new_rollback.is_some()
            || (stored.is_some() && !loaded.is_restore_pause)
            || (unfinished.is_some() && !is_restore_pause.load(Ordering::SeqCst));
        is_restore_pause.store(!follows_rollback, Ordering::SeqCst);
    }
}

/// Records the grant pause in the active server's entries.
pub(super) struct PauseRecorder {
    status: Arc<WriterStatus>,
    clock: Clock,
    /// True if the next entry must record that no ticket is in doubt any longer (S3).
    has_doubt_ended: bool,
    /// True if the entry being written ends the pause at an operator's request.
    is_ending_pause: bool,
    /// The number of the first entry that records the pause.
    first_entry: Option<u64>,
}

impl PauseRecorder {
    pub(super) fn new(status: &Arc<WriterStatus>, clock: Clock) -> Self {
        Self {
            status: Arc::clone(status),
            clock,
            has_doubt_ended: false,
            is_ending_pause: false,
            first_entry: None,
        }
    }

    /// Makes the current entry record that the pause is over. Tickets stay in doubt.
    pub(super) fn end_pause(&mut self) {
        self.is_ending_pause = true;
    }

    /// Call this once the current entry is committed. An operator's `end-pause` takes effect only then.
    pub(super) fn on_entry_committed(&mut self) {
        if std::mem::take(&mut self.is_ending_pause)
            && let Some(end) = &mut *self.status.pause_end.lock()
        {
            *end = self.clock.now();
        }
    }

    /// Makes the next entry record that no ticket is in doubt any longer, provided that the pause after the rollback is
    /// over.
    pub(super) fn end_doubt(&mut self) {
        let now = self.clock.now();
        let ended = self.status.pause_end.lock().take_if(|end| *end <= now);
        self.has_doubt_ended |= ended.is_some();
    }

    /// Returns the `pause_end` field for the next entry's header.
    pub(super) fn next_pause_end(&mut self, header: &EntryHeader) -> Option<Duration> {
        if std::mem::take(&mut self.has_doubt_ended) {
            return Some(DOUBT_ENDED);
        }
        let end = (*self.status.pause_end.lock())?;
        self.first_entry.get_or_insert(header.id.number);

        let left = if self.is_ending_pause {
            Duration::ZERO
        } else {
            end.since(self.clock.now())
        };
        let earliest = DOUBT_ENDED + Duration::from_millis(1);
        Some(earliest.max(header.active_time + left))
    }
}

/// A snapshot of what this server had committed when it stepped down.
struct CommittedState {
    last_entry: EntryId,
    /// No lease was granted or renewed after this time.
    stopped_at: Time,
    promises: Promises,
    /// When the longest of the `promises` expires.
    promises_end: Time,
    /// True once the loss of `last_entry` has been proven and reported.
    is_lost: bool,
}

impl CommittedState {
    /// Returns true if `last_entry` is missing from a journal whose newest entry is `newest`, or was already proven
    /// lost.
    fn is_missing_at(&self, newest: EntryId) -> bool {
        self.is_lost || is_missing(self.last_entry, newest)
    }

    fn report_loss(&mut self, status: &WriterStatus) {
        if !self.is_lost {
            self.is_lost = true;
            report_loss(status, self.last_entry.number);
        }
    }
}

/// The holds in a standby's copy of the records when the journal no longer had the copy's last entry.
pub(super) struct LostCopy {
    last_entry: EntryId,
    /// The number of the journal's newest entry at that time.
    rolled_back_to: u64,
    promises: Promises,
}

impl LostCopy {
    /// Returns `None` unless the journal whose newest entry is `newest` has lost the copy's `last_entry`.
    pub(super) fn of(live: &LiveRecords, last_entry: EntryId, newest: EntryId) -> Option<Self> {
        is_missing(last_entry, newest).then(|| Self {
            last_entry,
            rolled_back_to: newest.number,
            promises: promises_in(live),
        })
    }

    /// Returns true if the loss was only a stale read, or if another server has taken over since. That server has
    /// already paused grants or made new ones.
    pub(super) fn is_obsolete_at(&self, newest: EntryId) -> bool {
        let has_new_writer = newest.number > self.rolled_back_to && newest.writer != self.last_entry.writer;
        has_new_writer || !is_missing(self.last_entry, newest)
    }
}

/// Returns true if a journal whose newest entry is `newest` cannot contain `entry`.
fn is_missing(entry: EntryId, newest: EntryId) -> bool {
    newest.number <= entry.number && newest != entry
}

/// What became of a server's last committed entry after another server has taken over.
enum Succession {
    /// Another server has continued from that entry, or it has been trimmed.
    Continued,
    Lost,
}

/// Finds out whether another server has continued from `own`. Returns `None` if the reads do not show it.
///
/// Each conclusion rests on one snapshot. That a read finds `own` proves nothing about the other server, because the read
/// may have reached a former primary.
async fn find_succession(driver: &impl JournalDriver, own: EntryId) -> Result<Option<Succession>, DriverError> {
    // Skip this server's later entries, whose outcome it has never learned.
    let mut last = own;
    while let Some(entry) = driver.read_after(last).await?.last() {
        last = EntryHeader::decode(entry)?.0.id;
        if last.writer != own.writer {
            return Ok(Some(Succession::Continued));
        }
    }

    let page = driver.read(own.number).await?;
    let Some(entry) = page.first() else { return Ok(None) };
    let found = EntryHeader::decode(entry)?.0.id;
    Ok(if found.number > own.number {
        Some(Succession::Continued)
    } else {
        (found != own).then_some(Succession::Lost)
    })
}

fn report_loss(status: &WriterStatus, last_lost_entry: u64) {
    status.rollbacks.fetch_add(1, Ordering::Relaxed);
    tracing::error!(
        last_lost_entry,
        "the database has lost entries that it had committed, for example in a failover to a stale replica; recent \
         locks, job records and operator actions may be missing. Check which ones are missing, and use synchronous \
         replication"
    );
}
