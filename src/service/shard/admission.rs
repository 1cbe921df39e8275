//! Decides which calls a shard accepts. Requests for new locks are refused first, so that holders can still renew and
//! unlock, and operators can act.

use std::sync::Arc;

use ticketlock_core::command::LockRequest;
use ticketlock_core::job::Job;
use ticketlock_core::types::LockSpec;

use super::state::{Rules, Shard, ShardState};
use crate::status::{ApiError, ErrorReason};
use crate::store::journal::Partition;
use crate::system::clock::unix_seconds;

/// Bound: further steps that may wait for their commit, for calls with [`Priority::High`].
const RESERVED_STEPS: usize = 100_000;

/// Decides how many steps may wait for their commit before a call is refused.
#[derive(Clone, Copy)]
pub(in crate::service) enum Priority {
    /// The limit `held_per_shard_max` applies.
    Normal,
    /// The limit is [`RESERVED_STEPS`] higher. This is for the calls that protect holders or reduce the load, and for
    /// operators.
    High,
}

impl Shard {
    /// Refuses a call if the shard is not open, or if too many steps wait for their commit.
    ///
    /// Bound: steps that wait for their commit. Detaches, heartbeats and timers ignore it.
    pub(super) fn admit(&self, state: &mut ShardState, priority: Priority) -> Result<(), ApiError> {
        let reserved = match priority {
            Priority::Normal => 0,
            Priority::High => RESERVED_STEPS,
        };
        let limit = self.context.limits.load().held_per_shard_max.saturating_add(reserved);
        if state.open()?.queue.steps.len() >= limit {
            return Err(ApiError::limit(ErrorReason::ShardBusy, limit));
        }
        Ok(())
    }

    /// Refuses a request for a lock if the server shuts down, the key is being moved, or a limit is reached. A retry of
    /// a request that has a ticket and an `attach_only` request pass the limits, and a manual hold passes an overload.
    pub(super) fn admit_lock(
        &self,
        state: &mut ShardState,
        request: &LockRequest,
        job: Option<&Job>,
    ) -> Result<(), ApiError> {
        let open = state.open()?;
        let limits = self.context.limits.load();
        let store = &self.context.store;
        if self.context.is_draining() {
            return Err(ApiError::Draining);
        }
        if open.rules.would_confirm_doubt(request) {
            return Err(ApiError::LockInDoubt);
        }

        // Each ticket of the client has a reference to this counter. This request and the counter itself have one, too.
        let tickets = match &request.client_tickets {
            Some(counter) => Arc::strong_count(counter).saturating_sub(2),
            None => 0,
        };
        if job.is_some() {
            // The record of a skipped job has the time, also if the shard has no other jobs.
            open.rules.set_unix_seconds(unix_seconds());
        }

        let spec = &*request.spec;
        let partition = store.partition();
        let refusal = if let Some(partition) = partition
            && !prepare_key(partition, spec, job, &mut open.rules)
        {
            ApiError::PrefixMoving
        } else if store.is_full() {
            ApiError::StoreFull
        } else if tickets >= limits.tickets_per_address_max {
            ApiError::limit(ErrorReason::TooManyLocks, limits.tickets_per_address_max)
        } else if open.queue.steps.len() >= limits.held_per_shard_max {
            ApiError::limit(ErrorReason::ShardBusy, limits.held_per_shard_max)
        } else if store.is_overloaded(open.queue.output.changes.len()) {
            ApiError::StoreOverloaded
        } else {
            return Ok(());
        };

        let is_admitted = if open.rules.has_ticket(spec) {
            // A client that reconnects keeps its lock or its position, unless the key belongs to another partition.
            partition.is_none_or(|partition| partition.known().assignment.owns(partition.name(), &spec.key))
        } else {
            let is_overload = refusal.reason() == ErrorReason::ShardBusy.into();
            request.attach_only || (is_overload && spec.is_manual())
        };
        if is_admitted {
            self.admit(state, Priority::High)
        } else {
            Err(refusal)
        }
    }
}

/// Returns true if the partition may accept a new request, and makes the tokens of its key greater than those of
/// earlier owners (P2 to P5). During a move, a holder may still re-enter its lock, because it could not finish
/// otherwise.
fn prepare_key(partition: &Partition, spec: &LockSpec, job: Option<&Job>, rules: &mut Rules) -> bool {
    let assignment = &partition.known().assignment;
    rules.continue_after(assignment.last_token);
    if job.is_some_and(Job::has_conditions) && assignment.lacks_runs(partition.name(), &spec.key) {
        return false;
    }
    let Some((_, owner)) = assignment.find(&spec.key) else {
        return false;
    };
    if owner.partition != partition.name() || owner.definitions_at.is_some() {
        return false;
    }
    owner.moving_to.is_none() || rules.is_reentry(spec)
}
