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
    /// The keys by the number of their latest record: first those without a binding run, and then those with one.
    budgets: [BTreeMap<u64, Arc<str>>; 2],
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
        self.budgets.iter().any(|it| it.len() >= self.limits.keys_max)
    }

    /// Adds a run, regardless of the limits.
    pub(crate) fn insert(&mut self, run: Arc<Run>) {
        self.change(&Arc::clone(&run.spec.key), |runs| {
            runs.insert(runs.partition_point(|it| it.token < run.token), run);
        });
    }

    /// Adds the latest run of a key, and forgets what exceeds the limits.
    pub(crate) fn add(&mut self, mut run: Run) -> (Arc<Run>, Forgotten) {
        let (key, limits, mut forgotten) = (Arc::clone(&run.spec.key), self.limits, Forgotten::default());
        run.follows_gap = match self.of_key(&key) {
            [] => self.is_full(),
            runs => runs.len() >= limits.runs_per_key_max || runs.iter().any(|it| it.follows_gap),
        };
        let run = Arc::new(run);
        self.insert(Arc::clone(&run));
        self.change(&key, |runs| {
            let excess = runs.len().saturating_sub(limits.runs_per_key_max);
            for _ in 0..excess.min(FORGOTTEN_AT_ONCE) {
                forgotten
                    .runs
                    .extend(oldest_dispensable(runs).map(|at| runs.remove(at)));
            }
        });
        let (budget, _) = place_of(self.of_key(&key));
        let excess = self.budgets[budget].len().saturating_sub(limits.keys_max.max(1));
        for _ in 0..excess.min(FORGOTTEN_AT_ONCE) {
            if let Some((_, oldest)) = self.budgets[budget].pop_first() {
                forgotten.runs.extend(self.by_key.remove(&oldest).into_iter().flatten());
                forgotten.binding_keys.extend((budget == 1).then_some(oldest));
            }
        }
        (run, forgotten)
    }

    /// Changes the runs of a key, of which at least one remains, and updates its place in the budgets.
    fn change(&mut self, key: &Arc<str>, change: impl FnOnce(&mut Vec<Arc<Run>>)) {
        let runs = self.by_key.entry(Arc::clone(key)).or_default();
        let (budget, number) = place_of(runs);
        self.budgets[budget].remove(&number);
        change(runs);
        let (budget, number) = place_of(runs);
        self.budgets[budget].insert(number, Arc::clone(key));
    }

    /// Panics unless each key has its place in exactly one budget.
    pub(crate) fn check_invariants(&self) {
        for (key, runs) in &self.by_key {
            let (budget, number) = place_of(runs);
            assert_eq!(self.budgets[budget].get(&number), Some(key));
            assert!(runs.is_sorted_by_key(|it| it.token), "the runs of a key are not sorted");
        }
        assert_eq!(self.budgets[0].len() + self.budgets[1].len(), self.by_key.len());
    }
}

fn place_of(runs: &[Arc<Run>]) -> (usize, u64) {
    let latest = runs.iter().map(|it| it.number).max();
    (usize::from(runs.iter().any(|it| it.is_binding())), latest.unwrap_or(0))
}

/// Returns the success with the highest `sequence`, and the latest one of several.
pub(crate) fn highest_success(runs: &[Arc<Run>]) -> Option<&Arc<Run>> {
    let numbered = runs.iter().filter(|it| it.is_success() && it.job.sequence.is_some());
    numbered.max_by_key(|it| it.job.sequence)
}

/// A series of failures must not let an earlier job or an older deployment run again.
fn oldest_dispensable(runs: &[Arc<Run>]) -> Option<usize> {
    let latest_once = runs.iter().rfind(|it| it.is_success() && it.job.once.is_some());
    let kept = [runs.last(), latest_once, highest_success(runs)].map(|run| run.map(|it| it.number));
    runs.iter().position(|it| !kept.contains(&Some(it.number)))
}
