//! Converts ticket events, such as a grant or a lock loss, to `Lock`, `Session` and `TryLock` responses.

use std::time::Duration;

use ticketlock_core::command::TryReply;
use ticketlock_core::control::Promotion;
use ticketlock_core::output::{Event, Granted, Queued, WaitReason};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event as LockEvent;
use ticketlock_proto::v1::session_event::Event as CallEvent;
use ticketlock_proto::v1::try_lock_response::Result as TryResult;

use super::control::{freeze, promotion};
use super::fields::{duration_field, lost, outcome};
use super::refusals::{refusal, visible_holder};
use crate::access::{Caller, Permission};
use crate::service::LockUpdate;

/// Converts an item of a `Lock` stream. `None` ends the stream.
pub(in crate::grpc) fn lock_response(
    update: LockUpdate,
    store_id: Vec<u8>,
    caller: &Caller,
) -> Option<v1::LockResponse> {
    Some(match update {
        LockUpdate::Event { event, .. } => v1::LockResponse {
            store_id,
            wait_details: wait_details(&event, caller),
            event: Some(lock_event(event, caller)?),
        },
        LockUpdate::Draining(left) => v1::LockResponse {
            store_id,
            wait_details: None,
            event: Some(LockEvent::ServerDraining(v1::ServerDraining {
                time_left: duration_field(left),
            })),
        },
    })
}

/// Converts an event of the lock that was requested by the session call `id`.
#[inline]
pub(in crate::grpc) fn session_event(id: u64, as_of: u64, event: &Event, caller: &Caller) -> v1::SessionEvent {
    v1::SessionEvent {
        id,
        as_of,
        wait_details: wait_details(event, caller),
        is_final_grant: matches!(event, Event::Granted(grant) if grant.is_final),
        event: call_event(event, caller),
    }
}

pub(in crate::grpc) fn try_result(reply: TryReply, caller: &Caller) -> TryResult {
    match reply {
        TryReply::Granted(grant) => TryResult::Granted(granted(&grant)),
        TryReply::Refused(refused) => TryResult::Refused(refusal(&refused, caller)),
    }
}

fn lock_event(event: Event, caller: &Caller) -> Option<LockEvent> {
    Some(match event {
        Event::Queued(place) => LockEvent::Queued(queued(&place, caller)),
        Event::Granted(grant) => LockEvent::Granted(granted(&grant)),
        Event::Contended { waiters } => LockEvent::Contended(v1::Contended { waiters }),
        Event::Expiring { left } => LockEvent::Expiring(v1::Expiring {
            left: duration_field(left),
        }),
        Event::RevokeRequested { left, by, message } => {
            LockEvent::RevokeRequested(revoke_requested(left, &by, &message))
        }
        Event::Lost { token, reason } => LockEvent::Lost(lost(token, &reason)),
        Event::Refused(refused) => LockEvent::Refused(refusal(&refused, caller)),
        Event::Unlocked | Event::Superseded => return None,
    })
}

#[inline]
fn call_event(event: &Event, caller: &Caller) -> Option<CallEvent> {
    Some(match event {
        Event::Queued(place) => CallEvent::Queued(queued(place, caller)),
        Event::Granted(grant) => CallEvent::Granted(granted(grant)),
        Event::Contended { waiters } => CallEvent::Contended(v1::Contended { waiters: *waiters }),
        Event::Expiring { left } => CallEvent::Expiring(v1::Expiring {
            left: duration_field(*left),
        }),
        Event::RevokeRequested { left, by, message } => {
            CallEvent::RevokeRequested(revoke_requested(*left, by, message))
        }
        Event::Lost { token, reason } => CallEvent::Lost(lost(*token, reason)),
        Event::Refused(refused) => CallEvent::Refused(refusal(refused, caller)),
        Event::Unlocked => CallEvent::Unlocked(v1::Unlocked {}),
        Event::Superseded => return None,
    })
}

fn queued(place: &Queued, caller: &Caller) -> v1::Queued {
    let reason = match place.reason {
        WaitReason::Held => v1::WaitReason::Held,
        WaitReason::Queue => v1::WaitReason::Queue,
        WaitReason::LockDelay => v1::WaitReason::LockDelay,
        WaitReason::Frozen(_) => v1::WaitReason::Frozen,
        WaitReason::Paused => v1::WaitReason::Paused,
    };
    v1::Queued {
        ticket: place.ticket.0,
        position: place.position,
        holders: place.holders,
        eta: place.eta.and_then(duration_field),
        reason: reason.into(),
        holder: place.holder.as_ref().map(|view| Box::new(visible_holder(view, caller))),
    }
}

/// Returns the freeze and the promotion that explain the position of a waiter. The owner of the promoted ticket is left
/// out unless the client may inspect the key.
#[inline]
fn wait_details(event: &Event, caller: &Caller) -> Option<Box<v1::WaitDetails>> {
    let Event::Queued(place) = event else { return None };
    let frozen = match &place.reason {
        WaitReason::Frozen(active) => Some(freeze(active)),
        _ if place.promotion.is_some() || place.reason == WaitReason::Paused => None,
        _ => return None,
    };

    let visible = |promoted: &Promotion| match caller.check(Permission::Inspect, &promoted.key) {
        Ok(()) => promotion(promoted),
        Err(_) => v1::Promotion {
            owner: String::new(),
            ..promotion(promoted)
        },
    };
    Some(Box::new(v1::WaitDetails {
        freeze: frozen,
        promotion: place.promotion.as_deref().map(visible),
    }))
}

#[inline]
fn granted(grant: &Granted) -> v1::Granted {
    let members: Vec<String> = match &grant.members {
        Some(names) => names.iter().map(ToString::to_string).collect(),
        None => Vec::new(),
    };
    v1::Granted {
        ticket: grant.ticket.0,
        fencing_token: grant.token.0,
        lowest_valid: grant.lowest_valid.0,
        ttl: duration_field(grant.ttl),
        hold_count: grant.claims,
        waited: duration_field(grant.waited),
        previous_outcome: Some(outcome(grant.previous_outcome.clone())),
        max_hold_left: grant.max_hold_left.and_then(duration_field),
        slot: grant.permit_slot,
        has_pool: grant.members.is_some(),
        member: members.first().cloned().unwrap_or_default(),
        members,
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
