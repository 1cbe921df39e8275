//! Converts the results and events of the core into messages, and shortens them if they do not fit into a reply.

pub(in crate::grpc) mod details;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use ticketlock_core::command::{ForceReply, UnlockReply};
use ticketlock_core::deadlock::DeadlockStep;
use ticketlock_core::job::Job;
use ticketlock_core::output::{
    Event, Granted, HolderView, KeyDetails, KeyEvent, KeyEventKind, KeyView, Obstacle, Queued, TokenView, WaitReason,
    WaiterView,
};
use ticketlock_core::record::EndReason;
use ticketlock_core::types::{LockSpec, LostReason, Mode, Outcome, OutcomeStatus, RefusedReason, TicketId, Token};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event as LockResponseEvent;

use crate::access::{Caller, Permission};
use crate::service::{Explanation, History, HistoryEvent, LockItem, WatchEvent, WatchKind};
use crate::store::PastTicket;

/// Reserved for the tag and the length that precede a message inside of another one.
pub(in crate::grpc) const FIELD_OVERHEAD_BYTES: usize = 8;

/// Converts an event of a `Lock` stream. `None` ends the stream.
#[must_use]
pub fn lock_event(item: LockItem, caller: &Caller) -> Option<LockResponseEvent> {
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
        Event::Refused { reason, obstacle } => LockResponseEvent::Refused(refused(reason, obstacle, caller)),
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
        member: String::new(),
    }
}

#[must_use]
pub fn lost(token: Token, reason: &LostReason) -> v1::Lost {
    let (by, message) = match reason {
        LostReason::Revoked { by, message } => (by.to_string(), message.to_string()),
        _ => (String::new(), String::new()),
    };
    v1::Lost {
        fencing_token: token.0,
        reason: lost_reason(reason).into(),
        by,
        message,
    }
}

fn lost_reason(reason: &LostReason) -> v1::LostReason {
    match reason {
        LostReason::Expired => v1::LostReason::Expired,
        LostReason::Disconnected => v1::LostReason::Disconnected,
        LostReason::Revoked { .. } => v1::LostReason::Revoked,
        LostReason::MaxHold => v1::LostReason::MaxHold,
        LostReason::NotAcked => v1::LostReason::NotAcked,
    }
}

/// Returns a refusal. Clients that may not inspect the key do not see the owner and the metadata of others.
#[must_use]
pub fn refused(reason: RefusedReason, obstacle: Option<Obstacle>, caller: &Caller) -> v1::Refused {
    v1::Refused {
        reason: refused_reason(reason).into(),
        obstacle: obstacle.map(|obstacle| visible_obstacle(obstacle, caller)),
        freeze: None,
    }
}

/// Converts what is in the way of a request, as far as the client may see it.
fn visible_obstacle(obstacle: Obstacle, caller: &Caller) -> v1::Obstacle {
    use v1::obstacle::Kind;
    let is_hidden = |spec: &LockSpec| caller.check(Permission::Inspect, &spec.key).is_err();
    let kind = match obstacle {
        Obstacle::Holder(view) if is_hidden(&view.spec) => Kind::Holder(v1::Holder {
            owner: String::new(),
            metadata: HashMap::new(),
            ..holder(view)
        }),
        Obstacle::Waiter(view) if is_hidden(&view.spec) => Kind::Waiter(v1::Waiter {
            owner: String::new(),
            metadata: HashMap::new(),
            ..waiter(view)
        }),
        Obstacle::Holder(view) => Kind::Holder(holder(view)),
        Obstacle::Waiter(view) => Kind::Waiter(waiter(view)),
        Obstacle::LockDelay { left } => Kind::LockDelayLeft(proto_duration(left)),
        Obstacle::Operator { by, message } => Kind::Operator(v1::Operator {
            by: by.to_string(),
            message: message.to_string(),
        }),
        Obstacle::Deadlock(cycle) => Kind::Deadlock(deadlock(&cycle, caller)),
    };
    v1::Obstacle { kind: Some(kind) }
}

/// Returns the refusal of a request whose job has succeeded.
pub(in crate::grpc) fn already_done() -> v1::Refused {
    v1::Refused {
        reason: v1::RefusedReason::AlreadyDone.into(),
        ..v1::Refused::default()
    }
}

/// Converts a cycle. Keys that the client must not inspect are empty, and so are the owners that wait for them.
fn deadlock(cycle: &[DeadlockStep], caller: &Caller) -> v1::Deadlock {
    let steps = cycle
        .iter()
        .map(|step| match caller.check(Permission::Inspect, &step.key) {
            Ok(()) => v1::DeadlockStep {
                owner: step.owner.to_string(),
                key: step.key.to_string(),
            },
            Err(_) => v1::DeadlockStep::default(),
        });
    v1::Deadlock { steps: steps.collect() }
}

