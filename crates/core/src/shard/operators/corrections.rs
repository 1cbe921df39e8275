//! Lets operators correct what the runs of a key mean for later requests, and keeps these corrections when the key
//! moves (rule R5).

use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use crate::control::Notice;
use crate::job::{Correction, Forget, Job, Run};
use crate::shard::state::run_memory::highest_success;
use crate::shard::{Shard, Step};
use crate::types::Time;

impl Shard {
    /// Corrects the successes of a key. Returns the run that this call or an earlier one has corrected as requested, or
    /// `None` if the key has no such success. The step is appended as by [`Shard::apply_into`].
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
                unix_seconds: shard.unix_seconds,
                ..Correction::default()
            };
            let runs = shard.runs_of(key).to_vec();
            shard.correct(&runs, what, &correction, step);
            corrected_run(shard.runs_of(key), what).cloned()
        })
    }

    /// Adds the runs of an earlier owner of their keys. This shard may still have them from before it handed the keys
    /// over, and then keeps the version that refuses fewer requests. The step is appended as by [`Shard::apply_into`].
    pub fn import_runs(&mut self, runs: &[Arc<Run>], now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            for run in runs {
                let mut of_key = shard.runs_of(&run.spec.key).iter();
                let known = of_key.find(|known| known.token == run.token);
                if known.is_none_or(|known| refuses_less(&run.job, &known.job)) {
                    shard.put_run(Run::clone(run), step);
                }
            }
            for key in BTreeSet::from_iter(runs.iter().map(|run| &run.spec.key)) {
                shard.lower_earlier_runs(key, step);
            }
        });
    }

    /// Applies each lowered number to the earlier runs of the key. The partition that has lowered it may have forgotten
    /// some of them.
    fn lower_earlier_runs(&mut self, key: &str, step: &mut Step) {
        for position in (0..self.runs_of(key).len()).rev() {
            let runs = self.runs_of(key);
            if let Some(correction) = runs[position].correction.clone()
                && let Some(number) = lowered_number(&runs[position])
            {
                let earlier = runs[..position].to_vec();
                self.correct(&earlier, &Forget::Above(number), &correction, step);
            }
        }
    }

    /// Stores a corrected version of those runs to which `what` applies.
    fn correct(&mut self, runs: &[Arc<Run>], what: &Forget, correction: &Correction, step: &mut Step) {
        for run in runs.iter().filter(|run| run.is_success()) {
            let mut job = Job::clone(&run.job);
            match what {
                Forget::Once(id) if job.once.as_ref() == Some(id) => job.once = None,
                Forget::Above(number) if job.sequence > Some(*number) => job.sequence = Some(*number),
                Forget::Once(_) | Forget::Above(_) => continue,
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

/// Returns the latest run that shows the effect of `what`.
fn corrected_run<'a>(runs: &'a [Arc<Run>], what: &Forget) -> Option<&'a Arc<Run>> {
    match what {
        Forget::Once(id) => {
            let has_lost_id = |run: &&Arc<Run>| run.job.once.is_none() && run.requested_job().once.as_ref() == Some(id);
            runs.iter().rfind(has_lost_id)
        }
        Forget::Above(number) => highest_success(runs).filter(|run| lowered_number(run) == Some(*number)),
    }
}

/// Returns the number of a run if an operator has lowered it.
fn lowered_number(run: &Run) -> Option<u64> {
    run.job
        .sequence
        .filter(|_| run.job.sequence != run.requested_job().sequence)
}

/// Returns true if `job` has had a correction that `other` lacks. Both belong to the same run.
fn refuses_less(job: &Job, other: &Job) -> bool {
    let has_lost_id = job.once.is_none() && other.once.is_some();
    has_lost_id || job.sequence < other.sequence
}
