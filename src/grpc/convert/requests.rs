//! Validates requests and converts them into the types of the core.
//!
//! All lengths, ranges and encodings are checked here, and not again later. An error message names the field, the problem and the
//! limit. The opposite direction is in [`super::responses`].

mod durations;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{self, Renew, Unlock};
use ticketlock_core::control::POOL_CAPACITY;
use ticketlock_core::job::Job;
use ticketlock_core::options::{RequestOptions, WithOptions};
use ticketlock_core::types::{
    EventOptions, KeptBy, LockSpec, Mode, OnDisconnect, Outcome, OutcomeStatus, RequestId, SameOwner, TicketId, Token,
};
use ticketlock_proto::v1;

use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason, Failure, Reason};
use durations::{duration_in_range, lock_delay, max_hold, min_hold, ttl, wait_timeout};

pub use durations::revoke_within;
pub(in crate::grpc) use durations::{ack_patience, required_duration};

/// Tickets and tokens are less than this, so that languages that only have floating-point numbers can represent them.
const NUMBERS_END: u64 = 1 << 53;
/// Bound: the length of `once`.
const ONCE_BYTES_MAX: usize = 128;

/// Validates and converts a `Lock` request, without its [`RequestOptions`].
pub fn lock_request(request: v1::LockRequest, limits: &Limits) -> Result<command::LockRequest, Failure> {
    let lock = lock_with_options(request, limits).map_err(ApiError::into_released)?;
    Ok(lock.request)
}

/// Same as [`lock_request`], with its options.
pub(in crate::grpc) fn lock_with_options(
    mut request: v1::LockRequest,
    limits: &Limits,
) -> Result<WithOptions<command::LockRequest>, ApiError> {
    let owner = owner(&request.owner, limits)?;
    take_lock(owner, &mut request, limits)
}

/// Same as [`lock_request`], with an owner that is already validated. `request.owner` is ignored.
pub fn lock_request_for(
    owner: Arc<str>,
    mut request: v1::LockRequest,
    limits: &Limits,
) -> Result<command::LockRequest, Failure> {
    let lock = take_lock(owner, &mut request, limits).map_err(ApiError::into_released)?;
    Ok(lock.request)
}

/// Same as [`lock_request_for`], with its options. Only takes the metadata out of the message, so that a session can reuse the rest.
pub(in crate::grpc) fn take_lock(
    owner: Arc<str>,
    request: &mut v1::LockRequest,
    limits: &Limits,
) -> Result<WithOptions<command::LockRequest>, ApiError> {
    let attach = request.attach.unwrap_or_default();
    let attach_only = attach_only(attach.mode)?;
    let events = request.events.unwrap_or_default();
    let spec = LockSpec {
        key: key(&request.key, limits)?,
        owner,
        request_id: request_id(&request.request_id)?,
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
    };
    let mut options = RequestOptions::default();
    options.kept_by = kept_by(request);
    options.job = job(&spec, request.once.as_deref(), request.sequence, request.record_run)?;
    let request = command::LockRequest {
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
    };
    Ok(request.with(options))
}

/// Returns what keeps the lock of a request besides the renewals of its client.
fn kept_by(request: &v1::LockRequest) -> KeptBy {
    match (request.client_renews, request.grace) {
        (false, _) => KeptBy::StreamAndGrace,
        (true, Some(_)) => KeptBy::Grace,
        (true, None) => KeptBy::Nothing,
    }
}

/// Validates and converts a `TryLock` request. It always has `on_disconnect` LEASE, and never waits.
pub fn try_lock_request(request: v1::TryLockRequest, limits: &Limits) -> Result<command::LockRequest, Failure> {
    let lock = try_lock_with_options(request, limits).map_err(ApiError::into_released)?;
    Ok(lock.request)
}

/// Same as [`try_lock_request`], with its options.
pub(in crate::grpc) fn try_lock_with_options(
    mut request: v1::TryLockRequest,
    limits: &Limits,
) -> Result<WithOptions<command::LockRequest>, ApiError> {
    let spec = LockSpec {
        key: key(&request.key, limits)?,
        owner: owner(&request.owner, limits)?,
        request_id: request_id(&request.request_id)?,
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
    };
    let ttl = ttl(request.ttl.as_ref(), limits)?.unwrap_or(limits.ttl_default);
    let mut options = RequestOptions::default();
    options.job = job(&spec, request.once.as_deref(), None, request.record_run)?;
    Ok(command::LockRequest::new(spec, ttl).with(options))
}

