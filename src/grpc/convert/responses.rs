//! Converts the results and events of the core into messages, and shortens them if they do not fit into a reply.

mod changes;
pub(in crate::grpc) mod details;
mod fields;
pub(in crate::grpc) mod jobs;
mod keys;
mod refusals;

use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::command::{ForceReply, UnlockReply};
use ticketlock_core::output::{Event, Granted, Queued, TokenView, WaitReason};
use ticketlock_core::types::TicketId;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event as LockResponseEvent;

use crate::access::Caller;
use crate::service::{Explanation, ExplanationDetails, LockItem, StepDetails};
use fields::lost_reason;

pub(in crate::grpc) use changes::{detailed_watch_response, full_history};
pub use changes::{history, watch_response};
pub(in crate::grpc) use fields::{FIELD_OVERHEAD_BYTES, list_bytes, outcome, permits, timestamp};
pub use fields::{duration_field, lost, proto_duration};
pub use keys::lock_info;
pub(in crate::grpc) use keys::{holder, waiter};
pub use refusals::refused;
pub(in crate::grpc) use refusals::refused_because;

/// Converts an event of a `Lock` stream. `None` ends the stream.
#[must_use]
pub fn lock_event(item: LockItem, caller: &Caller) -> Option<LockResponseEvent> {
    lock_event_because(item, None, caller)
}

/// As [`lock_event`], with the cause of a refusal.
pub(in crate::grpc) fn lock_event_because(
    item: LockItem,
    cause: Option<&Cause>,
    caller: &Caller,
) -> Option<LockResponseEvent> {
    let (ticket, event) = match item {
        LockItem::Draining { left } => {
            return Some(LockResponseEvent::ServerDraining(v1::ServerDraining {
                time_left: duration_field(left),
            }));
        }
        LockItem::Event { ticket, event, .. } => (ticket, event),
    };
    Some(match event {
        Event::Queued(place) => LockResponseEvent::Queued(queued(ticket, &place)),
        Event::Granted(grant) => LockResponseEvent::Granted(granted(grant)),
        Event::Contended { waiters } => LockResponseEvent::Contended(v1::Contended { waiters }),
        Event::RevokeRequested { left, by, message } => {
            LockResponseEvent::RevokeRequested(revoke_requested(left, &by, &message))
        }
        Event::Expiring { left } => LockResponseEvent::Expiring(v1::Expiring {
            left: duration_field(left),
        }),
        Event::Lost { token, reason } => LockResponseEvent::Lost(lost(token, &reason)),
        Event::Refused { reason, obstacle } => {
            LockResponseEvent::Refused(refused_because(reason, obstacle, cause, caller))
        }
        Event::Unlocked | Event::Superseded => return None,
    })
}

#[must_use]
pub fn queued(ticket: TicketId, place: &Queued) -> v1::Queued {
    let reason = match place.reason {
        WaitReason::Held => v1::WaitReason::Held,
        WaitReason::Queue => v1::WaitReason::Queue,
        WaitReason::LockDelay => v1::WaitReason::LockDelay,
    };
    v1::Queued {
        ticket: ticket.0,
        position: place.position,
        holders: place.holders,
        eta: place.eta.and_then(duration_field),
        reason: reason.into(),
    }
}

#[must_use]
pub fn granted(grant: Granted) -> v1::Granted {
    v1::Granted {
        ticket: grant.ticket.0,
        fencing_token: grant.token.0,
        lowest_valid: grant.lowest_valid.0,
        ttl: duration_field(grant.ttl),
        hold_count: grant.claims,
        waited: duration_field(grant.waited),
        previous_outcome: Some(outcome(grant.previous_outcome)),
        max_hold_left: grant.max_hold_left.and_then(duration_field),
        slot: grant.permit_slot,
        has_pool: false,
        member: String::new(),
        members: Vec::new(),
    }
}

#[must_use]
pub fn unlock_response(reply: &UnlockReply) -> v1::UnlockResponse {
    let mut response = v1::UnlockResponse::default();
    let result = match reply {
        UnlockReply::Released { claims } => {
            response.hold_count = *claims;
            v1::UnlockResult::Released
        }
        UnlockReply::Cancelled => v1::UnlockResult::Cancelled,
        UnlockReply::AlreadyReleased { ended_by } => {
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
    }
}

#[must_use]
pub fn revoke_requested(left: Duration, by: &str, reason: &str) -> v1::RevokeRequested {
    v1::RevokeRequested {
        by: by.to_owned(),
        reason: reason.to_owned(),
        time_left: duration_field(left),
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

/// Converts an explanation into a message of about `bytes_max`, by shortening the lists of holders and waiters.
#[must_use]
pub fn explanation(explanation: Explanation, bytes_max: usize) -> v1::ExplainWaitResponse {
    detailed_explanation(explanation, &ExplanationDetails::default(), bytes_max)
}

/// As [`explanation`], with the details of each step.
pub(in crate::grpc) fn detailed_explanation(
    explanation: Explanation,
    details: &ExplanationDetails,
    bytes_max: usize,
) -> v1::ExplainWaitResponse {
    let step_bytes_max = bytes_max / explanation.steps.len().max(1);
    let no_details = StepDetails::default();
    let mut steps = Vec::with_capacity(explanation.steps.len());
    for (index, step) in explanation.steps.into_iter().enumerate() {
        let step_details = details.steps.get(index).unwrap_or(&no_details);
        steps.push(v1::WaitStep {
            lock: Some(details::detailed_lock_info(
                step.view,
                &step_details.key,
                step_bytes_max,
            )),
            owner: step.owner.map(|owner| owner.to_string()).unwrap_or_default(),
            depth: u32::try_from(step.depth).unwrap_or(u32::MAX),
            ticket: step_details.ticket.unwrap_or_default().0,
            is_guessed: step_details.is_guess,
        });
    }
    v1::ExplainWaitResponse {
        steps,
        cycle: explanation.cycle.iter().map(ToString::to_string).collect(),
        is_cycle_guessed: details.is_cycle_guess,
    }
}
