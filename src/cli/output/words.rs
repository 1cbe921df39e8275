//! The human-readable words for a request's state or result. docs/reference/results.md defines them, and the web UI
//! uses them too.
//!
//! JSON has the names of the API instead, some of which mean something else: there, a cancelled request is `REVOKED`.

use ticketlock_client::{EventEnd, LockEvent, LockEventKind, LostReason, Outcome, OutcomeStatus, RefusedReason};

pub const WAITING: &str = "waiting";
pub const HOLDING: &str = "holding";

/// Returns the word for an event.
pub fn of_event(event: &LockEvent) -> &'static str {
    match &event.end {
        Some(EventEnd::Released(_)) if event.revoked.is_some() => "revoked",
        Some(EventEnd::Released(_)) if event.is_stopped => "stopped",
        Some(EventEnd::Released(outcome)) => of_outcome(outcome),
        Some(EventEnd::Lost(reason)) => of_loss(reason),
        Some(EventEnd::Refused(reason, _)) => of_refusal(*reason, event),
        // A request returns to the queue when its unacknowledged grant is withdrawn.
        None if matches!(event.kind, LockEventKind::Queued | LockEventKind::Withdrawn) => WAITING,
        None => event.kind.as_str(),
    }
}

/// Returns the word for the outcome that a holder reported.
pub fn of_outcome(outcome: &Outcome) -> &'static str {
    match outcome.status {
        OutcomeStatus::Success => "succeeded",
        OutcomeStatus::Failure => "failed",
        OutcomeStatus::Lost => "lost",
        _ => "released",
    }
}

fn of_loss(reason: &LostReason) -> &'static str {
    match reason {
        LostReason::Expired | LostReason::MaxHold | LostReason::NotAcked => "expired",
        LostReason::Disconnected => "disconnected",
        LostReason::Revoked { .. } => "revoked",
        _ => "lost",
    }
}

fn of_refusal(reason: RefusedReason, event: &LockEvent) -> &'static str {
    let has_lost_to_number = event.winner.as_ref().is_some_and(|winner| winner.sequence.is_some());
    match reason {
        RefusedReason::AlreadyDone => "skipped",
        RefusedReason::Replaced if has_lost_to_number => "skipped",
        RefusedReason::Replaced => "replaced",
        RefusedReason::WouldWait | RefusedReason::WaitTimeout => "timed out",
        RefusedReason::Cancelled => "withdrawn",
        RefusedReason::Revoked => "cancelled",
        RefusedReason::Disconnected => "disconnected",
        RefusedReason::NotAcked => "expired",
        _ => "refused",
    }
}

/// Returns the cause of an event if its word from [`of_event`] does not already imply it.
pub fn unusual_cause(event: &LockEvent) -> Option<&'static str> {
    match &event.end {
        _ if event.freeze.is_some() => Some("frozen"),
        _ if event.is_paused => Some("paused"),
        _ if event.kind == LockEventKind::Withdrawn => Some("unconfirmed"),
        Some(EventEnd::Lost(LostReason::MaxHold)) => Some("max-hold"),
        Some(EventEnd::Refused(RefusedReason::NotAcked, _)) => Some("unconfirmed"),
        Some(EventEnd::Refused(RefusedReason::WouldWait, _)) => Some("busy"),
        Some(EventEnd::Refused(RefusedReason::Deadlock, _)) => Some("deadlock"),
        _ => None,
    }
}
