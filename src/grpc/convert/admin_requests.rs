//! Validates the requests of operators and converts them into the types of the core.

use std::sync::Arc;

use ticketlock_core::types::{TicketId, Token};
use ticketlock_proto::v1;

use super::requests::{key, text, ticket, token};
use crate::config::limits::Limits;
use crate::status::{ApiError, ErrorReason};

/// A validated `ForceUnlock` request, whose target is a fencing token, or `CancelTicket` request, whose target is a
/// ticket.
pub struct OperatorRequest<Target> {
    pub key: Arc<str>,
    pub target: Target,
    /// The name of the operator.
    pub by: Arc<str>,
    pub reason: Arc<str>,
}

/// Validates and converts a `ForceUnlock` request. The reason is required.
pub fn force_request(request: &v1::ForceUnlockRequest, limits: &Limits) -> Result<OperatorRequest<Token>, ApiError> {
    Ok(OperatorRequest {
        key: key(&request.key, limits)?,
        target: token("fencing_token", request.fencing_token)?,
        by: operator_text("by", &request.by, 0, limits)?,
        reason: operator_text("reason", &request.reason, 1, limits)?,
    })
}

/// Validates and converts a `CancelTicket` request. The reason is required.
pub fn cancel_request(
    request: &v1::CancelTicketRequest,
    limits: &Limits,
) -> Result<OperatorRequest<TicketId>, ApiError> {
    Ok(OperatorRequest {
        key: key(&request.key, limits)?,
        target: ticket("ticket", request.ticket)?,
        by: operator_text("by", &request.by, 0, limits)?,
        reason: operator_text("reason", &request.reason, 1, limits)?,
    })
}

/// Returns the reason and the name of the operator of a `Drain` request. Both may be empty.
pub fn drain_request(request: &v1::DrainRequest, limits: &Limits) -> Result<(Arc<str>, Arc<str>), ApiError> {
    Ok((
        operator_text("reason", &request.reason, 0, limits)?,
        operator_text("by", &request.by, 0, limits)?,
    ))
}

/// Validates an operator's name or reason. `min` is the minimum length: 1 for a required field, otherwise 0.
pub(in crate::grpc) fn operator_text(
    field: &'static str,
    value: &str,
    min: usize,
    limits: &Limits,
) -> Result<Arc<str>, ApiError> {
    text(ErrorReason::InvalidReason, field, value, min, limits.reason_bytes_max)
}
