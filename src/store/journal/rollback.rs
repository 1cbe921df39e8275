//! Notices a rollback, in which a shared database loses its latest entries, and decides on the pause after it (J9).
//!
//! Invariant: a server that knows of a rollback grants nothing while a client can rely on a hold that this server has
//! confirmed and the journal lacks. Its entries pass the rest of that pause on to the next server.
//! `docs/decisions/pausing-after-a-rollback.md` has the reasons.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{ActivePeriod, DelayRecord, HoldRecord, TicketRecord};
use ticketlock_core::types::{OnDisconnect, Time, Token};

use super::driver::JournalDriver;
use super::entry::{DOUBT_ENDED, EntryHeader, EntryId};
use super::inbox::Inbox;
use super::live::LiveRecords;
use crate::sync::Ordering;
use crate::system::clock::Clock;

/// The pause of a standby, which has only read the headers of the lost entries. It is the default length of a lease.
const STANDBY_PAUSE: Duration = Duration::from_secs(30);
/// The time for reading the entry that this server has confirmed last.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// What a server knows about the entries that the journal must contain.
pub(super) struct Rollbacks {
    inbox: Arc<Inbox>,
    clock: Clock,
    /// Set from the end of an active period until it is clear whether the journal has all of its entries.
    confirmed: Option<Confirmed>,
    /// The number of the newest entry at the latest check of this standby.
    last_seen: u64,
    /// The number that the journal has reached according to these checks.
    reached: u64,
    /// True if the next entry has to say that nothing is in doubt any more.
    has_doubt_ended: bool,
}

impl Rollbacks {
    pub(super) fn new(inbox: Arc<Inbox>, clock: Clock) -> Self {
        Self {
            inbox,
            clock,
            confirmed: None,
            last_seen: 0,
            reached: 0,
            has_doubt_ended: false,
        }
    }

    /// Call this when the server stops being active, with its last confirmed entry and its records.
    pub(super) fn remember(&mut self, last_entry: EntryId, live: &LiveRecords) {
        let promises = promises_in(live);
        let longest = promises.values().map(|promise| promise.length).max();
        let stopped_at = self.clock.now();
        self.confirmed = Some(Confirmed {
            last_entry,
            stopped_at,
            promises_end: stopped_at.after(longest.unwrap_or_default()),
            promises,
            is_lost: false,
        });
        self.last_seen = 0;
        self.reached = 0;
    }

    /// Call this whenever a standby has read the newest entry.
    pub(super) async fn observe(&mut self, driver: &impl JournalDriver, newest: EntryId) {
        // A journal that grows again after a rollback has a new active server, so only its numbers count.
        if newest.number > self.last_seen {
            self.reached = newest.number;
        }
        self.last_seen = newest.number;

        let Some(confirmed) = &mut self.confirmed else { return };
        if confirmed.is_lost && confirmed.promises_end <= self.clock.now() {
            self.confirmed = None;
            return;
        }
        let own = confirmed.last_entry;
        if confirmed.is_lost || newest.writer == own.writer || newest.number < own.number {
            return;
        }

        // The numbers do not show whether the other writer has continued after the own entry, or after an earlier one.
        let mut found = None;
        let read = async { found = first_id_from(driver, own.number).await };
        self.clock.run_until(self.clock.now().after(READ_TIMEOUT), read).await;
        match found {
            Some(found) if found.number == own.number && found != own => confirmed.report_loss(&self.inbox),
            Some(_) => {
                tracing::warn!("another server has taken over");
                self.confirmed = None;
            }
            // The next check tries again.
            None => {}
        }
    }

    /// Returns true if this server has to take over at once, because no other one knows how long the pause must be. If
    /// `newest` was only outdated, that attempt fails.
    pub(super) fn is_take_over_urgent(&self, newest: EntryId) -> bool {
        let Some(confirmed) = &self.confirmed else { return false };
        confirmed.is_missing_at(newest) && self.clock.now() < confirmed.promises_end
    }

    /// Sets the pause after a take-over. That has appended an entry to `before`, which proves that it was the newest.
    pub(super) fn decide_pause(&mut self, before: &EntryHeader, loaded: &LiveRecords) {
        let now = self.clock.now();
        let for_new_rollback = match self.confirmed.take() {
            Some(mut confirmed) if confirmed.is_missing_at(before.id) => {
                confirmed.report_loss(&self.inbox);
                confirmed.pause_end(loaded)
            }
            None if before.id.number < self.reached => {
                report_loss(&self.inbox, self.reached);
                Some(now.after(STANDBY_PAUSE))
            }
            _ => None,
        };
        let stored = loaded.pause_left(before).map(|left| now.after(left));

        let mut pause_end = self.inbox.pause_end.lock();
        // A further rollback may have removed the entries that state the present pause.
        let unfinished = pause_end.filter(|end| *end > now);
        *pause_end = for_new_rollback.max(stored).max(unfinished);
    }

