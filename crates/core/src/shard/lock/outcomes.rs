//! Passes the outcome of a hold to the next holder (rule G5).

use crate::output::Step;
use crate::record::{Change, OutcomeRecord};
use crate::shard::Shard;
use crate::shard::lock::state::{KeyIndex, PendingOutcome};

impl Shard {
    /// Takes the previous hold's outcome for a new holder, if its ticket `number` was already queued when that hold
    /// ended (G5). The outcome is also deleted once the queue is empty, because no ticket is left to receive it.
    pub(crate) fn take_outcome(&mut self, key: KeyIndex, number: u64, step: &mut Step) -> Option<PendingOutcome> {
        let key = &mut self.keys[key];
        let may_receive = number <= key.outcome.as_ref()?.last_ticket;
        if !may_receive && !key.queue.is_empty() {
            return None;
        }
        let pending = key.outcome.take();
        step.changes.push(Change::DeleteOutcome(key.name.clone()));
        if may_receive { pending } else { None }
    }

    /// Stores or deletes the outcome for the next holder.
    #[inline]
    pub(crate) fn set_outcome(&mut self, key: KeyIndex, outcome: Option<PendingOutcome>, step: &mut Step) {
        let key = &mut self.keys[key];
        if let Some(PendingOutcome { outcome, last_ticket }) = &outcome {
            let record = OutcomeRecord {
                key: key.name.clone(),
                outcome: outcome.clone(),
                last_ticket: *last_ticket,
            };
            step.changes.push(Change::PutOutcome(record));
        } else if key.outcome.is_some() {
            step.changes.push(Change::DeleteOutcome(key.name.clone()));
        }
        key.outcome = outcome;
    }
}
