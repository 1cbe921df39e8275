//! Human-readable descriptions of jobs: a key's job record, and jobs that hold one lock while waiting for a frozen key.

use std::collections::BTreeMap;

use ticketlock_client::{
    Correction, EventEnd, Explanation, JobRecord, JobSummary, MonitoredJob, OutcomeStatus, PastEvent,
};

use super::{
    commands, counted, or_another_client, or_operator, pair, printable, short_duration, shown_key, time_text, words,
};

/// The metadata that tells which version a job deploys, and where its log is.
pub const VERSION_METADATA: [&str; 3] = ["commit", "ref", "url"];
/// The server retains at most this many skipped requests per key.
const SKIPS_MAX: u32 = 10;

/// Formats a job's ID, sequence number and [`VERSION_METADATA`] as `name=value` pairs, omitting those that it lacks.
pub fn version_pairs(once: Option<&str>, sequence: Option<u64>, metadata: &BTreeMap<String, String>) -> Vec<String> {
    let mut pairs = Vec::new();
    if let Some(id) = once {
        pairs.push(pair("once", id));
    }
    if let Some(number) = sequence {
        pairs.push(format!("sequence={number}"));
    }
    for name in VERSION_METADATA {
        if let Some(value) = metadata.get(name) {
            pairs.push(pair(name, value));
        }
    }
    pairs
}

/// As [`version_pairs`], for an entry of the history.
pub fn past_version_pairs(past: &PastEvent) -> Vec<String> {
    let metadata = &past.event.metadata;
    match (&past.run, past.skipped.as_ref().or(past.missed.as_ref())) {
        (Some(run), _) => version_pairs(run.once.as_deref(), run.sequence, metadata),
        (None, Some(job)) => version_pairs(job.once.as_deref(), job.sequence, metadata),
        (None, None) => version_pairs(None, None, metadata),
    }
}

/// Describes a key's job record, one line per fact. `history` supplies the commit of the latest success, which the
/// record lacks.
pub fn describe_record(key: &str, record: Option<&JobRecord>, history: &[PastEvent]) -> Vec<String> {
    let Some(record) = record else { return Vec::new() };

    let mut lines = Vec::new();
    if let Some(job) = &record.monitoring {
        lines.push(describe_monitoring(job));
    }
    if let Some(success) = &record.latest_success {
        lines.extend(describe_success(success, history, record.highest.is_some()));
    }
    if let Some(highest) = &record.highest {
        let mut line = format!(
            "highest success: {}. Jobs with a lower sequence number are skipped",
            describe_job(highest)
        );
        if record
            .latest_skip
            .as_ref()
            .is_some_and(|skip| is_skipped_by(skip, highest))
        {
            line += &format!(
                ". If that number is wrong, lower it: {}",
                commands::forget_lower_to(key, "NUMBER")
            );
        }
        lines.push(line);
    }
    if record.ids_total > 0 {
        let runs = counted(record.ids_total.into(), "run");
        lines.push(format!("recorded as successful: {runs} with --once or --every"));
    }

    if let Some(skip) = &record.latest_skip {
        let at_least = if record.skips_total >= SKIPS_MAX {
            "at least "
        } else {
            ""
        };
        let requests = counted(record.skips_total.into(), "request");
        lines.push(format!(
            "skipped or replaced: {at_least}{requests}; latest: {}",
            describe_job(skip)
        ));
    }
    lines
}

/// Describes the latest success, and a later job of the same deployment that has failed.
fn describe_success(success: &JobSummary, history: &[PastEvent], has_sequences: bool) -> Vec<String> {
    let mut parts = vec![format!("latest success: {}", describe_job(success))];
    // The record and the history are separate reads, so another run can have ended between them.
    let is_same = |past: &PastEvent| Some(past.time) == success.time && past.event.owner == success.owner;
    let has_same_id = |past: &PastEvent| past.run.as_ref().is_some_and(|run| run.once == success.once);
    let is_success = |past: &&PastEvent| is_successful_run(past) && is_same(past) && has_same_id(past);
    let Some(succeeded) = history.iter().find(is_success) else {
        return parts;
    };
    parts.extend(version_pairs(None, None, &succeeded.event.metadata));
    let mut lines = vec![parts.join(" ")];

    let mut later = history.iter().take_while(|past| !is_success(past));
    if has_sequences
        && let Some(failed) = later.find(|past| is_unfinished_run(past) && is_same_deployment(succeeded, past))
    {
        lines.push(format!(
            "that deployment may be incomplete because one of its later jobs did not succeed: {}",
            describe_run(failed)
        ));
    }
    lines
}

/// Returns true if a later run belongs to the same deployment as `success`, which means that it has the same sequence
/// number. If neither has one, as when rolling back a deployment, the commits are compared.
fn is_same_deployment(success: &PastEvent, later: &PastEvent) -> bool {
    let (Some(first), Some(second)) = (&success.run, &later.run) else {
        return false;
    };
    if second.sequence.is_some() {
        let lowered_from = first.correction.as_ref().and_then(|correction| correction.lowered_from);
        return [first.sequence, lowered_from].contains(&second.sequence);
    }
    let commit = success.event.metadata.get("commit");
    first.sequence.is_none() && commit.is_some() && commit == later.event.metadata.get("commit")
}

