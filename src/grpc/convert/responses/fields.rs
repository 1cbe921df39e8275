//! Converts the fields that many messages share, and estimates encoded sizes.

use std::collections::HashMap;
use std::time::Duration;

use ticketlock_core::types::{LockSpec, LostReason, Mode, Outcome, OutcomeStatus, Token};
use ticketlock_proto::v1;

/// Space reserved for the Protobuf tag and length prefix of a nested message.
pub(in crate::grpc) const FIELD_OVERHEAD_BYTES: usize = 8;

#[must_use]
pub fn lost(token: Token, reason: &LostReason) -> v1::Lost {
    let (by, message) = match reason {
        LostReason::Revoked { by, message } => (by.to_string(), message.to_string()),
        _ => (String::new(), String::new()),
    };
    v1::Lost {
        fencing_token: token.0,
        reason: lost_reason(reason).into(),
        by,
        message,
    }
}

pub(super) fn lost_reason(reason: &LostReason) -> v1::LostReason {
    match reason {
        LostReason::Expired => v1::LostReason::Expired,
        LostReason::Disconnected => v1::LostReason::Disconnected,
        LostReason::Revoked { .. } => v1::LostReason::Revoked,
        LostReason::MaxHold => v1::LostReason::MaxHold,
        LostReason::NotAcked => v1::LostReason::NotAcked,
    }
}

pub(in crate::grpc) fn outcome(value: Outcome) -> v1::Outcome {
    let status = match value.status {
        OutcomeStatus::Unspecified => v1::OutcomeStatus::Unspecified,
        OutcomeStatus::Success => v1::OutcomeStatus::Success,
        OutcomeStatus::Failure => v1::OutcomeStatus::Failure,
        OutcomeStatus::Lost => v1::OutcomeStatus::Lost,
    };
    v1::Outcome {
        status: status.into(),
        note: value.note,
    }
}

pub(super) fn mode(mode: Mode) -> v1::LockMode {
    match mode {
        Mode::Exclusive => v1::LockMode::Exclusive,
        Mode::Shared => v1::LockMode::Shared,
        Mode::Permits { .. } => v1::LockMode::Permits,
    }
}

pub(in crate::grpc) fn permits(mode: Mode) -> u32 {
    match mode {
        Mode::Permits { permits, .. } => permits,
        Mode::Exclusive | Mode::Shared => 0,
    }
}

/// Returns the network address of the client that sent the request. Clients recognize a manual hold by its address.
pub(super) fn address(spec: &LockSpec) -> String {
    if spec.is_manual {
        return "by hand".to_owned();
    }
    spec.client.as_deref().unwrap_or_default().to_owned()
}

pub(super) fn metadata(entries: &[(String, String)]) -> HashMap<String, String> {
    entries.iter().cloned().collect()
}

/// Returns an upper bound on the encoded size of `items` as a repeated field.
pub(in crate::grpc) fn list_bytes(items: &[impl prost::Message]) -> usize {
    items.iter().map(|item| item.encoded_len() + FIELD_OVERHEAD_BYTES).sum()
}

pub(in crate::grpc) fn timestamp(unix_seconds: u64) -> prost_types::Timestamp {
    let seconds = i64::try_from(unix_seconds).unwrap_or(i64::MAX);
    prost_types::Timestamp { seconds, nanos: 0 }
}

/// Converts a duration for a field of a message, which is always an `Option`.
#[must_use]
pub fn duration_field(value: Duration) -> Option<prost_types::Duration> {
    Some(proto_duration(value))
}

/// Converts a duration. Longer ones than the message type can represent become its maximum.
#[must_use]
pub fn proto_duration(value: Duration) -> prost_types::Duration {
    let seconds = i64::try_from(value.as_secs()).unwrap_or(i64::MAX);
    prost_types::Duration {
        seconds,
        nanos: i32::try_from(value.subsec_nanos()).unwrap_or_default(),
    }
}
