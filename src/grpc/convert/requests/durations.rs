//! Validates the durations in requests.

use std::time::Duration;

use humantime::format_duration;

use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};

pub(super) fn ttl(value: Option<&prost_types::Duration>, limits: &Limits) -> Result<Option<Duration>, ApiError> {
    let Some(value) = value else { return Ok(None) };
    let range = limits.ttl_min..=limits.ttl_max;
    duration_in_range(ErrorReason::InvalidTtl, "ttl", value, &range).map(Some)
}

/// Accepts any duration that is not negative.
pub(super) fn wait_timeout(value: Option<&prost_types::Duration>) -> Result<Option<Duration>, ApiError> {
    let Some(value) = value else { return Ok(None) };
    let range = Duration::ZERO..=Duration::MAX;
    duration_in_range(ErrorReason::InvalidWaitTimeout, "wait_timeout", value, &range).map(Some)
}

pub(super) fn lock_delay(value: Option<&prost_types::Duration>, limits: &Limits) -> Result<Duration, ApiError> {
    let Some(value) = value else { return Ok(Duration::ZERO) };
    let range = Duration::ZERO..=limits.lock_delay_max;
    duration_in_range(ErrorReason::InvalidLockDelay, "lock_delay", value, &range)
}

pub(super) fn max_hold(value: Option<&prost_types::Duration>, limits: &Limits) -> Result<Option<Duration>, ApiError> {
    let Some(value) = value else { return Ok(None) };
    let range = limits.ttl_min..=limits.ttl_max;
    duration_in_range(ErrorReason::InvalidMaxHold, "max_hold", value, &range).map(Some)
}

pub(super) fn min_hold(value: Option<&prost_types::Duration>, limits: &Limits) -> Result<Duration, ApiError> {
    let Some(value) = value else { return Ok(Duration::ZERO) };
    let range = Duration::ZERO..=limits.ttl_max;
    duration_in_range(ErrorReason::InvalidMinHold, "min_hold", value, &range)
}

/// Validates `Hello.ack_patience`, and caps it at the maximum TTL.
pub(in crate::grpc) fn ack_patience(value: &prost_types::Duration, limits: &Limits) -> Result<Duration, ApiError> {
    let range = Duration::ZERO..=Duration::MAX;
    let patience = duration_in_range(ErrorReason::InvalidSession, "hello.ack_patience", value, &range)?;
    Ok(patience.min(limits.ttl_max))
}

/// Validates the time that a holder has to release its lock.
pub fn revoke_within(value: Option<&prost_types::Duration>, limits: &Limits) -> Result<Duration, ApiError> {
    let Some(value) = value else { return Ok(Duration::ZERO) };
    let range = Duration::ZERO..=limits.ttl_max;
    duration_in_range(ErrorReason::InvalidGrace, "within", value, &range)
}

/// Validates the duration of a manual hold or a freeze. A missing duration is treated as zero.
pub(in crate::grpc) fn required_duration(
    field: &'static str,
    value: Option<&prost_types::Duration>,
    range: &std::ops::RangeInclusive<Duration>,
) -> Result<Duration, ApiError> {
    let value = value.copied().unwrap_or_default();
    duration_in_range(ErrorReason::InvalidTtl, field, &value, range)
}

/// Validates a duration: it must be in `range`, and its nanoseconds must be less than a second, as
/// `google.protobuf.Duration` requires.
pub(super) fn duration_in_range(
    reason: ErrorReason,
    field: &'static str,
    value: &prost_types::Duration,
    range: &std::ops::RangeInclusive<Duration>,
) -> Result<Duration, ApiError> {
    let limit = || match *range.end() {
        Duration::MAX => "expected a non-negative duration".to_owned(),
        end => format!(
            "expected {} to {}",
            format_duration(*range.start()),
            format_duration(end)
        ),
    };
    let refuse = |problem: String| Err(ApiError::field(reason, field, format!("{}, got {problem}", limit())));

    let (Ok(seconds), Ok(nanos @ 0..1_000_000_000)) = (u64::try_from(value.seconds), u32::try_from(value.nanos)) else {
        let seconds = value.seconds as f64 + f64::from(value.nanos) / 1e9;
        return refuse(format!("an invalid duration ({seconds} s)"));
    };
    let span = Duration::new(seconds, nanos);
    if !range.contains(&span) {
        return refuse(format_duration(span).to_string());
    }
    Ok(span)
}
