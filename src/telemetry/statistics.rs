//! Each key's recent holds and waits (*spans*), and the most recently lost locks. The web UI uses them to show whether
//! a hold is unusually long.
//!
//! Bound: 4,096 keys, in a set-associative cache. A full set evicts the key with the lowest rank, which favors keys
//! with long, recent and repeated holds. That way, neither a busy key nor millions of short-lived ones can evict a
//! deployment or a nightly job.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use foldhash::fast::FixedState;
use ticketlock_core::cause::Cause;
use ticketlock_core::control::Notice;
use ticketlock_core::output::{KeyEvent, KeyEventKind};
use ticketlock_core::types::{EndReason, Outcome, TicketEnd, TicketId};

use crate::store::PastTicket;
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

const SETS: usize = 512;
const KEYS_PER_SET: usize = 8;
const HOLDS_PER_KEY: usize = 20;
const WAITS_PER_KEY: usize = 10;
const LOSSES_MAX: usize = 128;
const LOSSES_PER_KEY: usize = 5;
/// Bound: the number of short holds and waits recorded per refill, so that busy keys cost little CPU time. A span is
/// charged to the first budget whose `shorter_than` it is below.
const BUDGETS: [Budget; 2] = [
    Budget {
        shorter_than: Duration::from_millis(100),
        spans: 50,
    },
    Budget {
        shorter_than: Duration::from_secs(1),
        spans: 1_000,
    },
];
/// The minimum number of holds needed to compute a key's usual hold time.
const SAMPLES_MIN: usize = 3;
/// A hold shorter than this is never unusual, because nobody could react to it.
const UNUSUAL_MIN: Duration = Duration::from_secs(5);

/// How many spans below a given duration may be recorded between two calls of [`Statistics::refill`].
struct Budget {
    shorter_than: Duration,
    spans: i32,
}

pub(crate) struct Statistics {
    /// The hash of a key selects its set.
    sets: Vec<Mutex<Vec<KeyStatistics>>>,
    /// Newest first.
    losses: Mutex<VecDeque<PastTicket>>,
    /// What is left of each of the [`BUDGETS`].
    budgets_left: [AtomicI32; 2],
}

#[derive(Clone, Default)]
pub(crate) struct KeyStatistics {
    key: Arc<str>,
    /// Newest first.
    pub holds: VecDeque<PastSpan>,
    pub waits: VecDeque<PastSpan>,
    pub usual: Option<UsualHold>,
    /// The eviction priority: a full set evicts its lowest-ranked key. See `update`.
    rank: u64,
}

/// A finished hold or wait. A wait whose `end.reason` is `None` ended with a grant.
#[derive(Clone)]
pub(crate) struct PastSpan {
    pub unix_seconds: u64,
    pub ticket: TicketId,
    pub owner: Arc<str>,
    pub is_manual: bool,
    pub end: TicketEnd,
    pub cause: Option<Arc<Cause>>,
    pub is_stopped: bool,
    pub revoked: Option<Arc<Notice>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsualHold {
    pub median: Duration,
    /// A longer hold is unusual.
    pub limit: Duration,
}

impl Statistics {
    pub(super) fn new() -> Self {
        Self {
            sets: (0..SETS).map(|_| Mutex::default()).collect(),
            losses: Mutex::default(),
            budgets_left: BUDGETS.map(|budget| AtomicI32::new(budget.spans)),
        }
    }

    /// Resets the sampling budgets. Call this twice a second.
    pub(super) fn refill(&self) {
        for (left, budget) in self.budgets_left.iter().zip(&BUDGETS) {
            left.store(budget.spans, Ordering::Relaxed);
        }
    }

    /// Records the hold or the wait that an event ends. Short ones are skipped if their budget is used up, but lost
    /// locks never are.
    #[inline]
    pub(super) fn key_changed(&self, event: &KeyEvent) {
        let (lasted, reason, outcome) = match &event.kind {
            KeyEventKind::Released { held, outcome } if self.take_from_budget(*held) => (*held, None, outcome.clone()),
            KeyEventKind::Lost { held, reason } => (*held, Some(EndReason::Lost(reason.clone())), Outcome::default()),
            KeyEventKind::Granted {
                waited: Some(waited), ..
            } if self.take_from_budget(*waited) => (*waited, None, Outcome::default()),
            _ => return,
        };

        // A grant ends a wait, which is recorded without a token.
        let token = match event.kind {
            KeyEventKind::Granted { .. } => None,
            _ => event.token,
        };
        let run = event.run.as_ref();
        let past = PastTicket {
            unix_seconds: unix_seconds(),
            ticket: event.ticket,
            token,
            spec: Arc::clone(&event.spec),
            end: TicketEnd {
                lasted,
                reason,
                outcome,
            },
            cause: None,
            is_stopped: run.is_some_and(|run| run.is_stopped),
            revoked: run.and_then(|run| run.revoked.clone()),
        };
        self.add(&past);
    }

