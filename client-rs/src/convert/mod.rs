//! Conversion between protocol types and the types of this crate. Functions with the suffix `_to_wire` return protocol
//! types. This file has the basic values and simple results, and each submodule has one topic.

pub(crate) mod control;
pub(crate) mod events;
pub(crate) mod jobs;
pub(crate) mod keys;

use std::time::{Duration, SystemTime};

use ticketlock_proto::v1;

use crate::error::Error;
use crate::types::servers::{ServerState, ServerStatus};
use crate::types::{
    ForceUnlockResult, LostReason, Mode, OnDisconnect, Outcome, OutcomeStatus, PartitionScope, RenewResult, SameOwner,
    ServerInfo, ServerWarning, TokenCheck, UnlockResult,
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

pub(crate) fn unlock(wire: v1::UnlockResponse) -> Result<UnlockResult, Error> {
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
pub(crate) fn own_unlock(wire: v1::UnlockResponse) -> Result<UnlockResult, Error> {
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
pub(crate) fn only_renewal(wire: v1::RenewResponse) -> Result<v1::RenewResult, Error> {
    let first = wire.results.into_iter().next();
    first.ok_or_else(|| unknown_answer("RenewResponse"))
}

pub(crate) fn renew(wire: &v1::RenewResult) -> Result<RenewResult, Error> {
    match wire.status() {
        v1::RenewStatus::Renewed => Ok(RenewResult::Renewed {
            ttl: wire.ttl.map(duration).unwrap_or_default(),
        }),
        v1::RenewStatus::NotHeld => Ok(RenewResult::NotHeld),
        v1::RenewStatus::InvalidTtl => Ok(RenewResult::InvalidTtl),
        v1::RenewStatus::Unspecified => Err(unknown_answer("RenewStatus")),
    }
}

pub(crate) fn force_unlock(wire: v1::ForceUnlockResponse) -> Result<ForceUnlockResult, Error> {
    match wire.result() {
        v1::ForceUnlockResult::Revoked => Ok(ForceUnlockResult::Revoked { owner: wire.owner }),
        v1::ForceUnlockResult::Requested => Ok(ForceUnlockResult::Requested { owner: wire.owner }),
        v1::ForceUnlockResult::AlreadyReleased => Ok(ForceUnlockResult::AlreadyReleased),
        v1::ForceUnlockResult::NotFound => Ok(ForceUnlockResult::NotFound),
        v1::ForceUnlockResult::Unspecified => Err(unknown_answer("ForceUnlockResult")),
    }
}

/// The error for a response that this client version does not recognize.
pub(crate) fn unknown_answer(what: &str) -> Error {
    Error::from(tonic::Status::unknown(format!(
        "unrecognized {what} in the server's response; the server may be newer than this client"
    )))
}

pub(crate) fn scope(wire: v1::PartitionScope) -> PartitionScope {
    let others = wire.other_servers.into_iter();
    PartitionScope {
        partition: wire.partition,
        other_partitions: wire.other_partitions,
        other_endpoints: others.map(|servers| (servers.partition, servers.endpoints)).collect(),
    }
}

pub(crate) fn server_info(wire: v1::GetServerInfoResponse) -> ServerInfo {
    let warning = |v1::ServerWarning { kind, message }| ServerWarning { kind, message };
    ServerInfo {
        version: wire.version,
        boot_id: wire.boot_id,
        store_id: wire.store_id,
        store: wire.store,
        durability: wire.durability,
        shards: wire.shards,
        uptime: wire.uptime.map(duration).unwrap_or_default(),
        active_for: wire.active_for.map(duration),
        partition: (!wire.partition.is_empty()).then_some(wire.partition),
        paused_for: wire.paused_for.map(duration),
        warnings: wire.warnings.into_iter().map(warning).collect(),
        limits: wire.limits.into_iter().collect(),
        servers: wire.servers.into_iter().map(server_status).collect(),
        knows_servers: wire.knows_servers,
    }
}

fn server_status(wire: v1::ServerStatus) -> ServerStatus {
    let state = match wire.state() {
        v1::ServerState::Active => ServerState::Active,
        v1::ServerState::Standby => ServerState::Standby,
        v1::ServerState::Loading => ServerState::Loading,
        v1::ServerState::NotReady => ServerState::NotReady,
        v1::ServerState::Stopped => ServerState::Stopped,
        v1::ServerState::Missing => ServerState::Missing,
        v1::ServerState::Unspecified => ServerState::Unknown,
    };
    ServerStatus {
        address: wire.address,
        host: wire.host,
        version: wire.version,
        state,
        report_age: wire.report_age.map(duration),
    }
}
