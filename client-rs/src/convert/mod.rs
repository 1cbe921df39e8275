//! Conversion between protocol types and the types of this crate. Functions with the suffix `_to_wire` return protocol
//! types.

pub(crate) mod events;

use std::time::{Duration, SystemTime};

use ticketlock_proto::v1;

use crate::types::refusal::{DeadlockStep, Obstacle, RefusedReason};
use crate::types::{
    ForceUnlockResult, Holder, LockInfo, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, PartitionScope,
    Queued, RenewResult, SameOwner, ServerInfo, TokenCheck, UnlockResult, WaitReason, Waiter,
};

/// The server's size limit for an outcome's note.
const NOTE_BYTES_MAX: usize = 256;
/// The capacity reported in [`Mode::Permits`] when the server's message does not include it.
pub(crate) const UNKNOWN_CAPACITY: u32 = 0;

/// Converts a protocol duration. Negative values are invalid in the protocol and are clamped to zero.
pub(crate) fn duration(wire: prost_types::Duration) -> Duration {
    Duration::new(
        u64::try_from(wire.seconds).unwrap_or(0),
        u32::try_from(wire.nanos).unwrap_or(0).min(999_999_999),
    )
}

pub(crate) fn time(wire: Option<prost_types::Timestamp>) -> SystemTime {
    let seconds = wire.map_or(0, |time| u64::try_from(time.seconds).unwrap_or(0));
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

pub(crate) fn duration_to_wire(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or(0),
    }
}

/// Returns the `mode`, `permits` and `capacity` fields of a lock request.
pub(crate) fn mode_to_wire(mode: Mode) -> (i32, u32, u32) {
    match mode {
        Mode::Exclusive => (v1::LockMode::Exclusive.into(), 0, 0),
        Mode::Shared => (v1::LockMode::Shared.into(), 0, 0),
        Mode::Permits { permits, capacity } => (v1::LockMode::Permits.into(), permits, capacity),
    }
}

pub(crate) fn mode(mode: v1::LockMode, permits: u32, capacity: u32) -> Mode {
    match mode {
        v1::LockMode::Unspecified | v1::LockMode::Exclusive | v1::LockMode::ExclusiveJob => Mode::Exclusive,
        v1::LockMode::Shared => Mode::Shared,
        v1::LockMode::Permits => Mode::Permits { permits, capacity },
    }
}

/// Returns the disconnect policy and grace period fields of a lock request.
pub(crate) fn on_disconnect_to_wire(policy: OnDisconnect) -> (i32, Option<prost_types::Duration>) {
    match policy {
        OnDisconnect::Release => (v1::OnDisconnect::Release.into(), None),
        OnDisconnect::Grace(grace) => (v1::OnDisconnect::Grace.into(), Some(duration_to_wire(grace))),
        OnDisconnect::Lease => (v1::OnDisconnect::Lease.into(), None),
    }
}

pub(crate) fn same_owner_to_wire(same: SameOwner) -> i32 {
    match same {
        SameOwner::Wait => v1::SameOwner::Wait.into(),
        SameOwner::Reenter => v1::SameOwner::Reenter.into(),
        SameOwner::Refuse => v1::SameOwner::Refuse.into(),
    }
}

pub(crate) fn outcome_to_wire(outcome: Outcome) -> v1::Outcome {
    let status = match outcome.status {
        OutcomeStatus::Unspecified => v1::OutcomeStatus::Unspecified,
        OutcomeStatus::Success => v1::OutcomeStatus::Success,
        OutcomeStatus::Failure => v1::OutcomeStatus::Failure,
        OutcomeStatus::Lost => v1::OutcomeStatus::Lost,
    };
    // Truncate an oversized note, so that it cannot make the unlock fail.
    let mut note = outcome.note;
    let end = (0..=NOTE_BYTES_MAX).rev().find(|end| note.is_char_boundary(*end));
    note.truncate(end.unwrap_or_default());
    v1::Outcome {
        status: status.into(),
        note,
    }
}

pub(crate) fn outcome(wire: v1::Outcome) -> Outcome {
    let status = match wire.status() {
        v1::OutcomeStatus::Unspecified => OutcomeStatus::Unspecified,
        v1::OutcomeStatus::Success => OutcomeStatus::Success,
        v1::OutcomeStatus::Failure => OutcomeStatus::Failure,
        v1::OutcomeStatus::Lost => OutcomeStatus::Lost,
    };
    Outcome {
        status,
        note: wire.note,
    }
}

pub(crate) fn queued(wire: v1::Queued) -> Queued {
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
    }
}

pub(crate) fn lost(wire: v1::Lost) -> LostReason {
    match lost_reason(wire.reason()) {
        Some(LostReason::Revoked { .. }) => LostReason::Revoked {
            by: wire.by,
            message: wire.message,
        },
        Some(reason) => reason,
        None => LostReason::Unknown,
    }
}

fn lost_reason(reason: v1::LostReason) -> Option<LostReason> {
    match reason {
        v1::LostReason::Unspecified => None,
        v1::LostReason::Expired => Some(LostReason::Expired),
        v1::LostReason::Disconnected => Some(LostReason::Disconnected),
        v1::LostReason::Revoked => Some(LostReason::Revoked {
            by: String::new(),
            message: String::new(),
        }),
        v1::LostReason::MaxHold => Some(LostReason::MaxHold),
        v1::LostReason::NotAcked => Some(LostReason::NotAcked),
        v1::LostReason::StoreChanged => Some(LostReason::StoreChanged),
    }
}

