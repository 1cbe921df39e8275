//! Validates the requests for freezes, pools and corrections.

use std::collections::HashSet;
use std::sync::Arc;

use ticketlock_core::command::CommandError;
use ticketlock_core::control::{MEMBERS_MAX, Notice, POOL_CAPACITY, PoolChange, Scope};
use ticketlock_core::job::Forget;
use ticketlock_core::types::Mode;
use ticketlock_proto::v1;

use super::requests::{check_text, once_id, prefix, sequence_number};
use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};
use crate::text::quoted_name;

/// Bound: the length of a pool member's name.
const NAME_BYTES_MAX: usize = 64;

/// Validates a freeze's scope: all keys under the prefix `value`, or only the key `value` if `is_exact` is set.
pub(in crate::grpc) fn scope(value: Option<&str>, is_exact: bool, limits: &Limits) -> Result<Scope, ApiError> {
    let refuse = |problem| Err(ApiError::field(ErrorReason::InvalidPrefix, "prefix", problem));
    match value {
        None => refuse("missing; specify a key prefix, or an empty string for all keys"),
        Some("") if is_exact => refuse("must not be empty when is_exact is set"),
        Some(value) if value.ends_with('*') && !is_exact => refuse(
            "wildcards are not supported; omit the *, since a prefix such as \"deploy/\" matches all keys that \
                 start with it",
        ),
        Some(value) => Ok(Scope::new(prefix(value, limits)?, is_exact)),
    }
}

/// Validates the ID of a freeze.
pub(in crate::grpc) fn freeze_id(id: &str) -> Result<&str, ApiError> {
    if id.len() != 12 || !id.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        let problem = "expected 12 lowercase hexadecimal digits, as ListFreezes (`ticketlock freezes`) shows them";
        return Err(ApiError::field(ErrorReason::InvalidFreeze, "id", problem));
    }
    Ok(id)
}

/// Validates a manual hold's `permits` and returns its lock mode. 0 means an exclusive hold of the whole key.
pub(in crate::grpc) fn manual_mode(permits: u32, limits: &Limits) -> Result<Mode, ApiError> {
    if permits == 0 {
        return Ok(Mode::Exclusive);
    }
    if permits > limits.permits_max {
        let problem = format!("expected at most {}, got {permits}", limits.permits_max);
        return Err(ApiError::field(ErrorReason::InvalidPermits, "permits", problem).with("limit", limits.permits_max));
    }
    Ok(Mode::Permits {
        permits,
        capacity: POOL_CAPACITY,
    })
}

/// Rewords a manual hold's capacity mismatch errors, because its request has a `permits` field but no `capacity`.
pub(in crate::grpc) fn manual_error(error: ApiError, permits: u32) -> ApiError {
    match error {
        ApiError::Command(CommandError::CapacityMismatch { capacity: 0 }) => {
            let problem = "unknown pool; check the key with `ticketlock pool ls`, or omit this field";
            ApiError::field(ErrorReason::InvalidPermits, "permits", problem)
        }
        ApiError::Command(CommandError::CapacityMismatch { capacity }) => {
            let problem = format!("expected at most {capacity} (the pool's size), got {permits}");
            let failure = ApiError::field(ErrorReason::CapacityMismatch, "permits", problem);
            failure.with("capacity", capacity)
        }
        other => other,
    }
}

/// Validates the new definition of a pool, which has either named members or a capacity.
pub(in crate::grpc) fn pool_change(request: &v1::SetPoolRequest, notice: Notice) -> Result<PoolChange, ApiError> {
    let capacity = request.capacity;
    let count = request.members.len();
    let has_capacity = capacity > 0;
    let has_members = count > 0;
    if has_capacity && has_members {
        return Err(invalid_pool(
            "members",
            "set either members or a capacity, but not both",
        ));
    }
    if !has_capacity && !has_members {
        let problem = "the list is empty; name at least one member, or set a capacity of at least 1";
        return Err(invalid_pool("members", problem));
    }
    if capacity as usize > MEMBERS_MAX {
        let problem = format!("expected at most {MEMBERS_MAX}, got {capacity}");
        return Err(invalid_pool("capacity", &problem));
    }
    if count > MEMBERS_MAX {
        let problem = format!("expected at most {MEMBERS_MAX} names, got {count}");
        return Err(invalid_pool("members", &problem));
    }

    if has_capacity {
        return Ok(PoolChange::Capacity(capacity, notice));
    }

    let mut names = Vec::new();
    let mut seen = HashSet::with_hasher(foldhash::fast::FixedState::default());
    for name in &request.members {
        let name = member_name("members", name)?;
        if !seen.insert(Arc::clone(&name)) {
            return Err(invalid_pool(
                "members",
                &format!("{} is listed twice", quoted_name(&name)),
            ));
        }
        names.push(name);
    }
    Ok(PoolChange::Members(names, notice))
}

/// Validates a pool member's name. Names often come from files, so surrounding whitespace and byte order marks are
/// trimmed.
pub(in crate::grpc) fn member_name(field: &'static str, name: &str) -> Result<Arc<str>, ApiError> {
    let name = name.trim_matches(|letter: char| letter.is_whitespace() || letter == '\u{feff}');
    if let Err(problem) = check_text(name, 1, NAME_BYTES_MAX) {
        return Err(invalid_pool(field, &problem).with("limit", NAME_BYTES_MAX));
    }
    if name.contains(',') {
        let problem = format!("{} contains a comma; pass each name separately", quoted_name(name));
        return Err(invalid_pool(field, &problem));
    }
    Ok(name.into())
}

/// Validates a `Forget` request, which names either a `once` ID to forget or a sequence number to lower the key to.
pub(in crate::grpc) fn forget(request: &v1::ForgetRequest) -> Result<Forget, ApiError> {
    let invalid = |field, problem: &str| ApiError::field(ErrorReason::InvalidJob, field, problem);
    match (&request.once, request.lower_to) {
        (Some(id), None) => Ok(Forget::Once(once_id(id)?)),
        (None, Some(number)) => Ok(Forget::Above(sequence_number("lower_to", number)?)),
        (None, None) => Err(invalid(
            "once",
            "missing; specify the ID of the job that should be allowed to run again, or set lower_to",
        )),
        (Some(_), Some(_)) => Err(invalid("lower_to", "cannot be combined with once; use two calls")),
    }
}

pub(in crate::grpc) fn invalid_pool(field: &'static str, problem: &str) -> ApiError {
    ApiError::field(ErrorReason::InvalidPool, field, problem)
}
