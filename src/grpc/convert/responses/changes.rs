//! Converts key events for `WatchLocks` and `GetHistory`.

use prost::Message as _;
use ticketlock_core::control::Notice;
use ticketlock_core::output::{KeyEvent, KeyEventKind, Refused};
use ticketlock_core::types::{EndReason, LostReason};
use ticketlock_proto::v1;

use super::fields::{FIELD_OVERHEAD_BYTES, address, duration_field, lost, metadata, mode, outcome, permits, timestamp};
use super::jobs;
use super::keys::lock_info;
use super::refusals::refusal;
use crate::access::Caller;
use crate::service::{History, HistoryEvent, Recorded, WatchEvent, WatchKind};
use crate::store::PastTicket;

pub(in crate::grpc) fn watch_response(event: WatchEvent, bytes_max: usize) -> v1::WatchLocksResponse {
    use v1::watch_locks_response::Event as WatchResponseEvent;

    let content = match event.kind {
        WatchKind::Snapshot(view) => WatchResponseEvent::Snapshot(lock_info(*view, bytes_max)),
        WatchKind::SnapshotEnd => WatchResponseEvent::SnapshotEnd(v1::SnapshotEnd {}),
        WatchKind::Changed(key_event) => WatchResponseEvent::Changed(key_change(&key_event)),
        WatchKind::Resync => WatchResponseEvent::Resync(v1::Resync {}),
    };
    v1::WatchLocksResponse {
        shard: event.shard,
        epoch: event.epoch,
        revision: event.revision,
        event: Some(content),
        scope: None,
    }
}

fn key_change(key_event: &KeyEvent) -> v1::LockEvent {
    let kind = match &key_event.kind {
        KeyEventKind::Queued => v1::LockEventKind::Queued,
        KeyEventKind::Granted { .. } => v1::LockEventKind::Granted,
        KeyEventKind::Released { .. } => v1::LockEventKind::Released,
        KeyEventKind::Lost { reason, .. } => match reason {
            LostReason::Expired | LostReason::MaxHold => v1::LockEventKind::Expired,
            LostReason::Revoked { .. } => v1::LockEventKind::Revoked,
            LostReason::Disconnected => v1::LockEventKind::Disconnected,
            LostReason::NotAcked => v1::LockEventKind::Withdrawn,
        },
        KeyEventKind::Left { .. } => v1::LockEventKind::Left,
        KeyEventKind::Withdrawn => v1::LockEventKind::Withdrawn,
    };

    let mut reported = None;
    let mut loss = None;
    let mut refused = None;
    match &key_event.kind {
        KeyEventKind::Released { outcome: stated, .. } => reported = Some(outcome(stated.clone())),
        KeyEventKind::Lost { reason, .. } => loss = Some(lost(key_event.token.unwrap_or_default(), reason)),
        KeyEventKind::Left { refused: left, .. } => {
            // The recipient may inspect this key, so nothing about it needs hiding. Omit the obstacle, because a
            // deadlock cycle also names other keys.
            let without_obstacle = Refused::because(left.reason, left.cause.clone());
            refused = Some(refusal(&without_obstacle, &Caller::default()));
        }
        KeyEventKind::Queued | KeyEventKind::Granted { .. } | KeyEventKind::Withdrawn => {}
    }

    let run = key_event.run.as_ref();
    v1::LockEvent {
        kind: kind.into(),
        key: key_event.spec.key.to_string(),
        owner: key_event.spec.owner.to_string(),
        ticket: key_event.ticket.0,
        fencing_token: key_event.token.unwrap_or_default().0,
        waiters: key_event.waiters,
        mode: mode(key_event.spec.mode).into(),
        permits: permits(key_event.spec.mode),
        metadata: metadata(&key_event.spec.metadata),
        address: address(&key_event.spec),
        stopped: run.is_some_and(|run| run.is_stopped),
        revoked: run.and_then(|run| run.revoked.as_deref()).map(revoked),
        outcome: reported,
        lost: loss,
        refused,
    }
}

/// Converts the revoke request that caused a run to stop.
pub(in crate::grpc) fn revoked(notice: &Notice) -> v1::Operator {
    v1::Operator {
        by: notice.by.to_string(),
        message: notice.reason.to_string(),
    }
}

/// Converts a history query's result, dropping the oldest events if it would exceed `bytes_max`.
pub(in crate::grpc) fn full_history(history: History, bytes_max: usize) -> v1::GetHistoryResponse {
    let mut has_more = history.has_more;
    let mut events = Vec::new();
    let mut bytes = 0;
    for ended in history.events {
        let event = past_event(ended);
        bytes += event.encoded_len() + FIELD_OVERHEAD_BYTES;
        if bytes > bytes_max {
            has_more = true;
            break;
        }
        events.push(event);
    }
    v1::GetHistoryResponse {
        has_more,
        may_lack_runs: history.gaps.is_some_and(|gaps| gaps.runs.is_some()),
        gaps: history.gaps.map(|gaps| v1::HistoryGaps {
            runs_until: gaps.runs.map(timestamp),
            skips_until: gaps.skips.map(timestamp),
            others_until: gaps.others.map(timestamp),
        }),
        knows_runs: true,
        events,
        scope: None,
    }
}

/// As `full_history`, for ends without job records, such as lost locks.
#[must_use]
pub fn history(past: Vec<PastTicket>, bytes_max: usize) -> v1::GetHistoryResponse {
    let events = past.into_iter().map(|past| HistoryEvent { past, recorded: None });
    let without_jobs = History {
        events: events.collect(),
        ..History::default()
    };
    full_history(without_jobs, bytes_max)
}

/// Converts a finished hold or wait to the event that watchers received when it ended, apart from the waiter count,
/// which the history does not keep.
fn past_event(ended: HistoryEvent) -> v1::PastEvent {
    let HistoryEvent { past, recorded } = ended;
    let held = past.end.lasted;
    let kind = match past.end.reason {
        None => KeyEventKind::Released {
            held,
            outcome: past.end.outcome,
        },
        Some(EndReason::Lost(reason)) => KeyEventKind::Lost { reason, held },
        Some(EndReason::Refused(reason)) => KeyEventKind::Left {
            refused: Refused::because(reason, past.cause),
            waited: held,
            was_frozen: false,
        },
    };
    let event = KeyEvent {
        kind,
        spec: past.spec,
        ticket: past.ticket,
        token: past.token,
        waiters: 0,
        is_job: recorded.is_some(),
        run: None,
    };

    let mut converted = v1::PastEvent {
        time: Some(timestamp(past.unix_seconds)),
        lasted: duration_field(held),
        event: Some(v1::LockEvent {
            stopped: past.is_stopped,
            revoked: past.revoked.as_deref().map(revoked),
            ..key_change(&event)
        }),
        ..v1::PastEvent::default()
    };
    match recorded {
        Some(Recorded::Run(run)) => converted.run = Some(jobs::recorded_run(&run.unpack())),
        Some(Recorded::Unrun(skip)) if skip.is_miss() => converted.missed = Some(jobs::skip(&skip)),
        Some(Recorded::Unrun(skip)) => converted.skipped = Some(jobs::skip(&skip)),
        None => {}
    }
    converted
}
