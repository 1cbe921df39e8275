//! Checks that each job leaves one record, whether it has run or not. `skips` checks those that were told of a skip.

use std::collections::BTreeSet;

use super::Finding;
use crate::record::{HistoryEntry, Journey, RecordKind, Round};

pub const RULE: &str = "each job leaves one record";
/// The server keeps this many skips of a key, and as many misses.
pub const KEPT_PER_KEY: usize = 10;

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for journey in round.journeys.iter().filter(|journey| journey.plan.is_recorded()) {
        if let Some(text) = wrong_records(round, journey) {
            findings.push(Finding::new(RULE, text, &[journey]));
        }
    }
}

fn wrong_records(round: &Round, journey: &Journey) -> Option<&'static str> {
    let plan = &journey.plan;
    let records: Vec<&HistoryEntry> = round.entries(journey).filter(|entry| entry.record.is_some()).collect();
    let mut tickets = BTreeSet::new();
    for entry in &records {
        if entry.ticket != 0 && !tickets.insert(entry.ticket) {
            return Some("a ticket has two records");
        }
        if entry.correction.is_none() && (entry.once.as_deref() != plan.once() || entry.sequence != plan.sequence()) {
            return Some("the record does not have the id and the sequence of the job");
        }
    }

    if round.unfinished.contains(&plan.name) || journey.is_skipped() {
        return None;
    }
    if let Some(hold) = &journey.hold {
        let has_record = records.iter().any(|entry| entry.token == Some(hold.token));
        return (!has_record).then_some("the job has had the lock, but has no record of that");
    }
    let has_arrived = journey.queued_at.is_some() || journey.refusal.as_deref() == Some("WOULD_WAIT");
    let is_missing = has_arrived && records.is_empty();
    (is_missing && !round.allows("latest_records", may_be_pushed_out(round, journey)))
        .then_some("the job has not run, and has no record")
}

fn may_be_pushed_out(round: &Round, journey: &Journey) -> bool {
    let key = &journey.plan.key;
    // A retry deletes the miss of its earlier attempt, which may have pushed out another one.
    let retries = round.journeys.iter().filter(|other| {
        let is_later_job = other.plan.is_recorded() && journey.requested_at < other.ended_at;
        other.plan.key == *key && is_later_job && other.has_lost_connection
    });
    let may_be_skipped = journey.plan.depends_on_runs() || journey.plan.is_deployment();
    round.count_records(key, RecordKind::Miss) + retries.count() >= KEPT_PER_KEY
        || (may_be_skipped && round.count_records(key, RecordKind::Skip) >= KEPT_PER_KEY)
}
