//! The latest holds and waits of each key, and the latest lost locks. They tell people whether a hold is unusual.
//!
//! Bound: 4,096 keys. A key only competes with those in its set, and the key whose holds are the shortest loses its place. So neither a
//! busy key nor millions of short-lived ones push out a deployment or a nightly job.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use foldhash::fast::FixedState;
use ticketlock_core::output::{KeyEvent, KeyEventKind};
use ticketlock_core::record::{EndReason, TicketEnd};
use ticketlock_core::types::{Outcome, TicketId};

use crate::store::PastTicket;
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

const SETS: usize = 512;
const KEYS_PER_SET: usize = 8;
const HOLDS_PER_KEY: usize = 20;
const WAITS_PER_KEY: usize = 10;
const LOSSES_MAX: usize = 128;
const LOSSES_PER_KEY: usize = 5;
/// Bound: of the spans that are shorter than each time, this number is recorded between two calls of [`Statistics::refill`].
const BUDGETS: [(Duration, i32); 2] = [(Duration::from_millis(100), 50), (Duration::from_secs(1), 1_000)];
/// The number of holds from which on their usual length is known.
const SAMPLES_MIN: usize = 3;
/// No shorter hold is unusual, because nobody could react to it.
const UNUSUAL_MIN: Duration = Duration::from_secs(5);

pub(crate) struct Statistics {
    sets: Vec<Mutex<Vec<KeyStatistics>>>,
    /// The latest is the first.
    losses: Mutex<VecDeque<PastTicket>>,
    budgets: [AtomicI32; 2],
}

#[derive(Clone, Default)]
pub(crate) struct KeyStatistics {
    key: Arc<str>,
    /// The latest is the first.
    pub holds: VecDeque<PastSpan>,
    pub waits: VecDeque<PastSpan>,
    pub usual: Option<UsualHold>,
    /// The key with the lowest rank of a set is replaced.
    rank: u64,
}

