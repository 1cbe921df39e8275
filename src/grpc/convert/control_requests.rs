//! Validates the requests for freezes and pools.

use std::collections::HashSet;
use std::sync::Arc;

use ticketlock_core::control::{MEMBERS_MAX, Notice, PoolChange, Scope};
use ticketlock_proto::v1;

use super::requests::{prefix, text};
use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason, Failure, Reason};

/// Bound: the length of the name of a member.
const NAME_BYTES_MAX: usize = 64;

pub(in crate::grpc) fn scope(value: Option<&str>, is_exact: bool, limits: &Limits) -> Result<Scope, Failure> {
    let refuse = |problem| Err(Failure::field(ErrorReason::InvalidPrefix, "prefix", problem));
    match value {
        None => refuse("missing; name the start of the keys, or an empty text for all keys"),
        Some("") if is_exact => refuse("empty, but is_exact needs a key"),
        Some(value) if value.ends_with('*') && !is_exact => {
            refuse("a * only matches a *. Leave it out: \"deploy/\" stands for all keys that start with it")
        }
        Some(value) => Ok(Scope::new(prefix(value, limits)?, is_exact)),
    }
}

pub(in crate::grpc) fn pool_change(request: &v1::SetPoolRequest, notice: Notice) -> Result<PoolChange, ApiError> {
    let (capacity, count) = (request.capacity, request.members.len());
    if (capacity == 0) == (count == 0) {
        return Err(invalid_pool(
            "members",
            "set either the members or a capacity of at least 1",
        ));
    } else if capacity as usize > MEMBERS_MAX {
        return Err(invalid_pool(
            "capacity",
            &format!("{capacity}, the limit is {MEMBERS_MAX}"),
        ));
    } else if count > MEMBERS_MAX {
        return Err(invalid_pool(
            "members",
            &format!("{count} names, the limit is {MEMBERS_MAX}"),
        ));
    } else if count == 0 {
        return Ok(PoolChange::Capacity(capacity, notice));
    }
    let (mut names, mut known) = (Vec::new(), HashSet::with_hasher(foldhash::fast::FixedState::default()));
    for name in &request.members {
        let name = member_name("members", name)?;
        if !known.insert(Arc::clone(&name)) {
            return Err(invalid_pool("members", &format!("{name:?} is listed twice")));
        }
        names.push(name);
    }
    Ok(PoolChange::Members(names, notice))
}

/// Names often come from files, so spaces, line ends and byte order marks around them do not count.
pub(in crate::grpc) fn member_name(field: &'static str, name: &str) -> Result<Arc<str>, ApiError> {
    let name = name.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}');
    let name = text(ErrorReason::InvalidItems, field, name, 1, NAME_BYTES_MAX);
    match name.map_err(|failure| ApiError::with_reason(Reason::InvalidPool, failure))? {
        name if name.contains(',') => Err(invalid_pool(
            field,
            &format!("{name:?} contains a comma; list each name by itself"),
        )),
        name => Ok(name),
    }
}

pub(in crate::grpc) fn invalid_pool(field: &'static str, problem: &str) -> ApiError {
    ApiError::with_reason(
        Reason::InvalidPool,
        Failure::field(ErrorReason::InvalidItems, field, problem),
    )
}