    /// Counts a span against the budget for its length. Returns false if that budget is used up. Long spans have no
    /// limit.
    #[inline]
    fn take_from_budget(&self, lasted: Duration) -> bool {
        for (left, budget) in self.budgets_left.iter().zip(&BUDGETS) {
            if lasted < budget.shorter_than {
                // Check with a load first, so that threads do not contend on writes to an exhausted budget.
                return left.load(Ordering::Relaxed) > 0 && left.fetch_sub(1, Ordering::Relaxed) > 0;
            }
        }
        true
    }

    /// Records a finished hold, or a wait if `past` has no token. Duplicates are ignored.
    pub(crate) fn add(&self, past: &PastTicket) {
        let Some(set) = self.set_of(&past.spec.key) else { return };
        let mut set = set.lock();
        if !set.iter().any(|entry| entry.key == past.spec.key) {
            if set.len() >= KEYS_PER_SET {
                // Remove the key with the lowest rank.
                set.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.rank));
                set.pop();
            }
            let key = Arc::clone(&past.spec.key);
            set.push(KeyStatistics {
                key,
                ..KeyStatistics::default()
            });
        }
        let Some(entry) = set.iter_mut().find(|entry| entry.key == past.spec.key) else {
            return;
        };
        let is_new = entry.add(past);
        drop(set);
        if is_new && matches!(past.end.reason, Some(EndReason::Lost(_))) {
            self.add_loss(past);
        }
    }

    /// Inserts a lost lock in time order. If its key now exceeds `LOSSES_PER_KEY`, drops that key's oldest loss.
    /// Otherwise, drops the oldest loss overall if the list exceeds `LOSSES_MAX`.
    fn add_loss(&self, past: &PastTicket) {
        let mut losses = self.losses.lock();
        let position = losses.partition_point(|loss| loss.unix_seconds > past.unix_seconds);
        losses.insert(position, past.clone());
        let mut same_key = losses
            .iter()
            .enumerate()
            .filter(|(_, loss)| loss.spec.key == past.spec.key);
        if let Some((index, _)) = same_key.nth(LOSSES_PER_KEY) {
            losses.remove(index);
        } else {
            losses.truncate(LOSSES_MAX);
        }
    }

    /// Returns the locks lost at or after the Unix time `since`, newest first.
    pub(crate) fn losses(&self, is_selected: impl Fn(&str) -> bool, since: u64) -> Vec<PastTicket> {
        let is_wanted = |loss: &&PastTicket| loss.unix_seconds >= since && is_selected(&loss.spec.key);
        self.losses.lock().iter().filter(is_wanted).cloned().collect()
    }

    /// Calls `read` with the statistics of a key, while its set is locked. Returns `None` if the key has none.
    pub(crate) fn read<T>(&self, key: &str, read: impl FnOnce(&KeyStatistics) -> T) -> Option<T> {
        let set = self.set_of(key)?.lock();
        let entry = set.iter().find(|entry| *entry.key == *key)?;
        Some(read(entry))
    }

    /// Returns the selected keys that have a usual hold time, each with the duration above which a hold is unusual.
    pub(crate) fn limits(&self, is_selected: impl Fn(&str) -> bool) -> Vec<(Arc<str>, Duration)> {
        let mut found = Vec::new();
        for set in &self.sets {
            for entry in set.lock().iter() {
                if is_selected(&entry.key)
                    && let Some(usual) = entry.usual
                {
                    found.push((Arc::clone(&entry.key), usual.limit));
                }
            }
        }
        found
    }

    fn set_of(&self, key: &str) -> Option<&Mutex<Vec<KeyStatistics>>> {
        self.sets.get(FixedState::default().hash_one(key) as usize % SETS)
    }
}

impl KeyStatistics {
    /// Inserts a hold or wait in time order. Returns false if it is a duplicate, or if the list is full and all of its
    /// entries are newer.
    fn add(&mut self, past: &PastTicket) -> bool {
        let (spans, spans_max) = match past.token {
            Some(_) => (&mut self.holds, HOLDS_PER_KEY),
            None => (&mut self.waits, WAITS_PER_KEY),
        };
        let position =
            spans.partition_point(|span| (span.unix_seconds, span.ticket) > (past.unix_seconds, past.ticket));
        if position >= spans_max || spans.iter().any(|span| span.ticket == past.ticket) {
            return false;
        }
        let span = PastSpan {
            unix_seconds: past.unix_seconds,
            ticket: past.ticket,
            owner: Arc::clone(&past.spec.owner),
            is_manual: past.spec.is_manual,
            end: past.end.clone(),
            cause: past.cause.clone(),
            is_stopped: past.is_stopped,
            revoked: past.revoked.clone(),
        };
        spans.insert(position, span);
        spans.truncate(spans_max);
        self.update(past);
        true
    }

