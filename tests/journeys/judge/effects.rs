//! Compares reported successes with what has happened, and the history with what the programs did.

use super::Finding;
use super::holders::is_excused_by_power_loss;
use crate::operator::REASON;
use crate::plan::{CONFLICT_CODE, SKIP_CODE};
use crate::record::{Act, HistoryEntry, Hold, Journey, LOSS_MESSAGE, NO_OUTCOME, Round};
use crate::traveller::Interface;

pub const HISTORY: &str = "the history is true";
pub const EXIT_STATUS: &str = "the exit status is as documented";
pub const ACTIONS: &str = "an operator's action has its effect";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for entry in round.history.iter().filter(|entry| !entry.label.is_empty()) {
        let journey = round.journeys.iter().find(|journey| journey.plan.name == entry.label);
        let hold = journey.and_then(|journey| journey.hold.as_ref());
        let is_reported = hold.is_some_and(|hold| Some(hold.token) == entry.token && hold.outcome() == Some("SUCCESS"));
        // `unlocks` checks the outcomes that an operator has reported.
        if entry.outcome == "SUCCESS" && !is_reported && !round.has_foreign_unlock(entry) {
            let text = format!("ticket {} has a success that no program has reported", entry.ticket);
            findings.push(Finding::new(HISTORY, text, journey.as_slice()));
        }
    }
    for (journey, hold) in round.holds() {
        if let Some(text) = wrong_history(round, journey, hold)
            && !is_excused_by_power_loss(round, journey, hold)
        {
            findings.push(Finding::new(HISTORY, text, &[journey]));
        }
    }
    for journey in &round.journeys {
        if let Some(text) = wrong_exit_status(round, journey) {
            findings.push(Finding::new(EXIT_STATUS, text, &[journey]));
        }
    }
    for act in round.acts.iter().filter(|act| act.has_succeeded) {
        let names_request = act.token.is_some() || act.waiter.is_some();
        for (journey, hold) in round.holds().filter(|(journey, _)| journey.plan.key == act.key) {
            if contradicts(round, act, journey, hold)
                && !(names_request && is_excused_by_power_loss(round, journey, hold))
            {
                let text = format!("token {} contradicts the success of {}", hold.token, act.name);
                findings.push(Finding::new(ACTIONS, text, &[journey]));
            }
        }
        for journey in round.journeys.iter().filter(|journey| journey.plan.key == act.key) {
            if let Some(entry) = round.entries(journey).find(|entry| has_missed_effect(act, entry)) {
                let text = format!(
                    "the end of ticket {} contradicts the success of {}",
                    entry.ticket, act.name
                );
                findings.push(Finding::new(ACTIONS, text, &[journey]));
            }
        }
    }
}

fn wrong_history(round: &Round, journey: &Journey, hold: &Hold) -> Option<&'static str> {
    let Some(entry) = round.entry(&journey.plan.key, hold.token) else {
        let is_missing = hold.is_unlocked() && !round.allows("plain_history", !journey.plan.is_recorded());
        return is_missing.then_some("a confirmed run is missing");
    };
    let has_outcome = Some(entry.outcome.as_str()) == hold.outcome();
    if hold.is_unlocked() && (entry.event != "released" || !has_outcome) {
        return Some("the unlock was confirmed, but the history has another end");
    }
    let is_job = journey.plan.interface == Interface::Command && !journey.plan.has("detach");
    if is_job && entry.event == "released" && entry.outcome == NO_OUTCOME && !round.has_foreign_unlock(entry) {
        return Some("the job has run, but the history has neither a result nor a loss");
    }
    None
}