/// A hold or a wait that has ended. A wait without a reason has ended with a grant.
#[derive(Clone)]
pub(crate) struct PastSpan {
    pub unix_seconds: u64,
    ticket: TicketId,
    pub owner: Arc<str>,
    pub is_manual: bool,
    pub end: TicketEnd,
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
            budgets: BUDGETS.map(|(_, count)| count.into()),
        }
    }

    /// Call this twice a second.
    pub(super) fn refill(&self) {
        for (budget, (_, count)) in self.budgets.iter().zip(BUDGETS) {
            budget.store(count, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn key_changed(&self, event: &KeyEvent) {
        let (lasted, reason, outcome) = match &event.kind {
            KeyEventKind::Released { held, outcome } if self.has_budget(*held) => (*held, None, outcome.clone()),
            KeyEventKind::Lost { held, reason } => (*held, Some(EndReason::Lost(reason.clone())), Outcome::default()),
            KeyEventKind::Granted {
                waited: Some(waited), ..
            } if self.has_budget(*waited) => (*waited, None, Outcome::default()),
            _ => return,
        };
        self.add(&PastTicket {
            unix_seconds: unix_seconds(),
            ticket: event.ticket,
            token: event
                .token
                .filter(|_| !matches!(event.kind, KeyEventKind::Granted { .. })),
            spec: Arc::clone(&event.spec),
            end: TicketEnd {
                lasted,
                reason,
                outcome,
            },
        });
    }

    #[inline]
    fn has_budget(&self, lasted: Duration) -> bool {
        let found = self.budgets.iter().zip(BUDGETS).find(|(_, (below, _))| lasted < *below);
        // Only reads if the budget is used up, so that threads do not compete for it.
        found.is_none_or(|(budget, _)| budget.load(Ordering::Relaxed) > 0 && budget.fetch_sub(1, Ordering::Relaxed) > 0)
    }

    /// Adds a hold, or a wait if it has no token. One that is known already is ignored.
    pub(crate) fn add(&self, past: &PastTicket) {
        let Some(set) = self.set_of(&past.spec.key) else { return };
        let mut set = set.lock();
        if !set.iter().any(|it| it.key == past.spec.key) {
            if set.len() >= KEYS_PER_SET {
                set.sort_unstable_by_key(|it| std::cmp::Reverse(it.rank));
                set.pop();
            }
            let key = Arc::clone(&past.spec.key);
            set.push(KeyStatistics {
                key,
                ..KeyStatistics::default()
            });
        }
        let is_new = set
            .iter_mut()
            .find(|it| it.key == past.spec.key)
            .is_some_and(|it| it.add(past));
        drop(set);
        if is_new && matches!(past.end.reason, Some(EndReason::Lost(_))) {
            self.add_loss(past);
        }
    }

    fn add_loss(&self, past: &PastTicket) {
        let mut losses = self.losses.lock();
        let position = losses.partition_point(|it| it.unix_seconds > past.unix_seconds);
        losses.insert(position, past.clone());
        let mut same_key = (0..).zip(&*losses).filter(|(_, it)| it.spec.key == past.spec.key);
        let surplus = same_key.nth(LOSSES_PER_KEY).map_or(LOSSES_MAX, |(index, _)| index);
        losses.remove(surplus);
    }

    /// Returns the locks that were lost since a time of the wall clock, the latest first.
    pub(crate) fn losses(&self, prefix: &str, since: u64) -> Vec<PastTicket> {
        let is_wanted = |it: &&PastTicket| it.unix_seconds >= since && it.spec.key.starts_with(prefix);
        self.losses.lock().iter().filter(is_wanted).cloned().collect()
    }

    pub(crate) fn read<T>(&self, key: &str, read: impl FnOnce(&KeyStatistics) -> T) -> Option<T> {
        self.set_of(key)?.lock().iter().find(|it| *it.key == *key).map(read)
    }

    /// Returns the keys whose usual hold is known, each with the longest usual one.
    pub(crate) fn limits(&self, prefix: &str) -> Vec<(Arc<str>, Duration)> {
        let mut found = Vec::new();
        for set in &self.sets {
            let set = set.lock();
            let keys = set.iter().filter(|it| it.key.starts_with(prefix));
            found.extend(keys.filter_map(|it| Some((Arc::clone(&it.key), it.usual?.limit))));
        }
        found
    }

    fn set_of(&self, key: &str) -> Option<&Mutex<Vec<KeyStatistics>>> {
        self.sets.get(FixedState::default().hash_one(key) as usize % SETS)
    }
}

impl KeyStatistics {
    fn add(&mut self, past: &PastTicket) -> bool {
        let (spans, spans_max) = match past.token {
            Some(_) => (&mut self.holds, HOLDS_PER_KEY),
            None => (&mut self.waits, WAITS_PER_KEY),
        };
        let position = spans.partition_point(|it| (it.unix_seconds, it.ticket) > (past.unix_seconds, past.ticket));
        if position >= spans_max || spans.iter().any(|it| it.ticket == past.ticket) {
            return false;
        }
        let span = PastSpan {
            unix_seconds: past.unix_seconds,
            ticket: past.ticket,
            owner: Arc::clone(&past.spec.owner),
            is_manual: past.spec.stored_options().is_manual,
            end: past.end.clone(),
        };
        spans.insert(position, span);
        spans.truncate(spans_max);
        self.update(past);
        true
    }

    fn update(&mut self, latest: &PastTicket) {
        let is_normal = |span: &&PastSpan| !span.is_manual && span.end.reason.is_none();
        let mut lengths: Vec<_> = self.holds.iter().filter(is_normal).map(|it| it.end.lasted).collect();
        lengths.sort_unstable();
        let median = lengths.get(lengths.len() / 2).copied();
        let long = lengths.iter().rev().nth(lengths.len() / 10);
        self.usual = median
            .zip(long)
            .filter(|_| lengths.len() >= SAMPLES_MIN)
            .map(|(median, long)| UsualHold {
                median,
                limit: (median * 3).max(*long).max(UNUSUAL_MIN),
            });
        // Twice the length is worth a day without use. A key that is used again is worth a thousand times its length.
        let doublings = u64::from((median.unwrap_or(latest.end.lasted).as_millis() + 1).ilog2());
        let days = self.holds.front().map_or(latest.unix_seconds, |it| it.unix_seconds) / 86_400;
        self.rank = doublings + days + if self.holds.len() > 1 { 10 } else { 0 };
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
        }
    }

    /// Goal: neither keys that are used once, even for hours, nor keys that are used all the time push out a deployment or its loss.
    #[test]
    fn busy_keys_push_out_no_others() {
        let statistics = Statistics::new();
        (1..=3).for_each(|ticket| statistics.add(&hold("deploy", ticket, 60_000, None)));
        statistics.add(&hold("deploy", 4, 3_600_000, Some(LostReason::Expired)));
        for ticket in 0..30_000 {
            statistics.add(&hold(&format!("once/{ticket}"), ticket, 7_200_000, None));
            statistics.add(&hold(&format!("busy/{}", ticket / 3), ticket, 200, None));
            statistics.add(&hold("flaky", ticket, 5, Some(LostReason::Disconnected)));
        }
        let (median, limit) = (Duration::from_secs(60), Duration::from_secs(180));
        assert_eq!(
            statistics.read("deploy", |it| it.usual),
            Some(Some(UsualHold { median, limit }))
        );
        assert_eq!(statistics.losses("", 0).len(), 1 + LOSSES_PER_KEY);
        let keys: usize = statistics.sets.iter().map(|set| set.lock().len()).sum();
        assert_eq!(keys, SETS * KEYS_PER_SET);
    }

    /// Goal: a hold is only unusual if it is also longer than most of those of a key that has short and long ones.
    #[test]
    fn a_key_with_two_kinds_of_holds_is_not_unusual() {
        let statistics = Statistics::new();
        for ticket in 0..40 {
            let past = hold("backup", ticket, if ticket % 5 == 0 { 900_000 } else { 10_000 }, None);
            // The history of the store repeats them.
            (0..2).for_each(|_| statistics.add(&past));
        }
        assert_eq!(statistics.limits("b"), [("backup".into(), Duration::from_secs(900))]);
        assert_eq!(statistics.read("backup", |it| it.holds.len()), Some(HOLDS_PER_KEY));
    }
}
