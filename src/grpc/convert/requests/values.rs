//! Validates the string and integer fields that many requests share.

use std::sync::Arc;

use ticketlock_core::types::{RequestId, TicketId, Token};

use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};

/// The exclusive upper bound of tickets and tokens, so that languages with only 64-bit floats represent them exactly.
pub(super) const NUMBERS_END: u64 = 1 << 53;

pub fn key(value: &str, limits: &Limits) -> Result<Arc<str>, ApiError> {
    text(ErrorReason::InvalidKey, "key", value, 1, limits.key_bytes_max)
}

pub fn owner(value: &str, limits: &Limits) -> Result<Arc<str>, ApiError> {
    text(ErrorReason::InvalidOwner, "owner", value, 1, limits.owner_bytes_max)
}

/// Validates an owner that may be empty, because the fencing token already identifies the lock.
pub(super) fn optional_owner(value: &str, limits: &Limits) -> Result<Arc<str>, ApiError> {
    text(ErrorReason::InvalidOwner, "owner", value, 0, limits.owner_bytes_max)
}

/// Validates a prefix of keys. The empty prefix selects all keys.
pub fn prefix(value: &str, limits: &Limits) -> Result<Arc<str>, ApiError> {
    text(ErrorReason::InvalidPrefix, "prefix", value, 0, limits.key_bytes_max)
}

/// Validates a string field with [`check_text`], and copies it.
pub(in crate::grpc) fn text(
    reason: ErrorReason,
    field: &'static str,
    value: &str,
    bytes_min: usize,
    bytes_max: usize,
) -> Result<Arc<str>, ApiError> {
    match check_text(value, bytes_min, bytes_max) {
        Ok(()) => Ok(value.into()),
        Err(problem) => Err(ApiError::field(reason, field, problem).with("limit", bytes_max)),
    }
}

/// Checks a string's length, and rejects control characters because the string appears in logs and terminals. The error
/// describes the problem.
#[inline]
pub(in crate::grpc::convert) fn check_text(value: &str, bytes_min: usize, bytes_max: usize) -> Result<(), String> {
    if value.len() < bytes_min {
        return Err(format!("missing; expected {bytes_min} to {bytes_max} bytes"));
    }
    if value.len() > bytes_max {
        return Err(format!(
            "expected {bytes_min} to {bytes_max} bytes, got {}",
            value.len()
        ));
    }
    if is_printable_ascii(value.as_bytes()) {
        return Ok(());
    }
    if let Some((at, control)) = value.char_indices().find(|(_, letter)| letter.is_control()) {
        let code = u32::from(control);
        return Err(format!("control character U+{code:04X} at byte {at} is not allowed"));
    }
    Ok(())
}

/// The fast path of `check_text`. It checks eight bytes at a time, which is much faster than decoding characters.
#[inline]
fn is_printable_ascii(text: &[u8]) -> bool {
    // `fold` has no early exit, which lets the compiler vectorize the comparison.
    let is_printable = |bytes: &[u8]| bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    let (words, rest) = text.as_chunks::<8>();
    if !words.iter().all(|word| is_printable(word)) {
        return false;
    }
    // Check the remainder as one more chunk, which overlaps the previous one.
    match text.last_chunk::<8>() {
        Some(last_word) => is_printable(last_word),
        None => is_printable(rest),
    }
}

/// Validates a request id, which is empty or has 16 bytes.
#[inline]
pub(super) fn request_id(field: &'static str, value: &[u8]) -> Result<Option<RequestId>, ApiError> {
    if value.is_empty() {
        return Ok(None);
    }
    let Ok(bytes) = <[u8; 16]>::try_from(value) else {
        let problem = format!(
            "expected 0 or 16 bytes (in JSON, a UUID or Base64), got {}",
            value.len()
        );
        return Err(ApiError::field(ErrorReason::InvalidRequestId, field, problem).with("limit", 16));
    };
    Ok(Some(RequestId(bytes)))
}

pub(in crate::grpc) fn token(field: &'static str, value: u64) -> Result<Token, ApiError> {
    required_number(field, value).map(Token)
}

pub(in crate::grpc) fn ticket(field: &'static str, value: u64) -> Result<TicketId, ApiError> {
    required_number(field, value).map(TicketId)
}

fn required_number(field: &'static str, value: u64) -> Result<u64, ApiError> {
    if value == 0 {
        return Err(ApiError::field(
            ErrorReason::InvalidToken,
            field,
            "missing or 0; expected at least 1",
        ));
    }
    number_in_range(field, value)
}

/// Validates a ticket or a token with [`check_number`].
#[inline]
pub(super) fn number_in_range(field: &'static str, value: u64) -> Result<u64, ApiError> {
    match check_number(value) {
        Ok(()) => Ok(value),
        Err(problem) => Err(ApiError::field(ErrorReason::InvalidToken, field, problem).with("limit", NUMBERS_END - 1)),
    }
}

/// Checks the upper limit of tickets, tokens and sequence numbers. The error describes the problem.
#[inline]
pub(super) fn check_number(value: u64) -> Result<(), String> {
    if value >= NUMBERS_END {
        return Err(format!("expected at most 2^53 - 1, got {value}"));
    }
    Ok(())
}
