//! Converts a key's state, queue positions and refusals from protocol messages to this crate's types.

use ticketlock_proto::v1;

use crate::convert::{UNKNOWN_CAPACITY, duration, jobs, mode, outcome, time};
use crate::error::Error;
use crate::types::explanation::{Explanation, WaitStep};
use crate::types::freeze::{Freeze, FreezeScope, Promotion};
use crate::types::key_state::{Availability, Holder, LockInfo, Queued, WaitReason, Waiter};
use crate::types::refusal::{DeadlockStep, Obstacle, RefusedReason};

pub(crate) fn lock_info(wire: v1::LockInfo) -> LockInfo {
    let capacity = wire.capacity;
    let availability = availability(wire.availability());
    LockInfo {
        key: wire.key,
        holders: wire.holders.into_iter().map(|wire| holder(wire, capacity)).collect(),
        waiters: wire.waiters.into_iter().map(|wire| waiter(wire, capacity)).collect(),
        holders_total: wire.holders_total,
        waiters_total: wire.waiters_total,
        capacity,
        lock_delay_left: wire.lock_delay_left.map(duration).filter(|left| !left.is_zero()),
        lock_delay_token: (wire.lock_delay_token != 0).then_some(wire.lock_delay_token),
        pending_outcome: wire.pending_outcome.map(outcome),
        availability,
        freeze: wire.freeze.map(|wire| Box::new(freeze(*wire))),
        promotions: wire.promotions.into_iter().map(promotion).collect(),
        has_pool: wire.has_pool,
        jobs: wire.jobs.map(|wire| Box::new(jobs::record(*wire))),
    }
}

pub(super) fn holder(wire: v1::Holder, capacity: u32) -> Holder {
    let mode = mode(wire.mode(), wire.permits, capacity);
    // A truncated response has only the first member.
    let is_truncated = wire.members.is_empty() && !wire.member.is_empty();
    let members = if is_truncated { vec![wire.member] } else { wire.members };
    Holder {
        key: String::new(),
        may_be_outdated: false,
        owner: wire.owner,
        ticket: wire.ticket,
        fencing_token: wire.fencing_token,
        mode,
        hold_count: wire.hold_count,
        held: wire.held.map(duration).unwrap_or_default(),
        lease_left: wire.lease_left.map(duration).unwrap_or_default(),
        connected: wire.connected,
        metadata: wire.metadata.into_iter().collect(),
        address: wire.address,
        slot: wire.slot,
        recovered: wire.recovered,
        once: wire.once,
        sequence: wire.sequence,
        members,
        withdrawn_in: wire.withdrawn_in.map(duration),
        last_heard: wire.last_heard.map(duration),
    }
}

/// Converts the holder in a `Queued` event for `key`.
pub(crate) fn last_blocker(wire: v1::Holder, key: &str) -> Holder {
    Holder {
        key: key.to_owned(),
        may_be_outdated: true,
        ..holder(wire, UNKNOWN_CAPACITY)
    }
}

pub(super) fn waiter(wire: v1::Waiter, capacity: u32) -> Waiter {
    let mode = mode(wire.mode(), wire.permits, capacity);
    Waiter {
        key: String::new(),
        owner: wire.owner,
        ticket: wire.ticket,
        position: wire.position,
        mode,
        waited: wire.waited.map(duration).unwrap_or_default(),
        connected: wire.connected,
        metadata: wire.metadata.into_iter().collect(),
        address: wire.address,
        once: wire.once,
        sequence: wire.sequence,
    }
}

pub(super) fn availability(wire: v1::Availability) -> Availability {
    match wire {
        v1::Availability::Unspecified => Availability::Unknown,
        v1::Availability::Free => Availability::Free,
        v1::Availability::Held => Availability::Held,
        v1::Availability::Waiters => Availability::Waiters,
        v1::Availability::LockDelay => Availability::LockDelay,
        v1::Availability::Frozen => Availability::Frozen,
        v1::Availability::TooFewMembers => Availability::TooFewMembers,
        v1::Availability::Moving => Availability::Moving,
        v1::Availability::Paused => Availability::Paused,
    }
}

