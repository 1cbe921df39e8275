//! Describes jobs for people: what a key remembers of them, and those that keep a lock while they wait for a frozen
//! key.

use ticketlock_client::{Correction, Explanation, JobRecord, JobSummary};

use super::{commands, counted, or_another_client, or_operator, printable, shown_key, time_text};

/// The server keeps this many skips of a key.
const SKIPS_MAX: u32 = 10;

/// Returns one line for each thing that a key remembers.
pub fn describe_record(key: &str, record: &JobRecord) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(success) = &record.latest_success {
        lines.push(format!("latest success: {}", describe_job(success)));
    }
    if let Some(highest) = &record.highest {
        lines.push(format!(
            "highest number: {}. Lower numbers are skipped. If it is wrong: {}",
            describe_job(highest),
            commands::forget_lower_to(key, "NUMBER")
        ));
    }
    if record.ids_total > 0 {
        let ids = counted(record.ids_total.into(), "id");
        lines.push(format!("remembered as done: {ids} of --once"));
    }

    if let Some(skip) = &record.latest_skip {
        let at_least = if record.skips_total >= SKIPS_MAX {
            "at least "
        } else {
            ""
        };
        let requests = counted(record.skips_total.into(), "request");
        lines.push(format!(
            "skipped or replaced: {at_least}{requests}, the latest: {}",
            describe_job(skip)
        ));
    }
    lines
}

/// Describes a run or a skip, for example "sequence 7 by ann@ci at 2026-03-01T12:00:00Z".
pub fn describe_job(job: &JobSummary) -> String {
    let mut text = String::new();
    if let Some(number) = job.sequence {
        text += &format!("sequence {number} ");
    }
    if let Some(id) = &job.once {
        text += &format!("id {} ", printable(id));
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
        changes.push(format!("removed the success of the id {id}"));
    }
    if let (Some(from), Some(to)) = (correction.lowered_from, correction.lowered_to) {
        changes.push(format!("lowered the number from {from} to {to}"));
    }
    printable(&format!(
        "{} has {} at {}: {}",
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
    /// The ticket with which it waits.
    pub ticket: u64,
    /// True if only the name of the owner links the wait to the lock.
    pub is_guessed: bool,
}

impl<'a> StalledJob<'a> {
    /// Returns the jobs of this kind that delay the first key of an explanation.
    pub fn find_all(explanation: &'a Explanation) -> Vec<Self> {
        let mut jobs = Vec::new();
        // The keys from the first one to that of the current step.
        let mut path: Vec<&str> = Vec::new();

        for step in &explanation.steps {
            path.truncate(step.depth);
            if let (Some(owner), Some(ticket), Some(held_key)) = (&step.owner, step.ticket, path.last())
                && step.details.freeze.is_some()
                && step
                    .details
                    .promotions
                    .iter()
                    .all(|promotion| promotion.ticket != ticket)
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
            " (a guess by the name of the owner)"
        } else {
            ""
        };
        format!(
            "{} keeps {held} while it waits for the frozen key {}{guess}. To let it through: {}",
            printable(or_another_client(self.owner)),
            shown_key(self.frozen_key),
            commands::promote(self.frozen_key, self.ticket)
        )
    }
}
