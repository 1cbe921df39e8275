//! Notices a rollback, in which a shared database loses its latest entries, and decides on the pause after it (J9).
//!
//! Invariant: a server that knows of a rollback grants nothing while a client can be at work under a lease or a lock
//! delay that this server has confirmed and the journal lacks, unless the journal says that an operator has ended this
//! pause. Its entries pass the rest of the pause on to the next server.
//! `docs/decisions/pausing-after-a-rollback.md` has the reasons.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{ActivePeriod, DelayRecord, HoldRecord, TicketRecord};
use ticketlock_core::types::{OnDisconnect, Time, Token};

use super::driver::JournalDriver;
use super::entry::{DOUBT_ENDED, EntryHeader, EntryId};
use super::inbox::Inbox;
use super::live::LiveRecords;
use super::writer::SILENCE_MAX;
use crate::sync::Ordering;
use crate::system::clock::Clock;

/// The pause of a standby, which has only read the headers of the lost entries. It is the default length of a lease.
const STANDBY_PAUSE: Duration = Duration::from_secs(30);
/// Bound: forgotten holders in the log, because no entry is written meanwhile.
const LOGGED_HOLDERS_MAX: usize = 1_000;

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
    /// True if the current entry ends the pause for an operator.
    is_ending_pause: bool,
    /// The number of the first entry with the pause of this server, unless the journal may lack that entry.
    pause_entry: Option<u64>,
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
            is_ending_pause: false,
            pause_entry: None,
        }
    }

    /// Call this when the server stops being active, with its last confirmed entry and its records.
    pub(super) fn remember(&mut self, last_entry: EntryId, live: &LiveRecords) {
        let promises = promises_in(live);
        let longest = promises.values().map(|promise| promise.terms.length).max();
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
        self.has_doubt_ended = false;
        self.is_ending_pause = false;
        self.pause_entry = self.pause_entry.filter(|number| *number <= last_entry.number);
    }

    /// Call this whenever a standby has read the newest entry.
    pub(super) async fn observe(&mut self, driver: &impl JournalDriver, newest: EntryId) {
        // A journal that grows again after a rollback has a new active server, so only its numbers count.
        if newest.number > self.last_seen {
            self.reached = newest.number;
        }
        self.last_seen = newest.number;
        self.pause_entry = self.pause_entry.filter(|number| *number <= newest.number);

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
        self.clock.run_until(self.clock.now().after(SILENCE_MAX), read).await;
        match found {
            Some(found) if found.number == own.number && found != own => {
                confirmed.report_loss(&self.inbox);
                self.pause_entry = None;
            }
            Some(_) => {
                tracing::warn!("another server took over; no data loss was detected");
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
        // If another server has continued the pause, only the journal knows whether an operator has ended it.
        let is_passed_on = self.pause_entry.is_some() && self.confirmed.is_none();
        self.pause_entry = None;

        let for_new_rollback = match self.confirmed.take() {
            Some(mut confirmed) if confirmed.is_missing_at(before.id) => {
                confirmed.report_loss(&self.inbox);
                confirmed.pause_end(loaded)
            }
            None if before.id.number < self.reached => {
                report_loss(&self.inbox, self.reached);
                tracing::warn!(
                    "cannot list the holders of lost locks because this server was a standby; a lost lock whose lease \
                     outlasts the grant pause may be granted to a second holder"
                );
                Some(now.after(STANDBY_PAUSE))
            }
            _ => None,
        };
        let stored = loaded.pause_left(before).map(|left| now.after(left));

        let mut pause_end = self.inbox.pause_end.lock();
        // A further rollback may have removed the entries that state the present pause.
        let unfinished = pause_end.filter(|end| *end > now && !is_passed_on);
        *pause_end = for_new_rollback.max(stored).max(unfinished);
    }

    /// Lets the current entry state that the pause is over. Tickets stay in doubt.
    pub(super) fn end_pause(&mut self) {
        self.is_ending_pause = true;
    }

    /// Call this when the current entry is confirmed, because an end of the pause only counts from then on.
    pub(super) fn confirm_entry(&mut self) {
        if std::mem::take(&mut self.is_ending_pause)
            && let Some(end) = &mut *self.inbox.pause_end.lock()
        {
            *end = self.clock.now();
        }
    }

    /// Ends the doubt after a rollback, if its pause is over.
    pub(super) fn end_doubt(&mut self) {
        let now = self.clock.now();
        let ended = self.inbox.pause_end.lock().take_if(|end| *end <= now);
        self.has_doubt_ended |= ended.is_some();
    }

    /// Returns the field `pause_end` for the header of the next entry.
    pub(super) fn next_pause_end(&mut self, header: &EntryHeader) -> Option<Duration> {
        if std::mem::take(&mut self.has_doubt_ended) {
            return Some(DOUBT_ENDED);
        }
        let end = (*self.inbox.pause_end.lock())?;
        self.pause_entry.get_or_insert(header.id.number);

        let left = if self.is_ending_pause {
            Duration::ZERO
        } else {
            end.since(self.clock.now())
        };
        let earliest = DOUBT_ENDED + Duration::from_millis(1);
        Some(earliest.max(header.active_time + left))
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

    /// Logs the promises that the journal does not keep, and returns the time at which they have all ended. It is
    /// `None` if the lost entries have changed no hold, so that none is in doubt either.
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

/// The key and the token of a hold.
type HoldId = (Arc<str>, Token);
/// The promises of a journal.
type Promises = BTreeMap<HoldId, Promise>;

/// A hold, or the delay after it.
struct Promise {
    owner: Arc<str>,
    /// The time for which its owner can be at work without a renewal. Nobody works during a `min_hold`.
    work_time: Duration,
    terms: PromiseTerms,
}

/// The facts of a promise that decide how long it keeps others out after a recovery.
#[derive(PartialEq)]
struct PromiseTerms {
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
    for (delay, work_time) in live.delays() {
        promises.insert(
            (Arc::clone(&delay.key), delay.token),
            Promise::of_delay(delay, work_time),
        );
    }
    promises
}

/// Names the holders that an operator has to stop before ending the pause, those with the longest times first.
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
            "additional forgotten holders are not listed; wait at least the logged duration before you end the grant \
             pause"
        );
    }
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
        "the database has lost entries that it had committed, for example in a failover to a stale replica; recent \
         locks, job records and operator actions may be missing. Check which ones are missing, and use synchronous \
         replication"
    );
}
