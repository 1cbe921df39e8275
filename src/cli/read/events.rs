//! Formats how a lock or a wait has ended, in the same way for `history` and `watch`.

use serde_json::{Value, json};
use ticketlock_client::{EventEnd, JobSummary, LockEvent, LostReason, Obstacle};

use crate::cli::output::json::{freeze_json, job_json, mode_json, outcome_json};
use crate::cli::output::{or_another_client, pair, time_text, words};

/// Formats the details that an event's result word omits: an unusual cause, the holder's note, and the operator or job
/// that ended the request.
pub fn end_fields(event: &LockEvent) -> Vec<String> {
    let mut fields = Vec::new();
    if let Some(cause) = words::unusual_cause(event) {
        fields.push(pair("cause", cause));
    }

    let Some(end) = &event.end else { return fields };
    if let EventEnd::Released(outcome) = end
        && !outcome.note.is_empty()
    {
        fields.push(pair("note", &outcome.note));
    }
    // Trust this metadata only for a manual hold, where the server sets it. Any other client could forge it.
    if event.is_manual() {
        for name in ["extended_by", "released_by"] {
            if let Some(operator) = event.metadata.get(name) {
                fields.push(pair(name, operator));
            }
        }
    }
    if let Some(winner) = &event.winner {
        fields.extend(winner_fields(winner));
    } else if let Some(revoked) = &event.revoked {
        fields.push(pair("by", &revoked.by));
        fields.push(pair("message", &revoked.message));
    } else if let Some((by, message)) = operator_and_message(end) {
        fields.push(pair("by", by));
        fields.push(pair("message", message));
    }
    fields
}

/// Formats the request or run that caused a job to be skipped.
fn winner_fields(winner: &JobSummary) -> Vec<String> {
    let mut fields = vec![pair("by", or_another_client(&winner.owner))];
    if let Some(number) = winner.sequence {
        fields.push(format!("winner={number}"));
    }
    match winner.time {
        Some(time) => fields.push(pair("done", &time_text(time))),
        None => fields.push(pair("state", &winner.state.as_str().to_lowercase())),
    }
    fields
}

/// Returns why a lock was lost or a request was refused. Returns `None` for a release.
fn end_reason(end: &EventEnd) -> Option<&str> {
    match end {
        EventEnd::Released(_) => None,
        EventEnd::Lost(reason) => Some(reason.as_str()),
        EventEnd::Refused(reason, _) => Some(reason.as_str()),
    }
}

/// If an operator has ended a hold or a wait, returns the operator's name and message.
fn operator_and_message(end: &EventEnd) -> Option<(&str, &str)> {
    match end {
        EventEnd::Lost(LostReason::Revoked { by, message })
        | EventEnd::Refused(_, Some(Obstacle::Operator { by, message })) => Some((by, message)),
        _ => None,
    }
}

pub fn changed_json(event: &LockEvent) -> Value {
    let (mode, permits) = mode_json(event.mode);
    let end = event.end.as_ref();
    let reason = end.and_then(end_reason);
    let (by, message) = end.and_then(operator_and_message).unzip();
    let outcome = match end {
        Some(EventEnd::Released(outcome)) => Some(outcome_json(outcome)),
        _ => None,
    };

    json!({
        "key": event.key,
        "owner": event.owner,
        "ticket": event.ticket,
        "fencing_token": event.fencing_token,
        "waiters": event.waiters,
        "mode": mode,
        "permits": permits,
        "reason": reason,
        "by": by,
        "message": message,
        "outcome": outcome,
        "metadata": event.metadata,
        "address": event.address,
        "stopped": event.is_stopped,
        "revoked": event.revoked.as_ref().map(|revoked| json!({ "by": revoked.by, "message": revoked.message })),
        "winner": event.winner.as_deref().map(job_json),
        "freeze": event.freeze.as_deref().map(freeze_json),
        "paused": event.is_paused,
    })
}
