//! Operator corrections, which change how a key's runs affect later requests, and are preserved when the key moves to
//! another partition (rule R5).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::Notice;
use crate::job::{Correction, Forget, PackedRun, Run};
use crate::output::Step;
use crate::shard::counter::Counter;
use crate::shard::jobs::history::JobHistory;

impl JobHistory {
    /// Implements [`Shard::forget`](crate::Shard::forget).
    pub(super) fn forget(&mut self, key: &str, what: &Forget, notice: Notice, step: &mut Step) -> Option<Run> {
        let correction = Correction {
            notice,
            unix_seconds: step.unix_seconds(),
            ..Correction::default()
        };
        for run in self.affected_runs(key, what) {
            self.correct(&run, what, &correction, step);
        }

        match what {
            Forget::Once(id) => Some(self.successes_of(key, id).max_by_key(|run| run.token)?.unpack()),
            Forget::Above(number) => {
                let highest = self.highest_success(key)?.unpack();
                (lowered_sequence(&highest) == Some(*number)).then_some(highest)
            }
        }
    }

    /// Implements [`Shard::import_runs`](crate::Shard::import_runs).
    pub(super) fn import(&mut self, runs: &[Arc<PackedRun>], counter: &mut Counter, step: &mut Step) {
        let mut keys_with_sequences = BTreeSet::new();
        for run in runs {
            let recent = self.recent.of_key(run.key()).iter().find(|own| own.token == run.token);
            let imported = match recent.or(self.ids.version_of(run)) {
                Some(known) => merge(known.unpack(), &run.unpack()),
                None => {
                    let mut renumbered = PackedRun::clone(run);
                    renumbered.number = counter.next(step);
                    Some(renumbered)
                }
            };
            if let Some(imported) = imported {
                self.put(imported, step);
            }
            if run.sequence_rank().is_some() {
                keys_with_sequences.insert(run.key());
            }
        }
        for key in keys_with_sequences {
            self.propagate_lowered_sequences(key, step);
        }
    }

    /// Applies each lowered `sequence` to the key's earlier runs as well. The partition that made the correction may
    /// already have evicted some of them, and so could not correct them.
    fn propagate_lowered_sequences(&mut self, key: &str, step: &mut Step) {
        // A correction with a number at least as high as that of a later one has nothing left to lower.
        let mut lowest = u64::MAX;
        for run in self.successes(key, |run| run.is_corrected).into_iter().rev() {
            if let Some(correction) = &run.correction
                && let Some(number) = lowered_sequence(&run)
                && number < lowest
            {
                lowest = number;
                let what = Forget::Above(number);
                for earlier in self.affected_runs(key, &what) {
                    if earlier.token < run.token {
                        self.correct(&earlier, &what, correction, step);
                    }
                }
            }
        }
    }

    /// Returns the successes that `what` would change.
    fn affected_runs(&self, key: &str, what: &Forget) -> Vec<Run> {
        self.successes(key, |run| match what {
            Forget::Once(id) => !run.is_cleared && run.head().id == Some(id),
            Forget::Above(number) => run.head().sequence > Some(*number),
        })
    }

    /// Returns the selected successes of a key, oldest first.
    fn successes(&self, key: &str, is_selected: impl Fn(&PackedRun) -> bool) -> Vec<Run> {
        let all = self.recent.of_key(key).iter().chain(self.ids.of_key(key));
        let selected = all.filter(|run| run.is_success && is_selected(run));
        let by_token = BTreeMap::from_iter(selected.map(|run| (run.token, run)));
        by_token.values().map(|run| run.unpack()).collect()
    }

    fn correct(&mut self, run: &Run, what: &Forget, correction: &Correction, step: &mut Step) {
        let mut corrected = run.clone();
        let job = Arc::make_mut(&mut corrected.job);
        match what {
            Forget::Once(_) => job.once = None,
            Forget::Above(number) => job.sequence = Some(*number),
        }
        corrected.correction = Some(Arc::new(Correction {
            requested: Arc::clone(run.requested_job()),
            ..correction.clone()
        }));
        self.put(PackedRun::new(&corrected), step);
    }
}

/// Adds the corrections and the later protection of `imported` to `known`, another version of the same run. Returns
/// `None` if that changes nothing.
fn merge(known: Run, imported: &Run) -> Option<PackedRun> {
    let mut merged = known.clone();
    merged.days = known.days.max(imported.days);

    let job = Arc::make_mut(&mut merged.job);
    job.once.take_if(|_| imported.job.once.is_none());
    if let Some(lowered) = lowered_sequence(imported) {
        job.sequence = Some(job.sequence.map_or(lowered, |own| own.min(lowered)));
    }
    if merged.job != known.job {
        merged.correction.clone_from(&imported.correction);
    }
    (merged != known).then(|| PackedRun::new(&merged))
}

/// Returns the run's `sequence` if an operator has lowered it.
fn lowered_sequence(run: &Run) -> Option<u64> {
    run.job
        .sequence
        .filter(|_| run.job.sequence != run.requested_job().sequence)
}
