//! The JSON objects that several subcommands print. Scripts rely on their fields, so none of them may change.

use std::time::Duration;

use serde_json::{Value, json};
use ticketlock_client::{
    Correction, Freeze, FreezeScope, Holder, JobRecord, JobSummary, LockInfo, Mode, MonitoredJob, Outcome, Promotion,
    Waiter,
};

use super::{time_text, with_field};

pub fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the values of the JSON fields `mode` and `permits`.
pub fn mode_json(mode: Mode) -> (&'static str, Option<u32>) {
    match mode {
        Mode::Exclusive => ("EXCLUSIVE", None),
        Mode::Shared => ("SHARED", None),
        Mode::Permits { permits, .. } => ("PERMITS", Some(permits)),
    }
}

pub fn holder_json(holder: &Holder) -> Value {
    let (mode, permits) = mode_json(holder.mode);
    json!({
        "owner": holder.owner,
        "ticket": holder.ticket,
        "fencing_token": holder.fencing_token,
        "mode": mode,
        "permits": permits,
        "hold_count": holder.hold_count,
        "held_ms": ms(holder.held),
        "lease_left_ms": ms(holder.lease_left),
        "connected": holder.connected,
        "metadata": holder.metadata,
        "address": holder.address,
        "slot": holder.slot,
        "recovered": holder.recovered,
    })
}

pub fn waiter_json(waiter: &Waiter) -> Value {
    let (mode, permits) = mode_json(waiter.mode);
    json!({
        "owner": waiter.owner,
        "ticket": waiter.ticket,
        "position": waiter.position,
        "mode": mode,
        "permits": permits,
        "waited_ms": ms(waiter.waited),
        "connected": waiter.connected,
        "metadata": waiter.metadata,
        "address": waiter.address,
    })
}

pub fn info_json(info: &LockInfo) -> Value {
    json!({
        "key": info.key,
        "holders": info.holders.iter().map(holder_json).collect::<Vec<_>>(),
        "waiters": info.waiters.iter().map(waiter_json).collect::<Vec<_>>(),
        "holders_total": info.holders_total,
        "waiters_total": info.waiters_total,
        "capacity": info.capacity,
        "lock_delay_left_ms": info.lock_delay_left.map(ms),
        "lock_delay_token": info.lock_delay_token,
        "pending_outcome": info.pending_outcome.as_ref().map(outcome_json),
    })
}

/// As [`info_json`], with the freeze, the members, the promotions, the jobs and the unacknowledged grants.
pub fn detailed_info_json(info: &LockInfo) -> Value {
    let holders: Vec<Value> = info.holders.iter().map(detailed_holder_json).collect();
    let waiters: Vec<Value> = info.waiters.iter().map(detailed_waiter_json).collect();
    let promotions: Vec<Value> = info.promotions.iter().map(promotion_json).collect();
    let jobs = job_record_json(info.jobs.as_deref().unwrap_or(&JobRecord::default()));

    let object = with_field(info_json(info), "holders", Some(holders));
    let object = with_field(object, "waiters", Some(waiters));
    let object = with_field(object, "promotions", Some(promotions));
    let object = with_field(object, "availability", Some(info.availability.as_str()));
    let object = with_field(object, "jobs", Some(jobs));
    with_field(object, "freeze", info.freeze.as_deref().map(freeze_json))
}

fn detailed_holder_json(holder: &Holder) -> Value {
    let members = (!holder.members.is_empty()).then(|| holder.members.clone());
    let object = with_field(holder_json(holder), "member", holder.members.first().cloned());
    let object = with_field(object, "members", members);
    let object = with_field(object, "withdrawn_in_ms", holder.withdrawn_in.map(ms));
    let object = with_field(object, "last_heard_ms", holder.last_heard.map(ms));
    let object = with_field(object, "once", holder.once.clone());
    with_field(object, "sequence", holder.sequence)
}

fn detailed_waiter_json(waiter: &Waiter) -> Value {
    let object = with_field(waiter_json(waiter), "once", waiter.once.clone());
    with_field(object, "sequence", waiter.sequence)
}

fn promotion_json(promotion: &Promotion) -> Value {
    json!({
        "ticket": promotion.ticket,
        "owner": promotion.owner,
        "by": promotion.by,
        "reason": promotion.reason,
    })
}

pub fn freeze_json(freeze: &Freeze) -> Value {
    json!({
        "id": freeze.id,
        "prefix": freeze.scope.text(),
        "is_exact": matches!(freeze.scope, FreezeScope::Key(_)),
        "by": freeze.by,
        "reason": freeze.reason,
        "until": time_text(freeze.until),
    })
}

pub fn outcome_json(outcome: &Outcome) -> Value {
    json!({ "status": outcome.status.as_str(), "note": outcome.note })
}

pub fn job_record_json(record: &JobRecord) -> Value {
    json!({
        "latest_success": record.latest_success.as_ref().map(job_json),
        "highest": record.highest.as_ref().map(job_json),
        "ids_total": record.ids_total,
        "latest_skip": record.latest_skip.as_ref().map(job_json),
        "skips_total": record.skips_total,
        "monitoring": record.monitoring.as_ref().map(monitoring_json),
    })
}

fn monitoring_json(job: &MonitoredJob) -> Value {
    json!({
        "overdue": job.is_overdue,
        "success_within_ms": ms(job.success_within),
        "last_success": job.last_success.map(time_text),
        "due": time_text(job.due),
    })
}

pub fn job_json(job: &JobSummary) -> Value {
    json!({
        "state": job.state.as_str(),
        "owner": job.owner,
        "once": job.once,
        "sequence": job.sequence,
        "time": job.time.map(time_text),
        "correction": job.correction.as_ref().map(correction_json),
    })
}

pub fn correction_json(correction: &Correction) -> Value {
    json!({
        "by": correction.by,
        "reason": correction.reason,
        "time": time_text(correction.time),
        "forgotten_once": correction.forgotten_once,
        "lowered_from": correction.lowered_from,
        "lowered_to": correction.lowered_to,
    })
}
