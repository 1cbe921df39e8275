//! The latest runs of each key, within their limits (rule R1).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::job::{Run, RunLimits};

/// Bound: runs of its key, and other keys, that a new run pushes out. More than one, so that the memory follows a lower limit.
const FORGOTTEN_AT_ONCE: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct RunMemory {
    pub limits: RunLimits,
    /// The runs of each key, in the order of their tokens.
    by_key: BTreeMap<Arc<str>, Vec<Arc<Run>>>,
    /// The keys that have a binding run. They have a budget of their own, so that other keys cannot push them out.
    binding_keys: Budget,
    other_keys: Budget,
}

/// Keys by the number of their latest run. If there are more than `keys_max`, the first one is forgotten.
type Budget = BTreeMap<u64, Arc<str>>;

/// The place of a key in the budgets.
struct Place {
    is_binding: bool,
    latest_number: u64,
}

/// What a new run has pushed out.
#[derive(Default)]
pub(crate) struct Forgotten {
    pub runs: Vec<Arc<Run>>,
    /// The keys that had a binding run.
    pub binding_keys: Vec<Arc<str>>,
}

impl RunMemory {
    pub(crate) fn of_key(&self, key: &str) -> &[Arc<Run>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<Run>]> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.map(|(_, runs)| runs.as_slice())
    }

    /// Returns true if keys may have been forgotten.
    pub(crate) fn is_full(&self) -> bool {
        self.binding_keys.len() >= self.limits.keys_max || self.other_keys.len() >= self.limits.keys_max
    }

    /// Adds a run, regardless of the limits.
    pub(crate) fn insert(&mut self, run: Arc<Run>) {
        self.change(&Arc::clone(&run.spec.key), |runs| {
            let position = runs.partition_point(|other| other.token < run.token);
            runs.insert(position, run);
        });
    }

    /// Adds the latest run of a key, and forgets what exceeds the limits.
    pub(crate) fn add(&mut self, mut run: Run) -> (Arc<Run>, Forgotten) {
        let key = Arc::clone(&run.spec.key);
        let limits = self.limits;
        let mut forgotten = Forgotten::default();
        run.follows_gap = match self.of_key(&key) {
            [] => self.is_full(),
            runs => runs.len() >= limits.runs_per_key_max || runs.iter().any(|earlier| earlier.follows_gap),
        };
        let run = Arc::new(run);
        self.insert(Arc::clone(&run));
        self.change(&key, |runs| {
            let excess = runs.len().saturating_sub(limits.runs_per_key_max);
            for _ in 0..excess.min(FORGOTTEN_AT_ONCE) {
                if let Some(position) = oldest_dispensable(runs) {
                    forgotten.runs.push(runs.remove(position));
                }
            }
        });
        let place = place_of(self.of_key(&key));
        let excess = self.budget_of(&place).len().saturating_sub(limits.keys_max.max(1));
        for _ in 0..excess.min(FORGOTTEN_AT_ONCE) {
            let Some((_, oldest)) = self.budget_of(&place).pop_first() else {
                break;
            };
            if let Some(runs) = self.by_key.remove(&oldest) {
                forgotten.runs.extend(runs);
            }
            if place.is_binding {
                forgotten.binding_keys.push(oldest);
            }
        }
        (run, forgotten)
    }

    fn budget_of(&mut self, place: &Place) -> &mut Budget {
        if place.is_binding {
            &mut self.binding_keys
        } else {
            &mut self.other_keys
        }
    }

    /// Changes the runs of a key, of which at least one remains, and updates its place in the budgets.
    fn change(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Vec<Arc<Run>>)) {
        let runs = self.by_key.entry(Arc::clone(key)).or_default();
        let before = place_of(runs);
        change(runs);
        let after = place_of(runs);
        self.budget_of(&before).remove(&before.latest_number);
        self.budget_of(&after).insert(after.latest_number, Arc::clone(key));
    }

    /// Panics unless each key has its place in exactly one budget.
    pub(crate) fn check_invariants(&self) {
        for (key, runs) in &self.by_key {
            let place = place_of(runs);
            let budget = if place.is_binding {
                &self.binding_keys
            } else {
                &self.other_keys
            };
            assert_eq!(budget.get(&place.latest_number), Some(key));
            assert!(
                runs.is_sorted_by_key(|run| run.token),
                "the runs of a key are not sorted"
            );
        }
        assert_eq!(self.binding_keys.len() + self.other_keys.len(), self.by_key.len());
    }
}

/// Returns the place of the key that has these runs.
fn place_of(runs: &[Arc<Run>]) -> Place {
    Place {
        is_binding: runs.iter().any(|run| run.is_binding()),
        latest_number: runs.iter().map(|run| run.number).max().unwrap_or(0),
    }
}

/// Returns the success with the highest `sequence`, and the latest one of several.
pub(crate) fn highest_success(runs: &[Arc<Run>]) -> Option<&Arc<Run>> {
    let numbered = runs.iter().filter(|run| run.is_success() && run.job.sequence.is_some());
    numbered.max_by_key(|run| run.job.sequence)
}

/// Returns the position of the oldest run that may be forgotten. The latest run stays. So do the latest success with `once` and the
/// highest one with `sequence`, because a series of failures must not let an earlier job or an older deployment run again.
fn oldest_dispensable(runs: &[Arc<Run>]) -> Option<usize> {
    let latest_once = runs.iter().rfind(|run| run.is_success() && run.job.once.is_some());
    let kept = [runs.last(), latest_once, highest_success(runs)];
    let is_kept = |number: u64| kept.iter().flatten().any(|run| run.number == number);
    runs.iter().position(|run| !is_kept(run.number))
}
