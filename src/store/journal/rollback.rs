//! Detects a rollback, in which a shared database loses its latest committed entries, and decides how long to pause
//! grants afterwards (J9).
//!
//! Invariant: a server that knows of a rollback grants nothing while a client may still rely on a lease or lock delay
//! that this server committed and that is missing from the journal, unless the journal records that an operator ended
//! the pause. The server writes the pause's deadline into its entries, so the next active server waits for the
//! remainder. See `design/pausing-after-a-rollback.md` for the rationale.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{ActivePeriod, DelayRecord, HoldRecord, TicketRecord};
use ticketlock_core::types::{OnDisconnect, Time, Token};

use super::driver::{JournalDriver, first_id_from};
use super::entry::{DOUBT_ENDED, EntryHeader, EntryId};
use super::live_records::LiveRecords;
use super::status::WriterStatus;
use super::writer::FAILOVER_TIMEOUT;
use crate::sync::Ordering;
use crate::system::clock::Clock;

/// The grant pause if the lost leases are unknown, which assumes the default TTL. That is the case after a restore, and
/// after a rollback that this server observed as a standby, because a standby does not keep the lost records.
pub(super) const UNKNOWN_LEASES_PAUSE: Duration = Duration::from_secs(30);
/// Bound: how many holders of lost locks are logged, because the writer cannot append entries while it is logging.
const LOGGED_HOLDERS_MAX: usize = 1_000;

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
        let longest = promises.values().map(|promise| promise.terms.length).max();
        let stopped_at = pause.clock.now();
        let committed = CommittedState {
            last_entry,
            stopped_at,
            promises_end: stopped_at.after(longest.unwrap_or_default()),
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
        // from an earlier one, so read the entry with our last number.
        let mut found = None;
        let read = async { found = first_id_from(driver, own.number).await.ok().flatten() };
        self.clock
            .run_until(self.clock.now().after(FAILOVER_TIMEOUT), read)
            .await;
        match found {
            Some(found) if found.number == own.number && found != own => {
                committed.report_loss(&self.status);
                self.pause_entry = None;
            }
            Some(_) => {
                tracing::warn!("another server took over; no data loss was detected");
                self.committed = None;
            }
            // The read failed or timed out. The next poll retries it.
            None => {}
        }
    }

    /// Returns true if this server must take over immediately: its entries appear to be lost, and no other server knows
    /// how long grants must pause. If `newest` was merely a stale read, the takeover fails.
    pub(super) fn is_takeover_urgent(&self, newest: EntryId) -> bool {
        let Some(committed) = &self.committed else { return false };
        committed.is_missing_at(newest) && self.clock.now() < committed.promises_end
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
    pub(super) fn decide_pause(mut self, before: &EntryHeader, loaded: &LiveRecords) {
        let now = self.clock.now();
        // If another server has inherited our pause, only the journal shows whether an operator has ended it since.
        let is_passed_on = self.pause_entry.is_some() && self.committed.is_none();

        let for_new_rollback = match self.committed.take() {
            Some(mut committed) if committed.is_missing_at(before.id) => {
                committed.report_loss(&self.status);
                committed.pause_end(loaded)
            }
            None if before.id.number < self.reached => {
                report_loss(&self.status, self.reached);
                tracing::warn!(
                    "cannot list the holders of lost locks because this server was a standby; a lost lock whose lease \
                     outlasts the grant pause may be granted to a second holder"
                );
                Some(now.after(UNKNOWN_LEASES_PAUSE))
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
        self.is_lost || (newest.number <= self.last_entry.number && newest != self.last_entry)
    }

    fn report_loss(&mut self, status: &WriterStatus) {
        if !self.is_lost {
            self.is_lost = true;
            report_loss(status, self.last_entry.number);
        }
    }

    /// Compares the snapshot with the `loaded` journal, logs the holds and delays that were lost or shortened, and
    /// returns when the last of them expires. Returns `None` if the lost entries changed no hold or delay, in which
    /// case none is in doubt either.
    fn pause_end(&self, loaded: &LiveRecords) -> Option<Time> {
        let stored = promises_in(loaded);
        let mut has_changed = stored.len() != self.promises.len();
        let mut forgotten = Vec::new();
        let mut longest = Duration::ZERO;
        for (hold, promise) in &self.promises {
            let kept = stored.get(hold).map(|kept| &kept.terms);
            if kept == Some(&promise.terms) {
                continue;
            }
            has_changed = true;
            if !promise.work_time.is_zero() && !kept.is_some_and(|kept| promise.is_covered_by(kept)) {
                longest = longest.max(promise.work_time);
                forgotten.push((hold, promise));
            }
        }
        if !has_changed {
            return None;
        }

        log_forgotten(forgotten);
        Some(self.stopped_at.after(longest))
    }
}

/// Identifies a hold by its key and fencing token.
type HoldId = (Arc<str>, Token);
/// The holds and delays in a journal.
type Promises = BTreeMap<HoldId, Promise>;

/// A hold, or the lock delay or `min_hold` after it: a period for which the server promised to block conflicting
/// requests.
struct Promise {
    owner: Arc<str>,
    /// How long the owner may stay in its critical section without a renewal. Excludes `min_hold`, during which no
    /// critical section runs.
    work_time: Duration,
    terms: PromiseTerms,
}

/// The properties that determine how long a hold or delay blocks other requests after a recovery.
#[derive(PartialEq)]
struct PromiseTerms {
    /// How long the key stays blocked without a renewal.
    length: Duration,
    /// The active period in which the client was last seen or the delay started. A recovery deducts later periods from
    /// `length` (T4).
    period: ActivePeriod,
    /// The number of claims that must be unlocked to release the lock.
    claims: usize,
    /// True for an unacknowledged grant, which a recovery withdraws early unless it is in doubt.
    is_unacked: bool,
}

impl Promise {
    fn of_hold(ticket: &TicketRecord, hold: &HoldRecord) -> Self {
        let mut lease = ticket.ttl.max(hold.longest_lease);
        for claim in &ticket.claims {
            if let OnDisconnect::Grace(grace) = claim.spec.on_disconnect {
                lease = lease.max(grace);
            }
        }
        let length = lease + ticket.spec.lock_delay;
        Self {
            owner: Arc::clone(&ticket.spec.owner),
            work_time: length,
            terms: PromiseTerms {
                length,
                period: ticket.seen_in,
                claims: ticket.claims.len(),
                is_unacked: hold.unacked,
            },
        }
    }

    fn of_delay(delay: &DelayRecord, work_time: Duration) -> Self {
        Self {
            owner: Arc::clone(&delay.owner),
            work_time,
            terms: PromiseTerms {
                length: delay.duration,
                period: delay.started_in,
                claims: 0,
                is_unacked: false,
            },
        }
    }

    fn is_covered_by(&self, kept: &PromiseTerms) -> bool {
        kept.length >= self.work_time && kept.period >= self.terms.period && kept.claims >= self.terms.claims
    }
}

/// Collects the committed holds and the delays. Manual holds are excluded, because they have no lease for a pause to
/// wait out.
fn promises_in(live: &LiveRecords) -> Promises {
    let mut promises = Promises::new();
    for ticket in live.committed_tickets() {
        if let Some(hold) = &ticket.hold
            && !ticket.spec.is_manual
        {
            promises.insert(
                (Arc::clone(&ticket.spec.key), hold.token),
                Promise::of_hold(ticket, hold),
            );
        }
    }
    for (delay, work_time) in live.delays() {
        promises.insert(
            (Arc::clone(&delay.key), delay.token),
            Promise::of_delay(delay, work_time),
        );
    }
    promises
}

/// Logs the holders in an active server's records. Call this when the journal has been replaced with another store.
pub(super) fn log_holders(live: &LiveRecords) {
    log_unexpired(&promises_in(live), Duration::ZERO);
}

/// Logs the holders that may still be running after `elapsed` without a renewal.
fn log_unexpired(promises: &Promises, elapsed: Duration) {
    let unexpired = promises.iter().filter(|(_, promise)| promise.work_time > elapsed);
    log_forgotten(unexpired.collect());
}

/// Logs the holders of lost locks, which an operator must stop, longest `work_time` first.
fn log_forgotten(mut forgotten: Vec<(&HoldId, &Promise)>) {
    forgotten.sort_by_key(|(_, promise)| Reverse(promise.work_time));
    for ((key, token), promise) in forgotten.iter().take(LOGGED_HOLDERS_MAX) {
        tracing::warn!(
            key = &**key,
            owner = &*promise.owner,
            token = token.0,
            duration = ?promise.work_time,
            "a forgotten holder may still be at work"
        );
    }
    if let Some((_, longest)) = forgotten.get(LOGGED_HOLDERS_MAX) {
        tracing::warn!(
            holders = forgotten.len() - LOGGED_HOLDERS_MAX,
            duration = ?longest.work_time,
            "additional forgotten holders are not listed; they may still be at work for the logged duration"
        );
    }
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
