//! Decides which calls a shard accepts. Requests for new locks are refused first, so that holders can still renew and unlock,
//! and operators can act.

use std::sync::Arc;

use ticketlock_core::command::LockRequest;
use ticketlock_core::job::Job;
use ticketlock_core::types::LockSpec;

use super::RESERVED_STEPS;
use super::state::{Rules, Shard, ShardState};
use crate::service::context::error::{PREFIX_MOVING, ServiceError};
use crate::store::journal::Partition;

const SHARD_BUSY: &str = "SHARD_BUSY";

impl Shard {
    /// Bound: steps that wait for their commit, with `reserved` more than the limit. Detaches, heartbeats and timers ignore it.
    pub(super) fn admit(&self, state: &mut ShardState, reserved: usize) -> Result<(), ServiceError> {
        let limit = self.context.limits.load().held_per_shard_max.saturating_add(reserved);
        if state.open()?.queue.steps.len() >= limit {
            return Err(ServiceError::limit(SHARD_BUSY, limit));
        }
        Ok(())
    }

    pub(super) fn admit_lock(
        &self,
        state: &mut ShardState,
        request: &LockRequest,
        job: Option<&Job>,
    ) -> Result<(), ServiceError> {
        let (open, limits, store) = (state.open()?, self.context.limits.load(), &self.context.store);
        if self.context.is_draining() {
            return Err(ServiceError::Draining);
        }
        // This request and the counter itself have a reference, too.
        let tickets = request.client_tickets.as_ref();
        let tickets = tickets.map_or(0, |it| Arc::strong_count(it).saturating_sub(2));
        let (spec, partition) = (&*request.spec, store.partition());
        let refusal = if partition.is_some_and(|it| !prepare_key(it, spec, job, &mut open.rules)) {
            ServiceError::limit(PREFIX_MOVING, 0)
        } else if store.is_full() {
            ServiceError::StoreFull
        } else if tickets >= limits.tickets_per_address_max {
            ServiceError::limit("TOO_MANY_LOCKS", limits.tickets_per_address_max)
        } else if open.queue.steps.len() >= limits.held_per_shard_max {
            ServiceError::limit(SHARD_BUSY, limits.held_per_shard_max)
        } else if store.is_overloaded(open.queue.output.changes.len()) {
            ServiceError::limit(SHARD_BUSY, 0)
        } else {
            return Ok(());
        };
        let is_admitted = if open.rules.has_ticket(spec) {
            // A client that reconnects keeps its lock or its position, unless the key belongs to another partition.
            partition.is_none_or(|it| it.known().assignment.owns(it.name(), &spec.key))
        } else {
            let is_overload = matches!(refusal, ServiceError::LimitReached { reason: SHARD_BUSY, .. });
            request.attach_only || is_overload && spec.is_manual()
        };
        if is_admitted {
            self.admit(state, RESERVED_STEPS)
        } else {
            Err(refusal)
        }
    }
}

/// Returns true if the partition may accept a new request, and makes the tokens of its key greater than those of earlier owners (P2 to P5).
/// During a move, a holder may still re-enter its lock, because it could not finish otherwise.
fn prepare_key(partition: &Partition, spec: &LockSpec, job: Option<&Job>, rules: &mut Rules) -> bool {
    let assignment = &partition.known().assignment;
    rules.continue_after(assignment.last_token);
    if job.is_some_and(Job::has_conditions) && assignment.lacks_runs(partition.name(), &spec.key) {
        return false;
    }
    let own = assignment
        .find(&spec.key)
        .filter(|(_, it)| it.partition == partition.name() && it.definitions_at.is_none());
    own.is_some_and(|(_, it)| it.moving_to.is_none() || rules.is_reentry(spec))
}