pub(crate) fn refused_reason(reason: v1::RefusedReason) -> RefusedReason {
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

pub(crate) fn refused(wire: v1::Refused) -> crate::Error {
    let (reason, obstacle) = refusal(wire);
    crate::Error::NotAcquired { reason, obstacle }
}

pub(crate) fn refusal(wire: v1::Refused) -> (RefusedReason, Option<Obstacle>) {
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

pub(crate) fn unlock(wire: v1::UnlockResponse) -> Result<UnlockResult, crate::Error> {
    match wire.result() {
        v1::UnlockResult::Released => Ok(UnlockResult::Released {
            claims_left: wire.hold_count,
        }),
        v1::UnlockResult::AlreadyReleased => Ok(UnlockResult::AlreadyReleased {
            ended_by: lost_reason(wire.ended_by()),
        }),
        v1::UnlockResult::NotFound => Ok(UnlockResult::NotFound),
        v1::UnlockResult::LockByOther => Ok(UnlockResult::LockByOther),
        v1::UnlockResult::Cancelled => Ok(UnlockResult::Cancelled),
        v1::UnlockResult::Unspecified => Err(unknown_answer("UnlockResult")),
    }
}

/// Like [`unlock`], but for the holder's own unlock. A release by another client is reported as lock loss.
pub(crate) fn own_unlock(wire: v1::UnlockResponse) -> Result<UnlockResult, crate::Error> {
    if wire.released_by() == v1::ReleasedBy::Other {
        let ended_by = Some(LostReason::Unlocked);
        return Ok(UnlockResult::AlreadyReleased { ended_by });
    }
    unlock(wire)
}

pub(crate) fn token_check(wire: v1::CheckTokenResponse) -> TokenCheck {
    TokenCheck {
        is_valid: wire.status() == v1::TokenStatus::Valid,
        lowest_valid: (wire.lowest_valid > 0).then_some(wire.lowest_valid),
        lease_left: wire.lease_left.map(duration).unwrap_or_default(),
        owner: wire.owner,
    }
}

/// Returns the result of a request that renewed one lock.
pub(crate) fn only_renewal(wire: v1::RenewResponse) -> Result<v1::RenewResult, crate::Error> {
    let first = wire.results.into_iter().next();
    first.ok_or_else(|| unknown_answer("RenewResponse"))
}

pub(crate) fn renew(wire: &v1::RenewResult) -> Result<RenewResult, crate::Error> {
    match wire.status() {
        v1::RenewStatus::Renewed => Ok(RenewResult::Renewed {
            ttl: wire.ttl.map(duration).unwrap_or_default(),
        }),
        v1::RenewStatus::NotHeld => Ok(RenewResult::NotHeld),
        v1::RenewStatus::InvalidTtl => Ok(RenewResult::InvalidTtl),
        v1::RenewStatus::Unspecified => Err(unknown_answer("RenewStatus")),
    }
}

pub(crate) fn force_unlock(wire: v1::ForceUnlockResponse) -> Result<ForceUnlockResult, crate::Error> {
    match wire.result() {
        v1::ForceUnlockResult::Revoked => Ok(ForceUnlockResult::Revoked { owner: wire.owner }),
        v1::ForceUnlockResult::Requested => Ok(ForceUnlockResult::Requested { owner: wire.owner }),
        v1::ForceUnlockResult::AlreadyReleased => Ok(ForceUnlockResult::AlreadyReleased),
        v1::ForceUnlockResult::NotFound => Ok(ForceUnlockResult::NotFound),
        v1::ForceUnlockResult::Unspecified => Err(unknown_answer("ForceUnlockResult")),
    }
}

/// The error for a response that this client version does not recognize.
pub(crate) fn unknown_answer(what: &str) -> crate::Error {
    crate::Error::from(tonic::Status::unknown(format!(
        "unrecognized {what} in the server's response; the server may be newer than this client"
    )))
}

pub(crate) fn holder(wire: v1::Holder, capacity: u32) -> Holder {
    let mode = mode(wire.mode(), wire.permits, capacity);
    Holder {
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
    }
}

impl Holder {
    /// Returns true if this is an operator's [manual hold](crate::ManualHold), which no client renews.
    #[must_use]
    pub fn is_manual(&self) -> bool {
        // For a manual hold, the server sends this placeholder instead of a network address.
        // Parsed text: it must match the server's value exactly.
        self.address == "by hand"
    }
}

/// Returns all pool members assigned to a holder. An older server or a truncated response sends only `first`, which is
/// empty if the key has no pool.
pub(crate) fn members(first: String, all: Vec<String>) -> Vec<String> {
    if all.is_empty() && !first.is_empty() {
        return vec![first];
    }
    all
}

pub(crate) fn waiter(wire: v1::Waiter, capacity: u32) -> Waiter {
    let mode = mode(wire.mode(), wire.permits, capacity);
    Waiter {
        owner: wire.owner,
        ticket: wire.ticket,
        position: wire.position,
        mode,
        waited: wire.waited.map(duration).unwrap_or_default(),
        connected: wire.connected,
        metadata: wire.metadata.into_iter().collect(),
        address: wire.address,
    }
}

pub(crate) fn lock_info(wire: v1::LockInfo) -> LockInfo {
    let capacity = wire.capacity;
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
    }
}

pub(crate) fn scope(wire: v1::PartitionScope) -> PartitionScope {
    PartitionScope {
        partition: wire.partition,
        other_partitions: wire.other_partitions,
    }
}

pub(crate) fn server_info(wire: v1::GetServerInfoResponse) -> ServerInfo {
    ServerInfo {
        version: wire.version,
        store_id: wire.store_id,
        store: wire.store,
        durability: wire.durability,
        shards: wire.shards,
        uptime: wire.uptime.map(duration).unwrap_or_default(),
        active_for: wire.active_for.map(duration),
        limits: wire.limits.into_iter().collect(),
    }
}
