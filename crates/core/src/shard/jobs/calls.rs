//! The calls through which a shard's caller reads, corrects and trims the job history.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::control::Notice;
use crate::job::{Eviction, Forget, ForgottenId, PackedRun, Run};
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::jobs::history::JobHistory;
use crate::types::Time;

impl Shard {
    #[must_use]
    pub fn jobs(&self) -> &JobHistory {
        &self.jobs
    }

    /// Gives access to the methods that take a census, which change no record.
    pub fn jobs_mut(&mut self) -> &mut JobHistory {
        &mut self.jobs
    }

    /// Returns true if any waiter or holder is a job.
    #[must_use]
    #[inline]
    pub fn has_jobs(&self) -> bool {
        self.job_tickets > 0
    }

    /// Applies the correction `what` to the key's successful runs (R5). Returns the corrected run, even if an earlier
    /// call made the correction, or `None` if no run matches. Appends a step like [`Shard::apply`].
    pub fn forget(
        &mut self,
        key: &str,
        what: &Forget,
        notice: Notice,
        now: Time,
        steps: &mut Step,
    ) -> Option<Arc<Run>> {
        self.add_step(now, steps, |shard, step| {
            shard.jobs.forget(key, what, notice, step).map(Arc::new)
        })
    }

    /// Imports runs from the partition that previously owned their keys. If this shard still has a run from before it
    /// handed the key over, it keeps the version that skips fewer jobs, with the later of the two protections (R7).
    /// Appends a step like [`Shard::apply`].
    pub fn import_runs(&mut self, runs: &[Arc<PackedRun>], now: Time, steps: &mut Step) {
        self.add_step(now, steps, |shard, step| {
            shard.jobs.import(runs, &mut shard.counter, step)
        });
    }

    /// Evicts the IDs that a [`Census`](crate::job::Census) has selected, and details that exceed their limits. A
    /// step's size is limited, so it may not finish. Appends a step like [`Shard::apply`].
    pub fn trim_history(&mut self, eviction: Eviction, now: Time, steps: &mut Step) -> Vec<ForgottenId> {
        self.add_step(now, steps, |shard, step| shard.jobs.trim(eviction, step))
    }
}