/// Returns true if a run has failed, was stopped, or has lost its lock.
fn is_unfinished_run(past: &PastEvent) -> bool {
    match &past.event.end {
        Some(EventEnd::Released(outcome)) => outcome.status == OutcomeStatus::Failure || past.event.is_stopped,
        _ => true,
    }
}

/// Describes a key's latest run, unless it succeeded. A failed run may have partly overwritten what the latest success
/// deployed.
pub fn describe_unsuccessful_run(latest: &PastEvent) -> Option<String> {
    if is_successful_run(latest) {
        return None;
    }
    Some(format!("latest run: {}", describe_run(latest)))
}

fn describe_run(past: &PastEvent) -> String {
    let mut parts = vec![format!(
        "{}, run by {} until {}",
        words::of_event(&past.event),
        printable(&past.event.owner),
        time_text(past.time)
    )];
    parts.extend(past_version_pairs(past));
    parts.join(" ")
}

pub fn is_successful_run(past: &PastEvent) -> bool {
    let Some(EventEnd::Released(outcome)) = &past.event.end else {
        return false;
    };
    past.run.is_some() && outcome.status == OutcomeStatus::Success && !past.event.is_stopped
}

/// Returns true if a job with a lower sequence number was skipped after the highest one succeeded, as happens after a
/// mistyped `--sequence`.
fn is_skipped_by(skip: &JobSummary, highest: &JobSummary) -> bool {
    skip.sequence.is_some() && skip.sequence < highest.sequence && skip.time >= highest.time
}

/// Says whether a monitored job is overdue.
fn describe_monitoring(job: &MonitoredJob) -> String {
    let rule = format!("the job must succeed every {}", short_duration(job.success_within));
    if !job.is_overdue {
        return format!("monitored: {rule}; next success due by {}", time_text(job.due));
    }
    match job.last_success {
        Some(time) => format!("overdue: no success since {}; {rule}", time_text(time)),
        None => format!("overdue: no success is recorded; {rule}"),
    }
}

/// Describes a run or a skip, for example "sequence 7 by ann@ci at 2026-03-01T12:00:00Z".
pub fn describe_job(job: &JobSummary) -> String {
    let mut text = String::new();
    if let Some(number) = job.sequence {
        text += &format!("sequence {number} ");
    }
    if let Some(id) = &job.once {
        text += &format!("ID {} ", printable(id));
    }
    text + &describe_origin(job)
}

/// Says who has requested a job and when it has ended, and whether an operator has corrected it.
pub fn describe_origin(job: &JobSummary) -> String {
    let mut text = format!("by {}", printable(or_another_client(&job.owner)));
    if let Some(time) = job.time {
        text += &format!(" at {}", time_text(time));
    }
    if let Some(correction) = &job.correction {
        text += &format!(" ({})", describe_correction(correction));
    }
    text
}

/// Describes what `ticketlock forget` has changed.
pub fn describe_correction(correction: &Correction) -> String {
    let mut changes = Vec::new();
    if let Some(id) = &correction.forgotten_once {
        changes.push(format!("cleared the success of job ID {id}"));
    }
    if let (Some(from), Some(to)) = (correction.lowered_from, correction.lowered_to) {
        changes.push(format!("lowered the sequence number from {from} to {to}"));
    }
    printable(&format!(
        "{} {} at {}: {}",
        or_operator(&correction.by),
        changes.join(" and "),
        time_text(correction.time),
        correction.reason
    ))
}

/// A job that keeps one lock while it waits for a frozen key.
pub struct StalledJob<'a> {
    pub owner: &'a str,
    /// Empty if this client may not see the key.
    pub held_key: &'a str,
    pub frozen_key: &'a str,
    /// The ticket of its request for the frozen key.
    pub ticket: u64,
    /// True if the server inferred from the owner name alone that the waiter and the holder are the same job.
    pub is_guessed: bool,
}

impl<'a> StalledJob<'a> {
    /// Returns the stalled jobs in the wait chain of the explained key.
    pub fn find_all(explanation: &'a Explanation) -> Vec<Self> {
        let mut jobs = Vec::new();
        // The chain of keys from the explained key to the current step.
        let mut path: Vec<&str> = Vec::new();

        for step in &explanation.steps {
            path.truncate(step.depth);
            if let (Some(owner), Some(ticket), Some(held_key)) = (&step.owner, step.ticket, path.last())
                && step.lock.freeze.is_some()
                && step.lock.promotions.iter().all(|promotion| promotion.ticket != ticket)
            {
                jobs.push(Self {
                    owner,
                    held_key,
                    frozen_key: &step.lock.key,
                    ticket,
                    is_guessed: step.is_guessed,
                });
            }
            path.push(&step.lock.key);
        }

        jobs
    }

    /// Names the job, and the command that lets it through.
    pub fn describe(&self) -> String {
        let held = match self.held_key {
            "" => "another lock".to_owned(),
            key => shown_key(key),
        };
        let guess = if self.is_guessed {
            " (a guess based on the owner name)"
        } else {
            ""
        };
        format!(
            "{} is holding {held} while waiting for the frozen key {}{guess}. To let that request bypass the freeze: \
             {}",
            printable(or_another_client(self.owner)),
            shown_key(self.frozen_key),
            commands::promote(self.frozen_key, self.ticket)
        )
    }
}
