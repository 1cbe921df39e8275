//! Records which `once` IDs clients still request, and rejects a new ID if those leave no room for it (rule R7).

use alloc::sync::Arc;

use crate::command::CommandError;
use crate::job::{Job, Run};
use crate::output::Step;
use crate::record::NumberedRecord;
use crate::shard::Shard;

impl Shard {
    /// Renews the protection of the ID that caused a job to be skipped, and pins it if there is room.
    pub(crate) fn protect_requested_id(&mut self, success: &Run, step: &mut Step) {
        let key = &success.spec.key;
        let is_pinned = self.runs.of_key(key).is_pinned(success) || self.runs.can_pin(key);
        self.record_day_of_use(success, is_pinned, step);
    }

    /// Rejects a job that is not skipped if its key has no room for another ID.
    pub(crate) fn check_room_for_id(&mut self, key: &str, job: &Job, step: &mut Step) -> Result<(), CommandError> {
        if job.once.is_none() || self.runs.refusal_of_new_id(key).is_none() {
            return Ok(());
        }

        // A rejected request also counts as use of the key. Otherwise, a key that is full of IDs that nobody requests
        // anymore would reject every job until it has been idle for long enough.
        let runs = self.runs.of_key(key);
        if let Some(latest) = runs.latest_id().cloned() {
            self.record_day_of_use(&latest, runs.is_pinned(&latest), step);
        }
        self.runs.expire_protection(step.unix_seconds());
        self.runs.refusal_of_new_id(key).map_or(Ok(()), Err)
    }

    /// Persists that this run's ID was requested on the key's current day.
    ///
    /// Bound: one write per ID and day. The record keeps its number, and so its position in the history.
    fn record_day_of_use(&mut self, run: &Run, is_pinned: bool, step: &mut Step) {
        let days = self.runs.of_key(&run.spec.key).days().with_use_at(step.unix_seconds());
        if run.last_requested() >= days.latest() {
            return;
        }
        let run = Arc::new(Run {
            days,
            is_pinned,
            ..run.clone()
        });
        self.runs.insert(Arc::clone(&run), step.unix_seconds());
        step.put_record(NumberedRecord::Run(run));
    }
}
