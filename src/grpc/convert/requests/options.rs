//! Validates the options of a lock request and of an unlock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::control::POOL_CAPACITY;
use ticketlock_core::job::Job;
use ticketlock_core::options::EnclosingLocks;
use ticketlock_core::types::{KeptBy, LockSpec, Mode, OnDisconnect, Outcome, OutcomeStatus, SameOwner};
use ticketlock_proto::v1;

use super::durations::duration_in_range;
use super::values::{NUMBERS_END, check_number, check_text};
use crate::config::limits::{ENCLOSING_KEYS_MAX, Limits};
use crate::status::{ApiError, ErrorReason};

/// Bound: the length of `once`.
const ONCE_BYTES_MAX: usize = 128;

/// Returns true if the attach mode is ONLY.
pub(super) fn attach_only(value: i32) -> Result<bool, ApiError> {
    match v1::AttachMode::try_from(value) {
        Ok(v1::AttachMode::Unspecified | v1::AttachMode::OrCreate) => Ok(false),
        Ok(v1::AttachMode::Only) => Ok(true),
        Err(_) => Err(unknown(ErrorReason::InvalidAttach, "attach.mode", value)),
    }
}

/// Validates a mode together with `permits` and `capacity`, which are only allowed for PERMITS.
#[inline]
pub(super) fn mode(value: i32, permits: u32, capacity: u32, limits: &Limits) -> Result<Mode, ApiError> {
    let refuse = |field: &'static str, problem: String| {
        Err(ApiError::field(ErrorReason::InvalidPermits, field, problem).with("limit", limits.permits_max))
    };

    let mode = match v1::LockMode::try_from(value) {
        Ok(v1::LockMode::Unspecified | v1::LockMode::Exclusive | v1::LockMode::ExclusiveJob) => Mode::Exclusive,
        Ok(v1::LockMode::Shared) => Mode::Shared,
        Ok(v1::LockMode::Permits) if capacity == 0 && (1..=limits.permits_max).contains(&permits) => {
            // A request without a capacity asks for permits from the pool defined for its key.
            let capacity = POOL_CAPACITY;
            return Ok(Mode::Permits { permits, capacity });
        }
        Ok(v1::LockMode::Permits) => Mode::Permits { permits, capacity },
        Err(_) => return Err(unknown(ErrorReason::InvalidMode, "mode", value)),
    };

    if let Mode::Permits { .. } = mode {
        if capacity > limits.permits_max {
            return refuse(
                "capacity",
                format!("expected 1 to {}, got {capacity}", limits.permits_max),
            );
        }
        if capacity == 0 {
            return refuse(
                "permits",
                format!("expected 1 to {}, got {permits}", limits.permits_max),
            );
        }
        if permits == 0 || permits > capacity {
            return refuse(
                "permits",
                format!("expected 1 to {capacity} (the capacity), got {permits}"),
            );
        }
    } else if permits != 0 {
        return refuse(
            "permits",
            format!("expected 0 unless `mode` is LOCK_MODE_PERMITS, got {permits}"),
        );
    } else if capacity != 0 {
        return refuse(
            "capacity",
            format!("expected 0 unless `mode` is LOCK_MODE_PERMITS, got {capacity}"),
        );
    }
    Ok(mode)
}

/// Validates `on_disconnect` together with `grace`, which is only allowed for GRACE.
pub(super) fn on_disconnect(
    value: i32,
    grace: Option<&prost_types::Duration>,
    limits: &Limits,
) -> Result<OnDisconnect, ApiError> {
    let policy = match v1::OnDisconnect::try_from(value) {
        Ok(v1::OnDisconnect::Unspecified | v1::OnDisconnect::Release) => OnDisconnect::Release,
        Ok(v1::OnDisconnect::Grace) => {
            let range = Duration::ZERO..=limits.grace_max;
            let grace = match grace {
                Some(grace) => duration_in_range(ErrorReason::InvalidGrace, "grace", grace, &range)?,
                None => limits.grace_default,
            };
            return Ok(OnDisconnect::Grace(grace));
        }
        Ok(v1::OnDisconnect::Lease) => OnDisconnect::Lease,
        Err(_) => return Err(unknown(ErrorReason::InvalidOnDisconnect, "on_disconnect", value)),
    };
    if grace.is_some() {
        let problem = "only allowed if on_disconnect is GRACE";
        return Err(ApiError::field(ErrorReason::InvalidGrace, "grace", problem));
    }
    Ok(policy)
}

/// Returns what keeps the requested lock alive, other than its client's renewals (T6).
pub(super) fn kept_by(request: &v1::LockRequest) -> KeptBy {
    match (request.client_renews, request.grace) {
        (false, _) => KeptBy::StreamAndGrace,
        (true, Some(_)) => KeptBy::Grace,
        (true, None) => KeptBy::Nothing,
    }
}

pub(super) fn same_owner(value: i32) -> Result<SameOwner, ApiError> {
    match v1::SameOwner::try_from(value) {
        Ok(v1::SameOwner::Unspecified | v1::SameOwner::Wait) => Ok(SameOwner::Wait),
        Ok(v1::SameOwner::Reenter) => Ok(SameOwner::Reenter),
        Ok(v1::SameOwner::Refuse) => Ok(SameOwner::Refuse),
        Err(_) => Err(unknown(ErrorReason::InvalidSameOwner, "same_owner", value)),
    }
}

