//! The holds and lock delays that a journal has promised to clients. Comparing them before and after a rollback shows
//! which holders the database has forgotten.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{ActivePeriod, DelayRecord, HoldRecord, TicketRecord};
use ticketlock_core::types::{OnDisconnect, Token};

use super::live_records::LiveRecords;

/// Bound: how many holders of lost locks are logged, because the writer cannot append entries while it is logging.
const LOGGED_HOLDERS_MAX: usize = 1_000;

/// Identifies a hold by its key and fencing token.
type HoldId = (Arc<str>, Token);
/// The holds and delays in a journal.
pub(super) type Promises = BTreeMap<HoldId, Promise>;

/// A hold, or the lock delay or `min_hold` after it: a period for which the server promised to block conflicting
/// requests.
pub(super) struct Promise {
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
pub(super) fn promises_in(live: &LiveRecords) -> Promises {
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

/// Returns how long the longest of the `promises` blocks its key without a renewal.
pub(super) fn longest_of(promises: &Promises) -> Duration {
    let lengths = promises.values().map(|promise| promise.terms.length);
    lengths.max().unwrap_or_default()
}

/// Logs the `promises` that the `loaded` journal has lost or shortened, and returns how long the longest of them can be
/// in use. Returns `None` if the journal has the same holds and delays, in which case none is in doubt either.
pub(super) fn report_forgotten(promises: &Promises, loaded: &LiveRecords) -> Option<Duration> {
    let stored = promises_in(loaded);
    let mut has_changed = stored.len() != promises.len();
    let mut forgotten = Vec::new();
    let mut longest = Duration::ZERO;
    for (hold, promise) in promises {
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

    log_forgotten(forgotten);
    has_changed.then_some(longest)
}

/// Logs the holders in an active server's records. Call this when the journal has been replaced with another store.
pub(super) fn log_holders(live: &LiveRecords) {
    log_unexpired(&promises_in(live), Duration::ZERO);
}

/// Logs the holders that may still be running after `elapsed` without a renewal.
pub(super) fn log_unexpired(promises: &Promises, elapsed: Duration) {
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