pub(crate) fn freeze(wire: v1::Freeze) -> Freeze {
    let scope = if wire.is_exact {
        FreezeScope::Key(wire.prefix)
    } else {
        FreezeScope::Prefix(wire.prefix)
    };
    Freeze {
        id: wire.id,
        scope,
        by: wire.by,
        reason: wire.reason,
        until: time(wire.until),
    }
}

pub(super) fn promotion(wire: v1::Promotion) -> Promotion {
    Promotion {
        ticket: wire.ticket,
        owner: wire.owner,
        by: wire.by,
        reason: wire.reason,
    }
}

pub(crate) fn explanation(wire: v1::ExplainWaitResponse) -> Explanation {
    let steps = wire.steps.into_iter().map(|step| WaitStep {
        lock: lock_info(step.lock.unwrap_or_default()),
        owner: (!step.owner.is_empty()).then_some(step.owner),
        depth: step.depth as usize,
        ticket: (step.ticket != 0).then_some(step.ticket),
        is_guessed: step.is_guessed,
    });
    Explanation {
        steps: steps.collect(),
        cycle: wire.cycle,
        is_cycle_guessed: wire.is_cycle_guessed,
    }
}

pub(crate) fn queued(wire: v1::Queued, details: v1::WaitDetails) -> Queued {
    let reason = match wire.reason() {
        v1::WaitReason::Held => WaitReason::Held,
        v1::WaitReason::Queue => WaitReason::Queue,
        v1::WaitReason::LockDelay => WaitReason::LockDelay,
        v1::WaitReason::Frozen => WaitReason::Frozen,
        v1::WaitReason::Paused => WaitReason::Paused,
        v1::WaitReason::Unspecified => WaitReason::Unknown,
    };
    Queued {
        ticket: wire.ticket,
        position: wire.position,
        holders: wire.holders,
        eta: wire.eta.map(duration),
        reason,
        freeze: details.freeze.map(freeze).map(Box::new),
        promotion: details.promotion.map(promotion).map(Box::new),
    }
}

fn refused_reason(reason: v1::RefusedReason) -> RefusedReason {
    match reason {
        v1::RefusedReason::Unspecified => RefusedReason::Unknown,
        v1::RefusedReason::WouldWait => RefusedReason::WouldWait,
        v1::RefusedReason::WaitTimeout => RefusedReason::WaitTimeout,
        v1::RefusedReason::Cancelled => RefusedReason::Cancelled,
        v1::RefusedReason::Deadlock => RefusedReason::Deadlock,
        v1::RefusedReason::Revoked => RefusedReason::Revoked,
        v1::RefusedReason::NotHeld => RefusedReason::NotHeld,
        v1::RefusedReason::Disconnected => RefusedReason::Disconnected,
        v1::RefusedReason::Replaced => RefusedReason::Replaced,
        v1::RefusedReason::AlreadyDone => RefusedReason::AlreadyDone,
    }
}

pub(crate) fn refused(wire: v1::Refused, key: &str) -> Error {
    let (reason, mut obstacle) = refusal(wire);
    match &mut obstacle {
        Some(Obstacle::Holder(holder)) => key.clone_into(&mut holder.key),
        Some(Obstacle::Waiter(waiter)) => key.clone_into(&mut waiter.key),
        _ => {}
    }
    Error::NotAcquired { reason, obstacle }
}

pub(super) fn refusal(wire: v1::Refused) -> (RefusedReason, Option<Obstacle>) {
    let reason = refused_reason(wire.reason());
    let kind = wire.obstacle.and_then(|obstacle| obstacle.kind);
    (reason, kind.map(obstacle))
}

fn obstacle(kind: v1::obstacle::Kind) -> Obstacle {
    use v1::obstacle::Kind;
    match kind {
        Kind::Holder(wire) => Obstacle::Holder(Box::new(holder(wire, UNKNOWN_CAPACITY))),
        Kind::Waiter(wire) => Obstacle::Waiter(Box::new(waiter(wire, UNKNOWN_CAPACITY))),
        Kind::LockDelayLeft(left) => Obstacle::LockDelay(duration(left)),
        Kind::Operator(operator) => Obstacle::Operator {
            by: operator.by,
            message: operator.message,
        },
        Kind::Deadlock(deadlock) => {
            let steps = deadlock.steps.into_iter().map(|step| DeadlockStep {
                owner: step.owner,
                key: step.key,
            });
            Obstacle::Deadlock(steps.collect())
        }
    }
}
