//! Admission control for a shard. New lock requests are shed first, so that holders can still renew and unlock, and
//! operators can still intervene.

use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::command::LockRequest;
use ticketlock_core::job::Job;
use ticketlock_core::types::LockSpec;

use super::state::{ShardRunner, ShardState};
use crate::status::{ApiError, ErrorReason};
use crate::store::StoreLoad;
use crate::store::journal::Partition;

/// Bound: additional uncommitted steps allowed for calls with [`Priority::High`].
const RESERVED_STEPS: usize = 100_000;

/// Determines how many uncommitted steps a shard may have before it rejects a call.
#[derive(Clone, Copy)]
pub(in crate::service) enum Priority {
    /// Limited by `held_per_shard_max`.
    Normal,
    /// Raises the limit by [`RESERVED_STEPS`]. Used for operator calls, and for calls that protect holders or reduce
    /// load.
    High,
}

impl ShardRunner {
    /// Rejects a call if the shard is not open or has too many uncommitted steps.
    ///
    /// Bound: uncommitted steps. Disconnects (`Command::Detach`), heartbeats and timers are exempt.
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

    /// Rejects a lock request if the server is shutting down, the key is being moved, or a limit is reached.
    /// `attach_only` requests and retries of requests that already have a ticket bypass the limits, and manual holds
    /// bypass `SHARD_BUSY`. All three are admitted with `Priority::High` instead.
    pub(super) fn admit_lock(&self, state: &mut ShardState, request: &LockRequest) -> Result<(), ApiError> {
        let open = state.open()?;
        let limits = self.context.limits.load();
        let store = &self.context.store;
        let job = request.options.job.as_deref();
        if self.context.is_draining() {
            return Err(ApiError::Draining);
        }
        if open.rules.would_confirm_doubt(request) {
            return Err(ApiError::LockInDoubt);
        }

        // Each of the client's tickets holds a reference to this counter. Subtract the two other references: this
        // request's and the one that the transport keeps.
        let tickets = match &request.client_tickets {
            Some(counter) => Arc::strong_count(counter).saturating_sub(2),
            None => 0,
        };

        let spec = &*request.spec;
        let partition = store.info().partition();
        let load = store.load(open.queue.output.changes.len());
        let rejection = if let Some(partition) = partition
            && !prepare_key(partition, spec, job, &mut open.rules)
        {
            ApiError::PrefixMoving
        } else if load == StoreLoad::Full {
            ApiError::StoreFull
        } else if tickets >= limits.tickets_per_address_max {
            ApiError::limit(ErrorReason::TooManyLocks, limits.tickets_per_address_max)
        } else if open.queue.steps.len() >= limits.held_per_shard_max {
            ApiError::limit(ErrorReason::ShardBusy, limits.held_per_shard_max)
        } else if load == StoreLoad::Overloaded {
            ApiError::StoreOverloaded
        } else {
            return Ok(());
        };

        let is_admitted = if open.rules.has_ticket(spec) {
            // A reconnecting client keeps its lock or queue position, unless the key belongs to another partition.
            partition.is_none_or(|partition| partition.known().assignment.owns(partition.name(), &spec.key))
        } else {
            let is_overload = rejection.reason() == ErrorReason::ShardBusy;
            request.attach_only || (is_overload && spec.is_manual)
        };
        if is_admitted {
            self.admit(state, Priority::High)
        } else {
            Err(rejection)
        }
    }
}

/// Returns true if this partition may accept a new request for the key. Also advances the shard's token counter past
/// the tokens of the key's previous partitions (P2 to P5). During a move, a holder may still re-enter its lock, because
/// otherwise it could not finish.
fn prepare_key(partition: &Partition, spec: &LockSpec, job: Option<&Job>, rules: &mut Shard) -> bool {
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