    /// Ends the doubt after a rollback, if its pause is over.
    pub(super) fn end_doubt(&mut self) {
        let now = self.clock.now();
        let ended = self.inbox.pause_end.lock().take_if(|end| *end <= now);
        self.has_doubt_ended |= ended.is_some();
    }

    /// Returns the field `pause_end` for the header of the next entry, which has this active time.
    pub(super) fn next_pause_end(&mut self, active_time: Duration) -> Option<Duration> {
        if std::mem::take(&mut self.has_doubt_ended) {
            return Some(DOUBT_ENDED);
        }
        let end = (*self.inbox.pause_end.lock())?;
        let earliest = DOUBT_ENDED + Duration::from_millis(1);
        Some(earliest.max(active_time + end.since(self.clock.now())))
    }
}

/// What a server had confirmed when it stopped being active.
struct Confirmed {
    last_entry: EntryId,
    /// No lease was granted or renewed after this time.
    stopped_at: Time,
    promises: Promises,
    /// The time at which the longest of the `promises` ends.
    promises_end: Time,
    /// True if it is proven and reported that the journal lacks `last_entry`.
    is_lost: bool,
}

impl Confirmed {
    /// Returns true if a journal with this newest entry is known to lack `last_entry`.
    fn is_missing_at(&self, newest: EntryId) -> bool {
        self.is_lost || (newest.number <= self.last_entry.number && newest != self.last_entry)
    }

    fn report_loss(&mut self, inbox: &Inbox) {
        if !self.is_lost {
            self.is_lost = true;
            report_loss(inbox, self.last_entry.number);
        }
    }

    /// Returns the time at which all promises have ended that the journal does not keep. It is `None` if the lost
    /// entries have changed no hold, so that none is in doubt either.
    fn pause_end(&self, loaded: &LiveRecords) -> Option<Time> {
        let stored = promises_in(loaded);
        if stored == self.promises {
            return None;
        }

        let mut longest = Duration::ZERO;
        for (hold, promise) in &self.promises {
            if !stored.get(hold).is_some_and(|kept| kept.covers(promise)) {
                longest = longest.max(promise.length);
            }
        }
        Some(self.stopped_at.after(longest))
    }
}

/// The promises of a journal, by the key and the token of their holds.
type Promises = BTreeMap<(Arc<str>, Token), Promise>;

/// The facts of a hold or a lock delay that decide how long it keeps others out after a recovery.
#[derive(PartialEq)]
struct Promise {
    /// The time for which it keeps others out without a renewal.
    length: Duration,
    /// A recovery deducts the later periods from that time (T4).
    period: ActivePeriod,
    /// The number of requests that have to unlock.
    claims: usize,
    /// A recovery withdraws such a grant early, unless it is in doubt.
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
        Self {
            length: lease + ticket.spec.lock_delay,
            period: ticket.seen_in,
            claims: ticket.claims.len(),
            is_unacked: hold.unacked,
        }
    }

    fn of_delay(delay: &DelayRecord) -> Self {
        Self {
            length: delay.duration,
            period: delay.started_in,
            claims: 0,
            is_unacked: false,
        }
    }

    fn covers(&self, other: &Self) -> bool {
        self.length >= other.length && self.period >= other.period && self.claims >= other.claims
    }
}

/// Manual holds do not count, because they have no lease whose end a pause could await.
fn promises_in(live: &LiveRecords) -> Promises {
    let mut promises = Promises::new();
    for ticket in live.confirmed_tickets() {
        if let Some(hold) = &ticket.hold
            && !ticket.spec.is_manual()
        {
            promises.insert(
                (Arc::clone(&ticket.spec.key), hold.token),
                Promise::of_hold(ticket, hold),
            );
        }
    }
    for delay in live.delays() {
        promises.insert((Arc::clone(&delay.key), delay.token), Promise::of_delay(delay));
    }
    promises
}

/// Returns the id of the entry with this number, or of a later one if that was deleted as unnecessary.
async fn first_id_from(driver: &impl JournalDriver, number: u64) -> Option<EntryId> {
    let entries = driver.read(number).await.ok()?;
    let (header, _) = EntryHeader::decode(entries.first()?).ok()?;
    Some(header.id)
}

fn report_loss(inbox: &Inbox, last_lost_entry: u64) {
    inbox.rollbacks.fetch_add(1, Ordering::Relaxed);
    tracing::error!(
        last_lost_entry,
        "the database has lost entries that it had confirmed, so the latest locks, runs of jobs and actions of \
         operators may be forgotten. Check them, and use synchronous replication"
    );
}
