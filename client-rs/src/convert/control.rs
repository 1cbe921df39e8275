//! Converts pools, and the results of freezes, thaws and promotions, from protocol messages to this crate's types.

use ticketlock_proto::v1;

use crate::convert::keys::{availability, freeze, holder, lock_info, promotion, waiter};
use crate::convert::{UNKNOWN_CAPACITY, scope};
use crate::types::control::{Frozen, FrozenKeys, NestedWait, Pool, PoolMember, Promoted, Thawed};

pub(crate) fn frozen(wire: v1::FreezeResponse) -> Frozen {
    Frozen {
        freeze: freeze(wire.freeze.unwrap_or_default()),
        is_kept: wire.is_kept,
        replaced: wire.replaced.map(freeze),
        others: wire.others.into_iter().map(freeze).collect(),
        covered: wire.covered.map(frozen_keys),
        scope: wire.scope.map(scope),
    }
}

fn frozen_keys(wire: v1::FrozenKeys) -> FrozenKeys {
    let nested_waits = wire.nested_waits.into_iter().map(|wait| NestedWait {
        key: wait.key,
        ticket: wait.ticket,
        owner: wait.owner,
        held_key: wait.held_key,
    });
    FrozenKeys {
        keys_total: wire.keys_total,
        is_total_exact: wire.is_total_exact,
        longer_keys: wire.longer_keys,
        permanent_prefixes: wire.permanent_prefixes,
        held_keys: wire.held_keys,
        promoted_keys: wire.promoted_keys,
        nested_waits: nested_waits.collect(),
    }
}

pub(crate) fn thawed(wire: v1::ThawResponse) -> Thawed {
    Thawed {
        was_frozen: wire.thawed,
        ended: wire.ended.into_iter().map(freeze).collect(),
        remaining: wire.remaining.into_iter().map(freeze).collect(),
        scope: wire.scope.map(scope),
        waiters_total: wire.waiters_total,
        keys_total: wire.keys_total,
        queues: wire.queues.into_iter().map(lock_info).collect(),
    }
}

/// Returns `None` if the ticket was not waiting.
pub(crate) fn promoted(wire: v1::PromoteResponse) -> Option<Promoted> {
    let overtaken = wire.overtaken.into_iter().map(|wire| waiter(wire, UNKNOWN_CAPACITY));
    Some(Promoted {
        promotion: promotion(wire.promotion?),
        is_held: wire.is_held,
        overtaken: overtaken.collect(),
        overtaken_total: wire.overtaken_total,
        skipped_total: wire.skipped_total,
        queue: wire.lock.map(lock_info),
        key_freeze: wire.key_freeze.map(freeze),
    })
}

pub(crate) fn pool(wire: v1::Pool) -> Pool {
    Pool {
        availability: availability(wire.availability()),
        available_total: wire.available_total,
        whole_holder: wire.whole_holder.map(|wire| holder(wire, UNKNOWN_CAPACITY)),
        key: wire.key,
        capacity: wire.capacity,
        free_total: wire.free_total,
        out_total: wire.out_total,
        holders_total: wire.holders_total,
        waiters_total: wire.waiters_total,
        members: wire.members.into_iter().map(pool_member).collect(),
        freeze: wire.freeze.map(freeze),
    }
}

pub(crate) fn pool_member(wire: v1::PoolMember) -> PoolMember {
    PoolMember {
        name: wire.name,
        slot: wire.slot,
        holder: wire.holder.map(|wire| holder(wire, UNKNOWN_CAPACITY)),
        is_blocked: wire.is_blocked,
        out: wire.out.map(|operator| (operator.by, operator.message)),
        is_removed: wire.is_removed,
    }
}