/// Validates and converts an `Unlock` request. It must contain a fencing token, a request id, or both.
pub fn unlock_request(request: v1::UnlockRequest, limits: &Limits) -> Result<Unlock, Failure> {
    unlock_with_options(request, limits).map(Unlock::from)
}

/// Same as [`unlock_request`], with its options.
pub(in crate::grpc) fn unlock_with_options(
    mut request: v1::UnlockRequest,
    limits: &Limits,
) -> Result<WithOptions<Unlock>, Failure> {
    // A request id only identifies a lock together with its owner. If the request id is missing, too, the error is about the token.
    let owner = if request.fencing_token == 0 && !request.request_id.is_empty() {
        owner(&request.owner, limits)?
    } else {
        optional_owner(&request.owner, limits)?
    };
    take_unlock(owner, &mut request, limits)
}

/// Same as [`unlock_request`], with an owner that is already validated. `request.owner` is ignored.
pub fn unlock_request_for(owner: Arc<str>, mut request: v1::UnlockRequest, limits: &Limits) -> Result<Unlock, Failure> {
    take_unlock(owner, &mut request, limits).map(Unlock::from)
}

/// Same as [`unlock_request_for`], with its options. Only takes the outcome out of the message, so that a session can reuse the rest.
pub(in crate::grpc) fn take_unlock(
    owner: Arc<str>,
    request: &mut v1::UnlockRequest,
    limits: &Limits,
) -> Result<WithOptions<Unlock>, Failure> {
    let key = key(&request.key, limits)?;
    let request_id = request_id(&request.request_id)?;
    let token = match (request.fencing_token, request_id) {
        (0, None) => {
            let problem = "missing: fencing_token or request_id is required";
            return Err(Failure::field(ErrorReason::InvalidToken, "fencing_token", problem));
        }
        (0, Some(_)) => None,
        (token, _) => Some(Token(number_in_range("fencing_token", token)?)),
    };
    let mut options = RequestOptions::default();
    options.is_abandoned = request.abandoned;
    options.is_max_hold_reached = request.max_hold_reached;
    let stated_outcome = match request.outcome.take() {
        // The outcome of an abandoned lock is only meant for older servers.
        Some(stated) if !request.abandoned => stated,
        _ => v1::Outcome::default(),
    };
    let outcome = outcome(stated_outcome, limits)?;
    let unlock = Unlock {
        key,
        owner,
        token,
        request_id,
        outcome,
    };
    Ok(unlock.with(options))
}

/// A validated item of a `Renew` request.
pub enum ValidatedRenewal {
    Valid(Renew),
    /// The `ttl` is out of range. This is the result for this item, and not an error of the whole request.
    InvalidTtl,
}

/// Validates and converts a `Renew` request. Except for an invalid `ttl`, each invalid field is an error of the whole request.
pub fn renew_request(request: v1::RenewRequest, limits: &Limits) -> Result<Vec<ValidatedRenewal>, Failure> {
    let owner = optional_owner(&request.owner, limits)?;
    let count = request.items.len();
    if count == 0 || count > limits.page_max {
        let problem = format!("{count} items, must be 1 to {}", limits.page_max);
        return Err(Failure::field(ErrorReason::InvalidItems, "items", problem).with("limit", limits.page_max));
    }
    let items = request.items.iter();
    items.map(|item| renew_item(&owner, item, limits)).collect()
}

/// Validates and converts one item of a `Renew` request.
pub fn renew_item(owner: &Arc<str>, item: &v1::RenewItem, limits: &Limits) -> Result<ValidatedRenewal, Failure> {
    let key = key(&item.key, limits)?;
    let token = token("fencing_token", item.fencing_token)?;
    Ok(match ttl(item.ttl.as_ref(), limits) {
        Ok(ttl) => ValidatedRenewal::Valid(Renew {
            key,
            owner: Arc::clone(owner),
            token,
            ttl,
        }),
        Err(_) => ValidatedRenewal::InvalidTtl,
    })
}