fn refused_reason(reason: RefusedReason) -> v1::RefusedReason {
    match reason {
        RefusedReason::WouldWait => v1::RefusedReason::WouldWait,
        RefusedReason::WaitTimeout => v1::RefusedReason::WaitTimeout,
        RefusedReason::Cancelled => v1::RefusedReason::Cancelled,
        RefusedReason::NotHeld => v1::RefusedReason::NotHeld,
        RefusedReason::Disconnected => v1::RefusedReason::Disconnected,
        RefusedReason::Revoked => v1::RefusedReason::Revoked,
        RefusedReason::Replaced => v1::RefusedReason::Replaced,
        RefusedReason::Deadlock => v1::RefusedReason::Deadlock,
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

/// Converts the state of a key into a message of at most `bytes_max`. If it is too long, it first leaves out the last waiters,
/// and then the latest holders. `waiters_total` and `holders_total` always contain the full numbers.
#[must_use]
pub fn lock_info(view: KeyView, bytes_max: usize) -> v1::LockInfo {
    let mut info = v1::LockInfo {
        key: view.key.to_string(),
        holders_total: view.holders_total,
        holders: view.holders.into_iter().map(holder).collect(),
        waiters: view.waiters.into_iter().map(waiter).collect(),
        waiters_total: view.waiters_total,
        capacity: view.capacity.unwrap_or_default(),
        lock_delay_left: view.lock_delay_left.and_then(duration_field),
        lock_delay_token: view.lock_delay_token.unwrap_or_default().0,
        pending_outcome: view.pending_outcome.map(outcome),
        ..v1::LockInfo::default()
    };
    while info.encoded_len() > bytes_max && !info.waiters.is_empty() {
        info.waiters.truncate(info.waiters.len() / 2);
    }
    while info.encoded_len() > bytes_max && !info.holders.is_empty() {
        info.holders.truncate(info.holders.len() / 2);
    }
    info
}

/// Converts an explanation into a message of about `bytes_max`, by shortening the lists of holders and waiters.
#[must_use]
pub fn explanation(explanation: Explanation, bytes_max: usize) -> v1::ExplainWaitResponse {
    detailed_explanation(explanation, &[], bytes_max)
}

/// As [`explanation`], with the details of the key of each step.
pub(in crate::grpc) fn detailed_explanation(
    explanation: Explanation,
    details: &[KeyDetails],
    bytes_max: usize,
) -> v1::ExplainWaitResponse {
    let step_bytes_max = bytes_max / explanation.steps.len().max(1);
    let no_details = KeyDetails::default();
    let mut steps = Vec::with_capacity(explanation.steps.len());
    for (index, step) in explanation.steps.into_iter().enumerate() {
        let key_details = details.get(index).unwrap_or(&no_details);
        steps.push(v1::WaitStep {
            lock: Some(details::detailed_lock_info(step.view, key_details, step_bytes_max)),
            owner: step.owner.map(|owner| owner.to_string()).unwrap_or_default(),
            depth: u32::try_from(step.depth).unwrap_or(u32::MAX),
        });
    }
    v1::ExplainWaitResponse {
        steps,
        cycle: explanation.cycle.iter().map(ToString::to_string).collect(),
    }
}

pub(in crate::grpc) fn holder(view: HolderView) -> v1::Holder {
    v1::Holder {
        owner: view.spec.owner.to_string(),
        ticket: view.ticket.0,
        fencing_token: view.token.0,
        mode: mode(view.spec.mode).into(),
        permits: permits(view.spec.mode),
        hold_count: view.claims,
        held: duration_field(view.held),
        lease_left: duration_field(view.lease_left),
        connected: view.connected,
        metadata: metadata(&view.spec.metadata),
        address: address(&view.spec),
        slot: view.permit_slot,
        recovered: view.recovered,
        member: String::new(),
    }
}

pub(in crate::grpc) fn waiter(view: WaiterView) -> v1::Waiter {
    v1::Waiter {
        owner: view.spec.owner.to_string(),
        ticket: view.ticket.0,
        position: view.position,
        mode: mode(view.spec.mode).into(),
        permits: permits(view.spec.mode),
        waited: duration_field(view.waited),
        connected: view.connected,
        metadata: metadata(&view.spec.metadata),
        address: address(&view.spec),
    }
}

#[must_use]
pub fn watch_response(event: WatchEvent, bytes_max: usize) -> v1::WatchLocksResponse {
    use v1::watch_locks_response::Event as WatchResponseEvent;
    let content = match event.kind {
        WatchKind::Snapshot(view) => WatchResponseEvent::Snapshot(lock_info(view, bytes_max)),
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

/// Converts a change of a key for watches and for the history.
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
    let mut event = v1::LockEvent {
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
        ..v1::LockEvent::default()
    };
    match &key_event.kind {
        KeyEventKind::Released { outcome: reported, .. } => event.outcome = Some(outcome(reported.clone())),
        KeyEventKind::Lost { reason, .. } => event.lost = Some(lost(key_event.token.unwrap_or_default(), reason)),
        KeyEventKind::Left { reason, by } => {
            // Only clients that may inspect the key receive its events, but a deadlock contains other keys.
            let by = by.clone().filter(|by| !matches!(by, Obstacle::Deadlock(_)));
            event.refused = Some(refused(*reason, by, &Caller::default()));
        }
        KeyEventKind::Queued | KeyEventKind::Granted { .. } | KeyEventKind::Withdrawn => {}
    }
    event
}

/// Converts the history of keys. If it would be longer than `bytes_max`, the oldest events are left out.
#[must_use]
pub fn history(past: Vec<PastTicket>, bytes_max: usize) -> v1::GetHistoryResponse {
    let without_jobs = History {
        events: past.into_iter().map(|past| HistoryEvent { past, job: None }).collect(),
        ..History::default()
    };
    full_history(without_jobs, bytes_max)
}

/// As [`history`], with the job of each recorded run.
pub(in crate::grpc) fn full_history(history: History, bytes_max: usize) -> v1::GetHistoryResponse {
    let mut has_more = history.has_more;
    let mut events = Vec::new();
    let mut bytes = 0;
    for HistoryEvent { past, job } in history.events {
        let event = past_event(past, job);
        bytes += event.encoded_len() + FIELD_OVERHEAD_BYTES;
        if bytes > bytes_max {
            has_more = true;
            break;
        }
        events.push(event);
    }
    v1::GetHistoryResponse {
        has_more,
        may_lack_runs: history.may_lack_runs,
        knows_runs: true,
        events,
        scope: None,
    }
}

/// Converts a hold or a wait that has ended into the event that a watch has received at its end.
fn past_event(past: PastTicket, job: Option<Arc<Job>>) -> v1::PastEvent {
    let held = past.end.lasted;
    let kind = match past.end.reason {
        None => KeyEventKind::Released {
            held,
            outcome: past.end.outcome,
        },
        Some(EndReason::Lost(reason)) => KeyEventKind::Lost { reason, held },
        Some(EndReason::Refused(reason)) => KeyEventKind::Left { reason, by: None },
    };
    let event = KeyEvent {
        kind,
        spec: past.spec,
        ticket: past.ticket,
        token: past.token,
        waiters: 0,
    };
    v1::PastEvent {
        time: Some(timestamp(past.unix_seconds)),
        lasted: duration_field(held),
        event: Some(key_change(&event)),
        run: job.map(|job| v1::RecordedRun {
            once: job.once.as_deref().map(str::to_owned),
            sequence: job.sequence,
        }),
    }
}

pub(in crate::grpc) fn outcome(value: Outcome) -> v1::Outcome {
    let status = match value.status {
        OutcomeStatus::Unspecified => v1::OutcomeStatus::Unspecified,
        OutcomeStatus::Success => v1::OutcomeStatus::Success,
        OutcomeStatus::Failure => v1::OutcomeStatus::Failure,
        OutcomeStatus::Lost => v1::OutcomeStatus::Lost,
    };
    v1::Outcome {
        status: status.into(),
        note: value.note,
    }
}

fn mode(mode: Mode) -> v1::LockMode {
    match mode {
        Mode::Exclusive => v1::LockMode::Exclusive,
        Mode::Shared => v1::LockMode::Shared,
        Mode::Permits { .. } => v1::LockMode::Permits,
    }
}

pub(in crate::grpc) fn permits(mode: Mode) -> u32 {
    match mode {
        Mode::Permits { permits, .. } => permits,
        Mode::Exclusive | Mode::Shared => 0,
    }
}

/// Returns the network address of the client that sent the request.
fn address(spec: &LockSpec) -> String {
    spec.client.as_deref().unwrap_or_default().to_owned()
}

fn metadata(entries: &[(String, String)]) -> HashMap<String, String> {
    entries.iter().cloned().collect()
}

/// Returns the size that a list of messages needs in a reply.
pub(in crate::grpc) fn list_bytes(items: &[impl prost::Message]) -> usize {
    items.iter().map(|item| item.encoded_len() + FIELD_OVERHEAD_BYTES).sum()
}

pub(in crate::grpc) fn timestamp(unix_seconds: u64) -> prost_types::Timestamp {
    let seconds = i64::try_from(unix_seconds).unwrap_or(i64::MAX);
    prost_types::Timestamp { seconds, nanos: 0 }
}

/// Converts a duration for a field of a message, which is always an `Option`.
#[must_use]
pub fn duration_field(value: Duration) -> Option<prost_types::Duration> {
    Some(proto_duration(value))
}

/// Converts a duration. Longer ones than the message type can represent become its maximum.
#[must_use]
pub fn proto_duration(value: Duration) -> prost_types::Duration {
    let seconds = i64::try_from(value.as_secs()).unwrap_or(i64::MAX);
    prost_types::Duration {
        seconds,
        nanos: i32::try_from(value.subsec_nanos()).unwrap_or_default(),
    }
}