/// Validates a request's job options. Returns `None` if none is set, in which case the run is not recorded.
#[inline]
pub(super) fn job(
    spec: &LockSpec,
    once: Option<&str>,
    sequence: Option<u64>,
    record_run: bool,
) -> Result<Option<Arc<Job>>, ApiError> {
    if once.is_none() && sequence.is_none() {
        return Ok(record_run.then(Arc::default));
    }
    let job = job_with_conditions(spec, once, sequence)?;
    Ok(Some(Arc::new(job)))
}

/// Validates a job that has `once`, `sequence` or both, and checks that the request's other fields allow them.
fn job_with_conditions(spec: &LockSpec, once: Option<&str>, sequence: Option<u64>) -> Result<Job, ApiError> {
    let invalid = |field, problem: &str| ApiError::field(ErrorReason::InvalidJob, field, problem);
    let field = if once.is_some() { "once" } else { "sequence" };
    if spec.mode != Mode::Exclusive {
        let problem = "requires an exclusive lock; other modes let jobs run concurrently";
        return Err(invalid(field, problem));
    }
    if spec.same_owner == SameOwner::Reenter {
        return Err(invalid(
            field,
            "not allowed if same_owner is REENTER; set same_owner to WAIT",
        ));
    }
    if sequence.is_some() && !spec.newest {
        return Err(invalid("sequence", "requires the `newest` option to be set"));
    }
    let mut job = Job::default();
    if let Some(once) = once {
        job.once = Some(once_id(once)?);
    }
    if let Some(sequence) = sequence {
        job.sequence = Some(sequence_number("sequence", sequence)?);
    }
    Ok(job)
}

/// Validates a job's `once` ID.
pub(in crate::grpc::convert) fn once_id(value: &str) -> Result<Arc<str>, ApiError> {
    match check_text(value, 1, ONCE_BYTES_MAX) {
        Ok(()) => Ok(value.into()),
        Err(problem) => Err(ApiError::field(ErrorReason::InvalidJob, "once", problem).with("limit", ONCE_BYTES_MAX)),
    }
}

/// Validates a job's sequence number.
pub(in crate::grpc::convert) fn sequence_number(field: &'static str, value: u64) -> Result<u64, ApiError> {
    match check_number(value) {
        Ok(()) => Ok(value),
        Err(problem) => Err(ApiError::field(ErrorReason::InvalidJob, field, problem).with("limit", NUMBERS_END - 1)),
    }
}

/// Validates `enclosing`, the keys that the client already holds while it makes this nested request.
pub(super) fn enclosing(stated: &v1::EnclosingLocks, limits: &Limits) -> Result<Arc<EnclosingLocks>, ApiError> {
    let count = stated.keys.len();
    if count > ENCLOSING_KEYS_MAX {
        let problem = format!("expected at most {ENCLOSING_KEYS_MAX} keys, got {count}; list only the innermost ones");
        return Err(ApiError::field(ErrorReason::InvalidItems, "enclosing", problem).with("limit", ENCLOSING_KEYS_MAX));
    }
    let mut locks = EnclosingLocks::default();
    for key in &stated.keys {
        let checked = check_text(key, 1, limits.key_bytes_max);
        checked.map_err(|problem| ApiError::field(ErrorReason::InvalidKey, "enclosing", problem))?;
        locks.keys.push(key.as_str().into());
    }
    Ok(Arc::new(locks))
}

/// Validates the outcome of an unlock. The status LOST is reserved for the server.
pub(super) fn outcome(value: v1::Outcome, limits: &Limits) -> Result<Outcome, ApiError> {
    let status = match v1::OutcomeStatus::try_from(value.status) {
        Ok(v1::OutcomeStatus::Unspecified) => OutcomeStatus::Unspecified,
        Ok(v1::OutcomeStatus::Success) => OutcomeStatus::Success,
        Ok(v1::OutcomeStatus::Failure) => OutcomeStatus::Failure,
        Ok(v1::OutcomeStatus::Lost) => {
            let problem = "only the server can set LOST";
            return Err(ApiError::field(ErrorReason::InvalidOutcome, "outcome.status", problem));
        }
        Err(_) => return Err(unknown(ErrorReason::InvalidOutcome, "outcome.status", value.status)),
    };

    if value.note.len() > limits.note_bytes_max {
        let problem = format!(
            "too long: {} bytes exceeds the limit of {} bytes",
            value.note.len(),
            limits.note_bytes_max
        );
        let failure = ApiError::field(ErrorReason::InvalidOutcome, "outcome.note", problem);
        return Err(failure.with("limit", limits.note_bytes_max));
    }

    Ok(Outcome {
        status,
        note: value.note,
    })
}

/// Validates the size of the metadata, and sorts it by name, because the order of a hash map is random.
pub(super) fn metadata(
    map: &mut HashMap<String, String>,
    limits: &Limits,
) -> Result<Box<[(String, String)]>, ApiError> {
    if map.is_empty() {
        return Ok(Box::default());
    }
    let bytes: usize = map.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > limits.metadata_bytes_max {
        let problem = format!(
            "expected at most {} bytes in total, got {bytes}",
            limits.metadata_bytes_max
        );
        let failure = ApiError::field(ErrorReason::InvalidMetadata, "metadata", problem);
        return Err(failure.with("limit", limits.metadata_bytes_max));
    }
    let mut entries: Vec<(String, String)> = map.drain().collect();
    entries.sort_unstable();
    Ok(entries.into_boxed_slice())
}

/// Returns the error for an unknown value of an enum.
fn unknown(reason: ErrorReason, field: &'static str, value: i32) -> ApiError {
    ApiError::field(reason, field, format!("unknown enum value {value}"))
}