pub fn key(value: &str, limits: &Limits) -> Result<Arc<str>, Failure> {
    text(ErrorReason::InvalidKey, "key", value, 1, limits.key_bytes_max)
}

pub fn owner(value: &str, limits: &Limits) -> Result<Arc<str>, Failure> {
    text(ErrorReason::InvalidOwner, "owner", value, 1, limits.owner_bytes_max)
}

/// Validates an owner that may be empty, because the fencing token already identifies the lock.
fn optional_owner(value: &str, limits: &Limits) -> Result<Arc<str>, Failure> {
    text(ErrorReason::InvalidOwner, "owner", value, 0, limits.owner_bytes_max)
}

/// Validates a prefix of keys. The empty prefix selects all keys.
pub fn prefix(value: &str, limits: &Limits) -> Result<Arc<str>, Failure> {
    text(ErrorReason::InvalidPrefix, "prefix", value, 0, limits.key_bytes_max)
}

/// Validates a page size or a waiters limit; 0 means `default`.
pub fn result_limit(field: &'static str, value: u32, default: usize, limits: &Limits) -> Result<usize, Failure> {
    let size = usize::try_from(value).unwrap_or(usize::MAX);
    if size > limits.page_max {
        let problem = format!("{value}, the limit is {}", limits.page_max);
        return Err(Failure::field(ErrorReason::InvalidPage, field, problem).with("limit", limits.page_max));
    }
    Ok(if size == 0 { default } else { size })
}

