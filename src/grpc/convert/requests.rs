//! Validates protobuf requests and converts them to core types.
//!
//! This is the only place that checks lengths, ranges and encodings; later layers trust the result. Each error message
//! names the field, the problem and the limit. For the opposite direction, see [`super::responses`].

mod durations;
mod options;
mod values;

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{self, Renew, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::types::{EventOptions, LockSpec, OnDisconnect, Token};
use ticketlock_proto::v1;

use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};
use durations::{lock_delay, max_hold, min_hold, ttl, wait_timeout};
use options::{attach_only, enclosing, job, kept_by, metadata, mode, on_disconnect, outcome, same_owner};
use values::{number_in_range, optional_owner, request_id};

pub use durations::revoke_within;
pub(in crate::grpc) use durations::{ack_patience, required_duration};
pub(super) use options::{once_id, sequence_number};
pub(super) use values::check_text;
pub use values::{key, owner, prefix};
pub(in crate::grpc) use values::{text, ticket, token};

/// Validates and converts a `Lock` request.
pub fn lock_request(mut request: v1::LockRequest, limits: &Limits) -> Result<command::LockRequest, ApiError> {
    if request.if_granted != 0 {
        let problem = "only supported on a Session stream; omit this field";
        return Err(ApiError::field(ErrorReason::Unimplemented, "if_granted", problem));
    }
    let owner = owner(&request.owner, limits)?;
    take_lock(owner, &mut request, limits)
}

/// Like [`lock_request`], but with an already validated owner. Moves only the metadata out of the message, so that
/// a session can reuse its other buffers.
pub fn take_lock(
    owner: Arc<str>,
    request: &mut v1::LockRequest,
    limits: &Limits,
) -> Result<command::LockRequest, ApiError> {
    let attach = request.attach.unwrap_or_default();
    let attach_only = attach_only(attach.mode)?;
    let events = request.events.unwrap_or_default();
    let spec = LockSpec {
        key: key(&request.key, limits)?,
        owner,
        request_id: request_id("request_id", &request.request_id)?,
        mode: mode(request.mode, request.permits, request.capacity, limits)?,
        wait_timeout: wait_timeout(request.wait_timeout.as_ref())?,
        on_disconnect: on_disconnect(request.on_disconnect, request.grace.as_ref(), limits)?,
        same_owner: same_owner(request.same_owner)?,
        lock_delay: lock_delay(request.lock_delay.as_ref(), limits)?,
        max_hold: max_hold(request.max_hold.as_ref(), limits)?,
        min_hold: min_hold(request.min_hold.as_ref(), limits)?,
        newest: request.newest,
        metadata: metadata(&mut request.metadata, limits)?,
        client: None,
        is_manual: false,
    };

    let options = LockOptions {
        kept_by: kept_by(request),
        // Also set for LEASE and GRACE, because a retry keeps the policy of its first attempt, which may be the default.
        outlives_stream: request.on_disconnect() != v1::OnDisconnect::Release,
        reports_detach: request.reports_detach,
        queues_again: request.queues_again,
        job: job(&spec, request.once.as_deref(), request.sequence, request.record_run)?,
        enclosing: match &request.enclosing {
            Some(stated) => Some(enclosing(stated, limits)?),
            None => None,
        },
        ..LockOptions::default()
    };

    Ok(command::LockRequest {
        spec: Arc::new(spec),
        attach_number: attach.number,
        attach_only,
        detect_deadlock: request.detect_deadlock,
        client_tickets: None,
        stream: None,
        ttl: ttl(request.ttl.as_ref(), limits)?.unwrap_or(limits.ttl_default),
        events: EventOptions {
            queue_updates: events.queue_updates,
            contended: events.contended,
            expiring: events.expiring,
        },
        options,
    })
}

/// Validates and converts a `TryLock` request. It always has `on_disconnect` LEASE, and never waits.
pub fn try_lock_request(mut request: v1::TryLockRequest, limits: &Limits) -> Result<command::LockRequest, ApiError> {
    let spec = LockSpec {
        key: key(&request.key, limits)?,
        owner: owner(&request.owner, limits)?,
        request_id: request_id("request_id", &request.request_id)?,
        mode: mode(request.mode, request.permits, request.capacity, limits)?,
        wait_timeout: Some(Duration::ZERO),
        on_disconnect: OnDisconnect::Lease,
        same_owner: same_owner(request.same_owner)?,
        lock_delay: lock_delay(request.lock_delay.as_ref(), limits)?,
        max_hold: max_hold(request.max_hold.as_ref(), limits)?,
        min_hold: min_hold(request.min_hold.as_ref(), limits)?,
        newest: false,
        metadata: metadata(&mut request.metadata, limits)?,
        client: None,
        is_manual: false,
    };
    let ttl = ttl(request.ttl.as_ref(), limits)?.unwrap_or(limits.ttl_default);
    let options = LockOptions {
        job: job(&spec, request.once.as_deref(), None, request.record_run)?,
        reports_detach: request.reports_detach,
        ..LockOptions::default()
    };
    Ok(command::LockRequest {
        options,
        ..command::LockRequest::new(spec, ttl)
    })
}

