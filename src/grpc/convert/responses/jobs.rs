//! Converts job history: runs, skips, corrections, and the *winner*, the job in whose favor a request was refused.

use ticketlock_core::cause::{Winner, WinnerState};
use ticketlock_core::job::{Correction, Job, JobRecord, MonitoredJob, Run, UnrunJob};
use ticketlock_proto::v1;

use super::fields::{duration_field, timestamp};

use crate::system::clock::rfc3339;

/// Converts a key's job record. Returns `None` if the record is empty.
pub(in crate::grpc) fn record(record: &JobRecord) -> Option<v1::JobRecord> {
    if *record == JobRecord::default() {
        return None;
    }
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    Some(v1::JobRecord {
        latest_success: record.latest_success.as_deref().map(success),
        highest: record.highest.as_deref().map(success),
        ids_total: count(record.ids),
        latest_skip: record.latest_skip.as_deref().map(skip),
        skips_total: count(record.skips),
        monitoring: record.monitoring.as_deref().map(monitored),
    })
}

pub(in crate::grpc) fn monitored(job: &MonitoredJob) -> v1::MonitoredJob {
    v1::MonitoredJob {
        key: job.key.to_string(),
        success_within: duration_field(job.success_within),
        last_success: job.last_success.map(timestamp),
        due: Some(timestamp(job.due)),
        is_overdue: job.is_overdue,
    }
}

pub(in crate::grpc) fn success(run: &Run) -> v1::JobSummary {
    winner(&Winner::of_run(run))
}

pub(super) fn winner(winner: &Winner) -> v1::JobSummary {
    let state = match winner.state {
        WinnerState::Waiting => v1::JobState::Waiting,
        WinnerState::Running => v1::JobState::Running,
        WinnerState::Succeeded => v1::JobState::Succeeded,
    };
    let mut summary = summary(state, &winner.owner, &winner.job);
    if winner.state == WinnerState::Succeeded {
        summary.time = Some(timestamp(winner.unix_seconds));
    }
    summary.correction = winner.correction.as_deref().map(|made| correction(made, &winner.job));
    summary
}

pub(super) fn skip(skip: &UnrunJob) -> v1::JobSummary {
    let state = if skip.is_miss() {
        v1::JobState::Missed
    } else {
        v1::JobState::Skipped
    };
    v1::JobSummary {
        time: Some(timestamp(skip.unix_seconds)),
        ..summary(state, &skip.spec.owner, &skip.job)
    }
}

fn summary(state: v1::JobState, owner: &str, job: &Job) -> v1::JobSummary {
    v1::JobSummary {
        state: state.into(),
        owner: owner.to_owned(),
        once: job.once.as_deref().map(str::to_owned),
        sequence: job.sequence,
        time: None,
        correction: None,
    }
}

pub(super) fn recorded_run(run: &Run) -> v1::RecordedRun {
    let requested = run.requested_job();
    v1::RecordedRun {
        once: requested.once.as_deref().map(str::to_owned),
        sequence: requested.sequence,
        members: run.members.iter().map(ToString::to_string).collect(),
        correction: run.correction.as_deref().map(|made| correction(made, &run.job)),
    }
}

/// Converts an operator's correction. `job` holds the run's `once` and `sequence` as corrected.
fn correction(correction: &Correction, job: &Job) -> v1::Correction {
    let requested = &correction.requested;
    let mut converted = v1::Correction {
        by: correction.notice.by.to_string(),
        reason: correction.notice.reason.to_string(),
        time: Some(timestamp(correction.unix_seconds)),
        ..v1::Correction::default()
    };
    if job.once != requested.once {
        converted.forgotten_once = requested.once.as_deref().map(str::to_owned);
    }
    if job.sequence != requested.sequence {
        converted.lowered_from = requested.sequence;
        converted.lowered_to = job.sequence;
    }
    converted
}

/// Returns the message that explains which higher sequence number won, or an empty one if the winner has no number. A
/// successful winner keeps blocking lower numbers, so in that case the message also says when it succeeded and how to
/// override it.
pub(super) fn describe_winner(winner: &Winner) -> String {
    let mut text = winner.describe().to_string();
    if winner.state != WinnerState::Succeeded {
        return text;
    }
    text += &format!(" at {}", rfc3339(winner.unix_seconds));
    if let Some(correction) = &winner.correction
        && let Some(requested) = correction.requested.sequence
        && winner.job.sequence != Some(requested)
    {
        text += &format!(" ({} lowered it from {requested})", correction.notice.by);
    }
    text + ". If that sequence number is wrong, an operator can lower it with `ticketlock forget`"
}