/// Returns the key after which a page begins, or `None` for the first page.
pub fn page_token(value: &str, limits: &Limits) -> Result<Option<String>, Failure> {
    let refuse = || {
        Failure::field(
            ErrorReason::InvalidPage,
            "page_token",
            "not a page token of this server",
        )
    };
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

/// Validates a text with [`check_text`], and copies it.
pub(in crate::grpc) fn text(
    reason: ErrorReason,
    field: &'static str,
    value: &str,
    bytes_min: usize,
    bytes_max: usize,
) -> Result<Arc<str>, Failure> {
    match check_text(value, bytes_min, bytes_max) {
        Ok(()) => Ok(value.into()),
        Err(problem) => Err(Failure::field(reason, field, problem).with("limit", bytes_max)),
    }
}

/// Checks the length of a text, and that it contains no control characters, because it is shown in logs and terminals. The error
/// describes the problem.
#[inline]
pub(super) fn check_text(value: &str, bytes_min: usize, bytes_max: usize) -> Result<(), String> {
    if value.len() < bytes_min {
        return Err(format!("missing, must have {bytes_min} to {bytes_max} bytes"));
    }
    if value.len() > bytes_max {
        return Err(format!(
            "{} bytes, must have {bytes_min} to {bytes_max} bytes",
            value.len()
        ));
    }
    if is_printable_ascii(value.as_bytes()) {
        return Ok(());
    }
    if let Some((at, control)) = value.char_indices().find(|(_, letter)| letter.is_control()) {
        let code = u32::from(control);
        return Err(format!(
            "control character U+{code:04X} at byte {at}, which is not allowed"
        ));
    }
    Ok(())
}

/// Checks eight bytes at a time, which is much faster than decoding characters.
#[inline]
fn is_printable_ascii(text: &[u8]) -> bool {
    // Without an early exit, the compiler can compare all bytes at once.
    let is_printable = |bytes: &[u8]| bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    let (words, rest) = text.as_chunks::<8>();
    if !words.iter().all(|word| is_printable(word)) {
        return false;
    }
    // The last eight bytes include the rest.
    match text.last_chunk::<8>() {
        Some(last_word) => is_printable(last_word),
        None => is_printable(rest),
    }
}

/// Validates a request id, which is empty or has 16 bytes.
fn request_id(value: &[u8]) -> Result<Option<RequestId>, Failure> {
    if value.is_empty() {
        return Ok(None);
    }
    let Ok(bytes) = <[u8; 16]>::try_from(value) else {
        let problem = format!(
            "{} bytes, must have 0 or 16 bytes (in JSON: a UUID, or Base64)",
            value.len()
        );
        return Err(Failure::field(ErrorReason::InvalidRequestId, "request_id", problem).with("limit", 16));
    };
    Ok(Some(RequestId(bytes)))
}

pub(in crate::grpc) fn token(field: &'static str, value: u64) -> Result<Token, Failure> {
    required_number(field, value).map(Token)
}

pub(in crate::grpc) fn ticket(field: &'static str, value: u64) -> Result<TicketId, Failure> {
    required_number(field, value).map(TicketId)
}

fn required_number(field: &'static str, value: u64) -> Result<u64, Failure> {
    if value == 0 {
        return Err(Failure::field(
            ErrorReason::InvalidToken,
            field,
            "0 or missing, must be at least 1",
        ));
    }
    number_in_range(field, value)
}

/// Validates a ticket or a token with [`check_number`].
fn number_in_range(field: &'static str, value: u64) -> Result<u64, Failure> {
    match check_number(value) {
        Ok(()) => Ok(value),
        Err(problem) => Err(Failure::field(ErrorReason::InvalidToken, field, problem).with("limit", NUMBERS_END - 1)),
    }
}

/// Checks the upper limit of tickets, tokens and sequence numbers. The error describes the problem.
#[inline]
fn check_number(value: u64) -> Result<(), String> {
    if value >= NUMBERS_END {
        return Err(format!("{value}, the limit is 2^53 - 1"));
    }
    Ok(())
}

/// Returns true if the attach mode is ONLY.
fn attach_only(value: i32) -> Result<bool, Failure> {
    match v1::AttachMode::try_from(value) {
        Ok(v1::AttachMode::Unspecified | v1::AttachMode::OrCreate) => Ok(false),
        Ok(v1::AttachMode::Only) => Ok(true),
        Err(_) => Err(unknown(ErrorReason::InvalidAttach, "attach.mode", value)),
    }
}

/// Validates a mode together with `permits` and `capacity`, which are only allowed for PERMITS.
#[inline]
fn mode(value: i32, permits: u32, capacity: u32, limits: &Limits) -> Result<Mode, Failure> {
    let refuse = |field: &'static str, problem: String| {
        Err(Failure::field(ErrorReason::InvalidPermits, field, problem).with("limit", limits.permits_max))
    };
    let mode = match v1::LockMode::try_from(value) {
        Ok(v1::LockMode::Unspecified | v1::LockMode::Exclusive | v1::LockMode::ExclusiveJob) => Mode::Exclusive,
        Ok(v1::LockMode::Shared) => Mode::Shared,
        Ok(v1::LockMode::Permits) if capacity == 0 && (1..=limits.permits_max).contains(&permits) => {
            // A request without a capacity asks for permits of the pool of its key.
            let capacity = POOL_CAPACITY;
            return Ok(Mode::Permits { permits, capacity });
        }
        Ok(v1::LockMode::Permits) => Mode::Permits { permits, capacity },
        Err(_) => return Err(unknown(ErrorReason::InvalidMode, "mode", value)),
    };
    if let Mode::Permits { .. } = mode {
        if capacity > limits.permits_max {
            return refuse("capacity", format!("{capacity}, must be 1 to {}", limits.permits_max));
        }
        if capacity == 0 {
            return refuse("permits", format!("{permits}, must be 1 to {}", limits.permits_max));
        }
        if permits == 0 || permits > capacity {
            return refuse("permits", format!("{permits}, must be 1 to the capacity of {capacity}"));
        }
    } else if permits != 0 {
        return refuse("permits", format!("{permits}, must be 0 unless the mode is PERMITS"));
    } else if capacity != 0 {
        return refuse("capacity", format!("{capacity}, must be 0 unless the mode is PERMITS"));
    }
    Ok(mode)
}

/// Validates `on_disconnect` together with `grace`, which is only allowed for GRACE.
fn on_disconnect(value: i32, grace: Option<&prost_types::Duration>, limits: &Limits) -> Result<OnDisconnect, Failure> {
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
        return Err(Failure::field(ErrorReason::InvalidGrace, "grace", problem));
    }
    Ok(policy)
}