/// Validates and converts an `Unlock` request. It must contain a fencing token, a request id, or both.
pub fn unlock_request(mut request: v1::UnlockRequest, limits: &Limits) -> Result<Unlock, ApiError> {
    // A request ID only identifies a lock together with its owner, so the owner is required. If both the token and the
    // request ID are missing, let `take_unlock` report the missing token rather than a missing owner.
    let owner = if request.fencing_token == 0 && !request.request_id.is_empty() {
        owner(&request.owner, limits)?
    } else {
        optional_owner(&request.owner, limits)?
    };
    take_unlock(owner, &mut request, limits)
}

/// Like [`unlock_request`], but with an already validated owner. Moves only the outcome out of the message, so
/// that a session can reuse its other buffers.
pub fn take_unlock(owner: Arc<str>, request: &mut v1::UnlockRequest, limits: &Limits) -> Result<Unlock, ApiError> {
    let key = key(&request.key, limits)?;
    let unlock_id = request_id("unlock_id", &request.unlock_id)?;
    let request_id = request_id("request_id", &request.request_id)?;
    let token = match (request.fencing_token, request_id) {
        (0, None) => {
            let problem = "missing; set fencing_token or request_id";
            return Err(ApiError::field(ErrorReason::InvalidToken, "fencing_token", problem));
        }
        (0, Some(_)) => None,
        (token, _) => Some(Token(number_in_range("fencing_token", token)?)),
    };

    let stated_outcome = match request.outcome.take() {
        // Ignore the outcome of an abandoned lock. A client may send LOST along with `abandoned`.
        Some(stated) if !request.abandoned => stated,
        _ => v1::Outcome::default(),
    };
    Ok(Unlock {
        key,
        owner,
        token,
        request_id,
        unlock_id,
        outcome: outcome(stated_outcome, limits)?,
        is_outcome_default: request.outcome_is_default,
        outcome_if_detached: request.outcome_if_detached,
        is_max_hold_reached: request.max_hold_reached,
        is_abandoned: request.abandoned,
        is_stopped: request.stopped,
        is_stopped_by_revoke: request.stopped_by_revoke,
    })
}

/// A validated item of a `Renew` request.
pub enum ValidatedRenewal {
    Valid(Renew),
    /// The `ttl` is out of range. This is the result for this item, and not an error of the whole request.
    InvalidTtl,
}

/// Validates and converts a `Renew` request. Except for an invalid `ttl`, each invalid field is an error of the whole
/// request.
pub fn renew_request(request: v1::RenewRequest, limits: &Limits) -> Result<Vec<ValidatedRenewal>, ApiError> {
    let owner = optional_owner(&request.owner, limits)?;
    let count = request.items.len();
    if count == 0 || count > limits.page_max {
        let problem = format!("expected 1 to {} items, got {count}", limits.page_max);
        return Err(ApiError::field(ErrorReason::InvalidItems, "items", problem).with("limit", limits.page_max));
    }
    let items = request.items.iter();
    items.map(|item| renew_item(&owner, item, limits)).collect()
}

/// Validates and converts one item of a `Renew` request.
pub fn renew_item(owner: &Arc<str>, item: &v1::RenewItem, limits: &Limits) -> Result<ValidatedRenewal, ApiError> {
    let key = key(&item.key, limits)?;
    let token = token("fencing_token", item.fencing_token)?;
    Ok(match ttl(item.ttl.as_ref(), limits) {
        Ok(ttl) => ValidatedRenewal::Valid(Renew {
            key,
            owner: Arc::clone(owner),
            token,
            ttl,
            detaches: item.detach,
        }),
        Err(_) => ValidatedRenewal::InvalidTtl,
    })
}

/// Validates a page size or a waiters limit; 0 means `default`.
pub fn result_limit(field: &'static str, value: u32, default: usize, limits: &Limits) -> Result<usize, ApiError> {
    let size = usize::try_from(value).unwrap_or(usize::MAX);
    if size > limits.page_max {
        let problem = format!("expected at most {}, got {value}", limits.page_max);
        return Err(ApiError::field(ErrorReason::InvalidPage, field, problem).with("limit", limits.page_max));
    }
    Ok(if size == 0 { default } else { size })
}

/// Returns the key after which a page begins, or `None` for the first page.
pub fn page_token(value: &str, limits: &Limits) -> Result<Option<String>, ApiError> {
    let refuse = || ApiError::field(ErrorReason::InvalidPage, "page_token", "not a valid page token");

    if value.is_empty() {
        return Ok(None);
    }
    if value.len() > limits.key_bytes_max * 2
        || !value.len().is_multiple_of(2)
        || !value.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return Err(refuse());
    }

    let mut bytes = Vec::new();
    for at in (0..value.len()).step_by(2) {
        let digits = value.get(at..at + 2).ok_or_else(refuse)?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| refuse())?);
    }
    let after = String::from_utf8(bytes).map_err(|_| refuse())?;
    Ok(Some(after))
}

/// Returns the token for the page after a key: its bytes in hexadecimal notation, which is safe in any text.
#[must_use]
pub fn to_page_token(last: &str) -> String {
    use std::fmt::Write as _;
    let mut token = String::with_capacity(last.len() * 2);
    for byte in last.bytes() {
        // Writing to a `String` never fails.
        let _ = write!(token, "{byte:02x}");
    }
    token
}

#[cfg(test)]
mod tests;
