//! Operator corrections, which change how a key's runs affect later requests, and are preserved when the key moves to
//! another partition (rule R5).

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::Notice;
use crate::job::{Correction, Forget, Job, Run};
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::jobs::key_runs::KeyRuns;
use crate::types::Time;

impl Shard {
    /// Applies the correction `what` to the key's successful runs. Returns the corrected run, even if an earlier call
    /// made the correction, or `None` if no run matches. Appends a step like [`Shard::apply`].
    pub fn forget(
        &mut self,
        key: &str,
        what: &Forget,
        notice: Notice,
        now: Time,
        steps: &mut Step,
    ) -> Option<Arc<Run>> {
        self.add_step(now, steps, |shard, step| {
            let correction = Correction {
                notice,
                unix_seconds: step.unix_seconds(),
                ..Correction::default()
            };
            let runs = affected_runs(shard.runs.of_key(key), what);
            shard.correct(&runs, what, &correction, step);
            corrected_run(shard.runs.of_key(key), what).cloned()
        })
    }

    /// Imports runs from the partition that previously owned their keys. If this shard still has a run from before it
    /// handed the key over, it keeps the version that skips fewer jobs, with the later of the two protections (R7).
    /// Appends a step like [`Shard::apply`].
    pub fn import_runs(&mut self, runs: &[Arc<Run>], now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            for run in runs {
                let merged = match shard.runs.of_key(&run.spec.key).get(run.token) {
                    Some(known) => merge(known, run),
                    None => Some(Run::clone(run)),
                };
                if let Some(merged) = merged {
                    shard.put_run(merged, step);
                }
            }
            for key in BTreeSet::from_iter(runs.iter().map(|run| &run.spec.key)) {
                shard.propagate_lowered_sequences(key, step);
            }
        });
    }

    /// Applies each lowered `sequence` to the key's earlier runs as well. The partition that made the correction may
    /// already have evicted some of them, and so could not correct them.
    fn propagate_lowered_sequences(&mut self, key: &str, step: &mut Step) {
        // A correction with a number at least as high as that of a later one has nothing left to lower.
        let mut lowest = u64::MAX;
        for position in (0..self.runs_of(key).len()).rev() {
            let run = &self.runs_of(key)[position];
            if let Some(correction) = run.correction.clone()
                && let Some(number) = lowered_sequence(run)
                && number < lowest
            {
                lowest = number;
                let what = Forget::Above(number);
                let mut earlier = affected_runs(self.runs.of_key(key), &what);
                earlier.retain(|other| other.token < run.token);
                self.correct(&earlier, &what, &correction, step);
            }
        }
    }

    /// Persists a corrected version of each of these runs, which `what` must apply to.
    fn correct(&mut self, runs: &[Arc<Run>], what: &Forget, correction: &Correction, step: &mut Step) {
        for run in runs {
            let mut job = Job::clone(&run.job);
            match what {
                Forget::Once(_) => job.once = None,
                Forget::Above(number) => job.sequence = Some(*number),
            }

            let mut corrected = Run::clone(run);
            corrected.job = Arc::new(job);
            corrected.correction = Some(Arc::new(Correction {
                requested: Arc::clone(run.requested_job()),
                ..correction.clone()
            }));
            self.put_run(corrected, step);
        }
    }
}

/// Returns the successful runs that `what` would change.
fn affected_runs(runs: &KeyRuns, what: &Forget) -> Vec<Arc<Run>> {
    match what {
        Forget::Once(id) => runs.requested_as(id).filter(|run| run.has_id()).cloned().collect(),
        Forget::Above(number) => runs.successes_above(*number).cloned().collect(),
    }
}

/// Returns the latest run that has been corrected as `what` describes.
fn corrected_run<'a>(runs: &'a KeyRuns, what: &Forget) -> Option<&'a Arc<Run>> {
    match what {
        Forget::Once(id) => runs.requested_as(id).find(|run| !run.has_id()),
        Forget::Above(number) => runs
            .highest_success()
            .filter(|run| lowered_sequence(run) == Some(*number)),
    }
}

/// Combines two versions of the same run. Returns `None` if `imported` adds nothing to `known`.
fn merge(known: &Run, imported: &Run) -> Option<Run> {
    let is_corrected = is_more_permissive(&imported.job, &known.job);
    let is_requested_later = imported.days > known.days;
    let conditions = if is_corrected { imported } else { known };
    let protection = if is_requested_later { imported } else { known };
    (is_corrected || is_requested_later).then(|| Run {
        days: protection.days,
        is_pinned: protection.is_pinned,
        ..conditions.clone()
    })
}

/// Returns the run's `sequence` if an operator has lowered it.
fn lowered_sequence(run: &Run) -> Option<u64> {
    run.job
        .sequence
        .filter(|_| run.job.sequence != run.requested_job().sequence)
}

/// Compares two versions of the same run's conditions. Returns true if `job` has a correction that `other` lacks.
fn is_more_permissive(job: &Job, other: &Job) -> bool {
    let has_cleared_id = job.once.is_none() && other.once.is_some();
    has_cleared_id || job.sequence < other.sequence
}