fn same_owner(value: i32) -> Result<SameOwner, Failure> {
    match v1::SameOwner::try_from(value) {
        Ok(v1::SameOwner::Unspecified | v1::SameOwner::Wait) => Ok(SameOwner::Wait),
        Ok(v1::SameOwner::Reenter) => Ok(SameOwner::Reenter),
        Ok(v1::SameOwner::Refuse) => Ok(SameOwner::Refuse),
        Err(_) => Err(unknown(ErrorReason::InvalidSameOwner, "same_owner", value)),
    }
}

/// Validates the options of a job. Returns `None` if the request sets none of them, so that its run is not recorded.
#[inline]
fn job(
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

/// Validates a job that has `once`, `sequence` or both, and checks that they suit the other fields of the request.
fn job_with_conditions(spec: &LockSpec, once: Option<&str>, sequence: Option<u64>) -> Result<Job, ApiError> {
    let invalid = |field, problem: &str| ApiError::field(Reason::InvalidJob, field, problem);
    let field = if once.is_some() { "once" } else { "sequence" };
    if spec.mode != Mode::Exclusive {
        let problem = "only allowed for an exclusive lock, because others would run at the same time";
        return Err(invalid(field, problem));
    }
    if spec.same_owner == SameOwner::Reenter {
        return Err(invalid(field, "not allowed if same_owner is REENTER; use WAIT"));
    }
    if sequence.is_some() && !spec.newest {
        return Err(invalid("sequence", "only allowed together with newest"));
    }
    if let Some(once) = once
        && let Err(problem) = check_text(once, 1, ONCE_BYTES_MAX)
    {
        return Err(invalid("once", &problem).with("limit", ONCE_BYTES_MAX));
    }
    if let Some(sequence) = sequence
        && let Err(problem) = check_number(sequence)
    {
        return Err(invalid("sequence", &problem).with("limit", NUMBERS_END - 1));
    }
    let mut job = Job::default();
    job.once = once.map(Arc::from);
    job.sequence = sequence;
    Ok(job)
}

/// Validates the outcome of an unlock. The status LOST is reserved for the server.
fn outcome(value: v1::Outcome, limits: &Limits) -> Result<Outcome, Failure> {
    let status = match v1::OutcomeStatus::try_from(value.status) {
        Ok(v1::OutcomeStatus::Unspecified) => OutcomeStatus::Unspecified,
        Ok(v1::OutcomeStatus::Success) => OutcomeStatus::Success,
        Ok(v1::OutcomeStatus::Failure) => OutcomeStatus::Failure,
        Ok(v1::OutcomeStatus::Lost) => {
            let problem = "LOST, which only the server can set";
            return Err(Failure::field(ErrorReason::InvalidOutcome, "outcome.status", problem));
        }
        Err(_) => return Err(unknown(ErrorReason::InvalidOutcome, "outcome.status", value.status)),
    };
    if value.note.len() > limits.note_bytes_max {
        let problem = format!(
            "{} bytes, the limit is {} bytes",
            value.note.len(),
            limits.note_bytes_max
        );
        let failure = Failure::field(ErrorReason::InvalidOutcome, "outcome.note", problem);
        return Err(failure.with("limit", limits.note_bytes_max));
    }
    Ok(Outcome {
        status,
        note: value.note,
    })
}

/// Validates the size of the metadata, and sorts it by name, because the order of a hash map is random.
fn metadata(map: &mut HashMap<String, String>, limits: &Limits) -> Result<Box<[(String, String)]>, Failure> {
    if map.is_empty() {
        return Ok(Box::default());
    }
    let bytes: usize = map.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > limits.metadata_bytes_max {
        let problem = format!("{bytes} bytes in all, the limit is {} bytes", limits.metadata_bytes_max);
        let failure = Failure::field(ErrorReason::InvalidMetadata, "metadata", problem);
        return Err(failure.with("limit", limits.metadata_bytes_max));
    }
    let mut entries: Vec<(String, String)> = map.drain().collect();
    entries.sort_unstable();
    Ok(entries.into_boxed_slice())
}

/// Returns the error for an unknown value of an enum.
fn unknown(reason: ErrorReason, field: &'static str, value: i32) -> Failure {
    Failure::field(reason, field, format!("{value} is not a known value"))
}

#[cfg(test)]
mod tests;
