//! Checks that a job is only skipped for a reason that still counts, and that the history has its skips and corrections.

use ticketlock_history::Time;

use super::records::KEPT_PER_KEY;
use super::{Finding, ends};
use crate::record::{Act, HistoryEntry, Hold, Journey, RecordKind, Round, Winner};

pub const DONE: &str = "only a finished job is skipped";
pub const REPLACED: &str = "only a newer request replaces a deployment";
pub const TRACE: &str = "skips and corrections leave a trace";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for journey in &round.journeys {
        let mut report = |rule, text| findings.push(Finding::new(rule, text, &[journey]));
        if journey.refusal.as_deref() == Some("ALREADY_DONE") && successes_with_id(round, journey).next().is_none() {
            report(
                DONE,
                "no job with this id has succeeded, or an operator has removed its success",
            );
        }
        if lacks_skip(round, journey) {
            report(TRACE, "the job was skipped, but the history does not say so");
        }
        for entry in round.entries(journey) {
            if entry.reason == "ALREADY_DONE" && !is_done_by_winner(round, journey, entry) {
                report(
                    DONE,
                    "the history does not name a success with this id that still counts",
                );
            }
            if entry.reason == "REPLACED" && !is_replaced_by_winner(round, journey, entry) {
                report(
                    REPLACED,
                    "the history does not name a newer request, or a higher number that still counts",
                );
            }
            if let Some(text) = wrong_correction(round, journey, entry) {
                report(TRACE, text);
            }
        }
    }
}

/// Returns the time before which the server has decided about a request. Unless its program was told so, it may have outlived that.
fn decided_before(journey: &Journey) -> Time {
    if journey.is_skipped() {
        journey.ended_at
    } else {
        Time::MAX
    }
}

/// Returns the actions that have certainly found the success of this journey, and were answered before a time.
fn later_acts<'a>(round: &'a Round, success: &Journey, before: Time) -> impl Iterator<Item = &'a Act> {
    let recorded_at = success.hold.as_ref().and_then(Hold::unlocked_at).unwrap_or(Time::MAX);
    let acts = round.acts_on(&success.plan.key);
    acts.filter(move |act| act.has_succeeded && recorded_at < act.sent_at && act.answered_at < before)
}

/// Returns the successes on the key of a request that can have come before its end.
fn earlier_successes<'a>(round: &'a Round, skipped: &Journey) -> impl Iterator<Item = &'a Journey> {
    round.journeys.iter().filter(move |journey| {
        let is_success = |entry: &HistoryEntry| entry.outcome == "SUCCESS";
        journey.plan.key == skipped.plan.key
            && round.entries(journey).any(is_success)
            && round.success_sent_at(journey) < decided_before(skipped)
    })
}

/// Returns the runs because of which a request can be done already.
fn successes_with_id<'a>(round: &'a Round, skipped: &Journey) -> impl Iterator<Item = &'a Journey> {
    earlier_successes(round, skipped).filter(move |success| {
        let id = skipped.plan.once();
        let is_forgotten =
            later_acts(round, success, skipped.requested_at).any(|act| act.forgotten_id.as_deref() == id);
        id.is_some() && success.plan.once() == id && !is_forgotten
    })
}

/// The history may have no entry of a journey that is no job.
fn can_have_owner(round: &Round, journey: &Journey, winner: &Winner) -> bool {
    round.entries(journey).all(|entry| entry.owner == winner.owner)
}

fn is_done_by_winner(round: &Round, skipped: &Journey, entry: &HistoryEntry) -> bool {
    let Some(winner) = &entry.winner else { return false };
    winner.state == "SUCCEEDED"
        && successes_with_id(round, skipped).any(|success| can_have_owner(round, success, winner))
}

fn is_replaced_by_winner(round: &Round, skipped: &Journey, entry: &HistoryEntry) -> bool {
    let Some(winner) = &entry.winner else { return false };
    let mut rivals = round.journeys.iter().filter(|other| {
        let is_other = other.plan.key == skipped.plan.key && other.plan.name != skipped.plan.name;
        let is_in_time = other.requested_at < decided_before(skipped);
        is_other && is_in_time && other.plan.is_deployment() && can_have_owner(round, other, winner)
    });
    let Some(number) = winner.sequence else {
        return skipped.plan.is_deployment() && rivals.next().is_some();
    };
    if skipped.plan.sequence().is_none_or(|own| own >= number) {
        return false;
    }
    if winner.state != "SUCCEEDED" {
        return rivals.any(|rival| rival.plan.sequence() == Some(number));
    }
    earlier_successes(round, skipped).any(|success| {
        let is_lowered = |act: &Act| act.lowered_to == Some(number) && act.corrects(&success.plan);
        let has_had_number = success.plan.sequence() == Some(number) || round.acts_on(&entry.key).any(is_lowered);
        let mut acts = later_acts(round, success, skipped.requested_at);
        let is_lower_now = acts.any(|act| act.lowered_to.is_some_and(|lowered| lowered < number));
        has_had_number && !is_lower_now && can_have_owner(round, success, winner)
    })
}

/// Returns true if a skip is missing, although later ones cannot have pushed it out.
fn lacks_skip(round: &Round, journey: &Journey) -> bool {
    let has_skip = |journey: &Journey| {
        round
            .entries(journey)
            .any(|entry| entry.record == Some(RecordKind::Skip))
    };
    if !journey.is_skipped() || !journey.plan.is_recorded() || has_skip(journey) {
        return false;
    }
    let key = &journey.plan.key;
    let mut older = round.journeys.iter().filter(|other| {
        let is_older = decided_before(other) < journey.requested_at && !round.is_disturbed(other);
        other.plan.key == *key && is_older
    });
    let is_full = round.count_records(key, RecordKind::Skip) >= KEPT_PER_KEY;
    // A request that has missed its grant is repeated after somebody has unlocked it. That run is its one record.
    let has_run = round
        .entries(journey)
        .any(|entry| entry.record == Some(RecordKind::Run));
    !has_run && !round.allows("latest_records", is_full && !older.any(has_skip))
}

fn wrong_correction(round: &Round, journey: &Journey, entry: &HistoryEntry) -> Option<&'static str> {
    let corrects = |act: &Act| act.corrects(&journey.plan);
    if let Some(notice) = &entry.correction {
        let is_true = entry.outcome == "SUCCESS" && ends::named_act(round, &entry.key, notice).is_some_and(corrects);
        return (!is_true).then_some("the history has a correction that no operator has made");
    }
    let is_corrected = entry.outcome == "SUCCESS" && later_acts(round, journey, Time::MAX).any(corrects);
    is_corrected.then_some("an operator has corrected the run, but the history does not say so")
}