    /// Computes the usual hold and the rank again. Manual holds and lost locks do not count for the usual hold.
    fn update(&mut self, latest: &PastTicket) {
        let normal_holds = self
            .holds
            .iter()
            .filter(|span| !span.is_manual && span.end.reason.is_none());
        let mut lengths: Vec<_> = normal_holds.map(|span| span.end.lasted).collect();
        lengths.sort_unstable();
        let median = lengths.get(lengths.len() / 2).copied();
        let ninetieth_percentile = lengths.iter().rev().nth(lengths.len() / 10);
        self.usual = match (median, ninetieth_percentile) {
            (Some(median), Some(&long)) if lengths.len() >= SAMPLES_MIN => Some(UsualHold {
                median,
                limit: (median * 3).max(long).max(UNUSUAL_MIN),
            }),
            _ => None,
        };

        // The rank gains one point for each doubling of the typical hold time, and one for each day by which the last
        // hold is more recent. A key that was held more than once gains ten points, as if its holds were a thousand
        // times longer.
        let typical_length = median.unwrap_or(latest.end.lasted);
        let doublings = u64::from((typical_length.as_millis() + 1).ilog2());
        let last_use = self.holds.front().map_or(latest.unix_seconds, |hold| hold.unix_seconds);
        let days = last_use / 86_400;
        let reuse_bonus = if self.holds.len() > 1 { 10 } else { 0 };
        self.rank = doublings + days + reuse_bonus;
    }
}

#[cfg(test)]
mod tests {
    use ticketlock_core::types::{LockSpec, LostReason, Token};

    use super::*;

    fn hold(key: &str, ticket: u64, millis: u64, reason: Option<LostReason>) -> PastTicket {
        PastTicket {
            unix_seconds: 1_000,
            ticket: TicketId(ticket),
            token: Some(Token(ticket)),
            spec: Arc::new(LockSpec::exclusive(key, "ann")),
            end: TicketEnd {
                lasted: Duration::from_millis(millis),
                reason: reason.map(EndReason::Lost),
                outcome: Outcome::default(),
            },
            cause: None,
            is_stopped: false,
            revoked: None,
        }
    }

    /// Goal: neither keys that are used once, even for hours, nor constantly busy keys evict a deployment key's
    /// statistics or its lost lock.
    #[test]
    fn busy_keys_push_out_no_others() {
        let statistics = Statistics::new();
        for ticket in 1..=3 {
            statistics.add(&hold("deploy", ticket, 60_000, None));
        }
        statistics.add(&hold("deploy", 4, 3_600_000, Some(LostReason::Expired)));

        for ticket in 0..30_000 {
            statistics.add(&hold(&format!("once/{ticket}"), ticket, 7_200_000, None));
            statistics.add(&hold(&format!("busy/{}", ticket / 3), ticket, 200, None));
            statistics.add(&hold("flaky", ticket, 5, Some(LostReason::Disconnected)));
        }

        let median = Duration::from_secs(60);
        let limit = Duration::from_secs(180);
        assert_eq!(
            statistics.read("deploy", |it| it.usual),
            Some(Some(UsualHold { median, limit }))
        );
        assert_eq!(statistics.losses(|_| true, 0).len(), 1 + LOSSES_PER_KEY);
        let keys: usize = statistics.sets.iter().map(|set| set.lock().len()).sum();
        assert_eq!(keys, SETS * KEYS_PER_SET);
    }

    /// Goal: for a key with both short and long holds, the threshold for an unusual hold covers the long ones.
    #[test]
    fn a_key_with_two_kinds_of_holds_is_not_unusual() {
        let statistics = Statistics::new();
        for ticket in 0..40 {
            let past = hold("backup", ticket, if ticket % 5 == 0 { 900_000 } else { 10_000 }, None);
            statistics.add(&past);
            // Add each hold twice, as happens when the store's history is merged in.
            statistics.add(&past);
        }
        assert_eq!(
            statistics.limits(|key| key.starts_with('b')),
            [("backup".into(), Duration::from_secs(900))]
        );
        assert_eq!(statistics.read("backup", |it| it.holds.len()), Some(HOLDS_PER_KEY));
    }
}