/// Checks the statuses that a script takes for good news: 0, and those that it has chosen. `skips` checks why a job was skipped.
fn wrong_exit_status(round: &Round, journey: &Journey) -> Option<&'static str> {
    let plan = &journey.plan;
    match (journey.exit_code?, &journey.hold) {
        (0, Some(_)) if plan.has("detach") => None,
        (0, Some(hold)) if hold.outcome() != Some("SUCCESS") => Some("0, but the job has not succeeded"),
        (0, Some(hold)) if plan.depends_on_runs() => {
            let entry = round.entry(&plan.key, hold.token);
            let is_recorded = entry.is_some_and(|entry| entry.outcome == "SUCCESS");
            (!is_recorded).then_some("0, but the success is not recorded")
        }
        (0, Some(hold)) if !hold.is_unlocked() => {
            let is_excused = match journey.was_told(LOSS_MESSAGE) {
                true => round.allows("chosen_risk", plan.has("on_lost_ignore")),
                false => round.allows("unconfirmed_unlock", journey.was_told("failed to release")),
            };
            (!is_excused).then_some("0, but the lock was not released")
        }
        (code, _) if plan.has("skip_code") && (code == SKIP_CODE) != journey.is_skipped() => {
            Some("the status of --skip-exit-code is not given exactly to skipped jobs")
        }
        (0, None) if plan.has("detach") || plan.once().is_none() => Some("0 without a lock"),
        (CONFLICT_CODE, _) if journey.was_told(REASON) && journey.was_told("an operator cancelled the request") => {
            Some("the status of -E, but an operator has cancelled the request")
        }
        (CONFLICT_CODE, _) if !may_have_conflict(round, journey) => Some("the status of -E without a conflict"),
        _ => None,
    }
}

fn may_have_conflict(round: &Round, journey: &Journey) -> bool {
    let plan = &journey.plan;
    let has_rival = round.journeys.iter().any(|other| {
        let is_other = other.plan.key == plan.key && other.plan.name != plan.name;
        is_other && other.plan.is_deployment() && other.requested_at < journey.ended_at
    });
    let is_impatient = plan.has("wait") || plan.has("no_wait");
    is_impatient || (plan.is_deployment() && has_rival) || (plan.once().is_some() && plan.has("detach"))
}

/// Returns true if this hold is impossible after the successful action on its key.
fn contradicts(round: &Round, act: &Act, journey: &Journey, hold: &Hold) -> bool {
    let is_within = round.lasts_throughout(act, journey.requested_at, hold.granted_at);
    let has_member = |name: &str| hold.members.iter().flatten().any(|member| member == name);
    match act.name {
        // It also succeeds for the rest of a `min_hold`.
        "force_unlock" => act.token == Some(hold.token) && hold.is_unlocked() && !journey.plan.has("min_hold"),
        "cancel_ticket" => act
            .waiter
            .as_ref()
            .is_some_and(|waiter| waiter.label == journey.plan.name),
        "freeze_key" | "freeze_prefix" | "freeze_until" | "freeze_at_least" | "hold" => is_within,
        "reserve" => is_within && !may_be_revoked(round, act, hold) && act.reserved.iter().any(|name| has_member(name)),
        "take_out" => is_within && has_member(&act.member),
        "shrink_named" | "shrink_numbered" => is_within && has_member("2"),
        "replace_members" => is_within && (has_member("0") || has_member("1")),
        _ => false,
    }
}

/// Returns true if a revoke, which applies to all holders, can have ended a reservation before this grant.
fn may_be_revoked(round: &Round, reservation: &Act, hold: &Hold) -> bool {
    let mut revokes = round.acts_on(&reservation.key).filter(|act| act.name == "revoke");
    revokes.any(|revoke| reservation.sent_at <= revoke.answered_at && revoke.takes_effect_from() <= hold.granted_at)
}

/// Returns true if a successful action has named the ticket of this entry, but has not had its effect on it.
fn has_missed_effect(act: &Act, entry: &HistoryEntry) -> bool {
    let is_printed = act.printed_ticket == Some(entry.ticket);
    let has_owner = act.waiter.as_ref().is_some_and(|waiter| waiter.owner == entry.owner);
    let is_removed = entry.event == "left" && entry.notice.as_ref().is_some_and(|notice| notice.reason == act.reason);
    match act.name {
        "promote_waiter" => is_printed && !has_owner,
        "cancel_waiter" => is_printed && !(has_owner && is_removed),
        "skip_overtaken" => act.overtaken.contains(&entry.ticket) && !is_removed,
        _ => false,
    }
}
