//! Converts core results and events to protobuf messages, truncating them if they do not fit into a response.

mod changes;
mod control;
mod events;
mod fields;
pub(in crate::grpc) mod jobs;
mod keys;
mod refusals;

use std::time::Duration;

use ticketlock_core::command::{ForceReply, UnlockReply};
use ticketlock_core::output::TokenView;
use ticketlock_proto::v1;

use crate::service::WaitChain;
use crate::service::warnings::Warning;
use fields::lost_reason;

pub use changes::history;
pub(in crate::grpc) use changes::{full_history, revoked, watch_response};
pub(in crate::grpc) use control::{availability, freeze, promotion};
pub use events::revoke_requested;
pub(in crate::grpc) use events::{lock_response, session_event, try_result};
pub(in crate::grpc) use fields::{FIELD_OVERHEAD_BYTES, list_bytes, outcome, permits, timestamp};
pub use fields::{duration_field, lost, proto_duration};
pub use keys::lock_info;
pub(in crate::grpc) use keys::{holder_with_job, key_state, member, pool, waiter, waiter_with_job};
pub(in crate::grpc) use refusals::refusal;

/// Converts the server's health warnings. Their causes are included only if `may_know_reasons` is set, which is for
/// clients that may inspect all keys.
pub(in crate::grpc) fn warnings(warnings: Vec<Warning>, may_know_reasons: bool) -> Vec<v1::ServerWarning> {
    let convert = |Warning { kind, message, reason }| v1::ServerWarning {
        kind: kind.name().to_owned(),
        message: match reason {
            Some(reason) if may_know_reasons => format!("{message} Cause: {reason}"),
            Some(_) => format!("{message} See the server log for the cause."),
            None => message,
        },
    };
    warnings.into_iter().map(convert).collect()
}

#[must_use]
pub fn unlock_response(reply: &UnlockReply) -> v1::UnlockResponse {
    let mut response = v1::UnlockResponse::default();
    let result = match reply {
        UnlockReply::Released(released) => {
            response.hold_count = released.claims;
            response.outcome_was_required = released.was_outcome_required;
            v1::UnlockResult::Released
        }
        UnlockReply::Cancelled => v1::UnlockResult::Cancelled,
        UnlockReply::AlreadyReleased {
            ended_by,
            is_released_by_other,
        } => {
            response.set_released_by(match is_released_by_other {
                Some(true) => v1::ReleasedBy::Other,
                Some(false) => v1::ReleasedBy::Unknown,
                None => v1::ReleasedBy::Unspecified,
            });
            if let Some(reason) = ended_by {
                response.ended_by = lost_reason(reason).into();
            }
            v1::UnlockResult::AlreadyReleased
        }
        UnlockReply::NotFound => v1::UnlockResult::NotFound,
        UnlockReply::LockByOther => v1::UnlockResult::LockByOther,
    };
    response.set_result(result);
    response
}

/// Converts the state of a fencing token.
#[must_use]
pub fn checked_token(view: TokenView) -> v1::CheckTokenResponse {
    let holder = view.holder;
    let status = match holder {
        Some(_) => v1::TokenStatus::Valid,
        None => v1::TokenStatus::NotValid,
    };
    v1::CheckTokenResponse {
        status: status.into(),
        lowest_valid: view.lowest_valid.unwrap_or_default().0,
        lease_left: holder.as_ref().and_then(|holder| duration_field(holder.lease_left)),
        owner: holder.map(|holder| holder.spec.owner.to_string()).unwrap_or_default(),
    }
}

/// Converts the remaining lease after a renewal; `None` if the lock is not held.
#[must_use]
pub fn renew_result(left: Option<Duration>) -> v1::RenewResult {
    let status = if left.is_some() {
        v1::RenewStatus::Renewed
    } else {
        v1::RenewStatus::NotHeld
    };
    v1::RenewResult {
        status: status.into(),
        ttl: left.and_then(duration_field),
        revoke_requested: None,
    }
}

#[must_use]
pub fn force_response(reply: &ForceReply) -> v1::ForceUnlockResponse {
    let (result, owner) = match reply {
        ForceReply::Revoked { owner } => (v1::ForceUnlockResult::Revoked, owner.to_string()),
        ForceReply::Requested { owner } => (v1::ForceUnlockResult::Requested, owner.to_string()),
        ForceReply::AlreadyReleased => (v1::ForceUnlockResult::AlreadyReleased, String::new()),
        ForceReply::NotFound => (v1::ForceUnlockResult::NotFound, String::new()),
    };
    v1::ForceUnlockResponse {
        result: result.into(),
        owner,
    }
}

/// Converts a wait chain to a message of about `bytes_max`, truncating each key's holders and waiters as needed.
pub(in crate::grpc) fn wait_chain(chain: WaitChain, bytes_max: usize) -> v1::ExplainWaitResponse {
    let step_bytes_max = bytes_max / chain.links.len().max(1);
    let steps = chain.links.into_iter().map(|link| v1::WaitStep {
        lock: Some(key_state(&link.key, step_bytes_max)),
        owner: link.owner.as_deref().unwrap_or_default().to_owned(),
        depth: u32::try_from(link.depth).unwrap_or(u32::MAX),
        ticket: link.ticket.unwrap_or_default().0,
        is_guessed: link.is_guess,
    });
    let cycle_keys = chain.cycle.iter().flat_map(|cycle| &cycle.keys);
    v1::ExplainWaitResponse {
        steps: steps.collect(),
        cycle: cycle_keys.map(ToString::to_string).collect(),
        is_cycle_guessed: chain.cycle.is_some_and(|cycle| cycle.is_guess),
    }
}
