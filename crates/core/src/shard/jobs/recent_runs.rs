//! The runs that still have their details, and the limits on them (rule R1).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::Bound;

use crate::job::{HistoryLimits, PackedRun, RunHead};

#[derive(Debug)]
pub(super) struct RecentRuns {
    limits: HistoryLimits,
    /// Each key's runs, sorted by token.
    by_key: BTreeMap<Arc<str>, Vec<Arc<PackedRun>>>,
    budgets: Budgets,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Budgets {
    /// The keys whose latest run has conditions.
    with_conditions: Budget,
    without_conditions: Budget,
    /// The keys that have an `excess_position`.
    overfull: BTreeSet<Arc<str>>,
}

/// The keys of each identity, by the end of their latest run and then by its record number. The time comes first because
/// a run gets a new number when it moves to another partition.
type Budget = BTreeMap<String, BTreeMap<(u64, u64), Arc<str>>>;

impl RecentRuns {
    /// Keeps the runs with details, which can be in any order.
    pub(super) fn restore(limits: HistoryLimits, runs: &[Arc<PackedRun>]) -> Self {
        let mut by_key: BTreeMap<Arc<str>, Vec<Arc<PackedRun>>> = BTreeMap::new();
        for run in PackedRun::prefetched(runs).filter(|run| run.has_details) {
            match by_key.get_mut(run.key()) {
                Some(of_key) => of_key.push(Arc::clone(run)),
                None => drop(by_key.insert(run.key().into(), Vec::from([Arc::clone(run)]))),
            }
        }

        let mut budgets = Budgets::default();
        for (key, of_key) in &mut by_key {
            of_key.sort_unstable_by_key(|run| run.token);
            budgets.add(key, of_key, limits);
        }
        Self {
            limits,
            by_key,
            budgets,
        }
    }

    pub(super) fn of_key(&self, key: &str) -> &[Arc<PackedRun>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub(super) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<PackedRun>]> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.map(|(_, runs)| runs.as_slice())
    }

    /// Returns true if keys may have been evicted.
    pub(super) fn is_full(&self) -> bool {
        key_count(self.budgets.fullest()) >= self.limits.keys_max
    }

    pub(super) fn has_excess(&self) -> bool {
        !self.budgets.overfull.is_empty() || key_count(self.budgets.fullest()) > self.limits.keys_max
    }

    /// Adds a run, in place of any with the same token. Evicts nothing.
    pub(super) fn put(&mut self, run: &Arc<PackedRun>) {
        let key = match self.by_key.get_key_value(run.key()) {
            Some((key, _)) => Arc::clone(key),
            None => run.key().into(),
        };
        self.change(&key, |runs| {
            match runs.binary_search_by_key(&run.token, |other| other.token) {
                Ok(position) => runs[position] = Arc::clone(run),
                Err(position) => runs.insert(position, Arc::clone(run)),
            }
        });
    }

    /// Removes the oldest run of a key that has too many.
    pub(super) fn pop_excess_run(&mut self) -> Option<Arc<PackedRun>> {
        let key = Arc::clone(self.budgets.overfull.first()?);
        let position = excess_position(self.of_key(&key), self.limits)?;
        Some(self.change(&key, |runs| runs.remove(position)))
    }

    /// If there are too many keys, removes the runs of the oldest key of the identity with the most, but never those of
    /// `spared`.
    pub(super) fn pop_excess_key(&mut self, spared: &str) -> Option<Vec<Arc<PackedRun>>> {
        let budget = self.budgets.fullest();
        if key_count(budget) <= self.limits.keys_max {
            return None;
        }
        let candidates = budget.values().filter_map(|keys| {
            let oldest = keys.iter().find(|(_, key)| ***key != *spared)?;
            Some((Reverse(keys.len()), oldest))
        });
        let (_, (_, key)) = candidates.min()?;
        Some(self.change(&Arc::clone(key), core::mem::take))
    }

    /// Applies `change` to a key's runs, and updates the budgets.
    fn change<T>(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Vec<Arc<PackedRun>>) -> T) -> T {
        let runs = self.by_key.entry(Arc::clone(key)).or_default();
        self.budgets.remove(key, runs, self.limits);
        let result = change(runs);
        self.budgets.add(key, runs, self.limits);
        if runs.is_empty() {
            self.by_key.remove(key);
        }
        result
    }

    /// Panics unless the budgets match the runs.
    pub(super) fn check_invariants(&self) {
        let runs = Vec::from_iter(self.by_key.values().flatten().cloned());
        let restored = Self::restore(self.limits, &runs);
        assert!(restored.by_key == self.by_key && restored.budgets == self.budgets);
    }
}

impl Budgets {
    fn fullest(&self) -> &Budget {
        core::cmp::max_by_key(&self.with_conditions, &self.without_conditions, |budget| {
            key_count(budget)
        })
    }

    fn of_run(&mut self, head: &RunHead<'_>) -> &mut Budget {
        if head.id.is_some() || head.sequence.is_some() {
            &mut self.with_conditions
        } else {
            &mut self.without_conditions
        }
    }

    fn add(&mut self, key: &Arc<str>, runs: &[Arc<PackedRun>], limits: HistoryLimits) {
        let Some(latest) = runs.last() else { return };
        let head = latest.head();
        let keys = self
            .of_run(&head)
            .entry(limits.identity_of(head.owner).into())
            .or_default();
        keys.insert((latest.unix_seconds, latest.number), Arc::clone(key));
        if excess_position(runs, limits).is_some() {
            self.overfull.insert(Arc::clone(key));
        }
    }

    fn remove(&mut self, key: &Arc<str>, runs: &[Arc<PackedRun>], limits: HistoryLimits) {
        let Some(latest) = runs.last() else { return };
        let head = latest.head();
        let identity = limits.identity_of(head.owner);
        let budget = self.of_run(&head);
        if let Some(keys) = budget.get_mut(identity) {
            keys.remove(&(latest.unix_seconds, latest.number));
            if keys.is_empty() {
                budget.remove(identity);
            }
        }
        self.overfull.remove(key);
    }
}

fn key_count(budget: &Budget) -> usize {
    budget.values().map(BTreeMap::len).sum()
}

/// Returns the position of a key's oldest run whose details exceed the limit. Besides the latest runs, a key keeps its
/// latest success, and the successes with an ID among half as many earlier runs.
fn excess_position(runs: &[Arc<PackedRun>], limits: HistoryLimits) -> Option<usize> {
    let first_recent = runs.len().saturating_sub(limits.runs_per_key_max);
    let first_with_id = first_recent.saturating_sub(limits.runs_per_key_max / 2);
    let latest_success = runs.iter().rposition(|run| run.has_finished_its_work());
    (0..first_recent).find(|&position| {
        let run = &runs[position];
        let keeps_id = position >= first_with_id && run.is_success && run.head().id.is_some();
        !keeps_id && Some(position) != latest_success
    })
}
