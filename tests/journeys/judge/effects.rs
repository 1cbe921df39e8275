//! Compares reported successes with what has happened, and the history with what the programs did.

use std::time::Duration;

use ticketlock_history::Mode;

use super::Finding;
use crate::operator::REASON;
use crate::plan::CONFLICT_CODE;
use crate::record::{Act, Hold, Journey, Round};
use crate::traveller::Interface;

const HISTORY: &str = "the history is true";
const EXIT_STATUS: &str = "the exit status is as documented";
const ACTIONS: &str = "an operator's action has its effect";
/// Freezes and manual holds of the table last a second longer than this, because a restart rounds their end.
const CLOSED_FOR: Duration = Duration::from_secs(2);

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for entry in round.history.iter().filter(|entry| !entry.label.is_empty()) {
        let journey = round.journeys.iter().find(|journey| journey.plan.name == entry.label);
        let hold = journey.and_then(|journey| journey.hold.as_ref());
        let is_reported = hold.is_some_and(|hold| Some(hold.token) == entry.token && hold.outcome() == Some("SUCCESS"));
        if entry.outcome == "SUCCESS" && !is_reported {
            let text = format!("ticket {} has a success that no program has reported", entry.ticket);
            findings.push(Finding::new(HISTORY, text, journey.as_slice()));
        }
    }
    for (journey, hold) in round.holds() {
        if let Some(text) = wrong_history(round, journey, hold) {
            findings.push(Finding::new(HISTORY, text, &[journey]));
        }
        if let Some(next) = granted_within_min_hold(round, journey, hold) {
            let text = "the next holder was granted the lock too early";
            findings.push(Finding::new("min_hold keeps others out", text, &[journey, next]));
        }
    }
    for journey in &round.journeys {
        if let Some(text) = wrong_exit_status(round, journey) {
            findings.push(Finding::new(EXIT_STATUS, text, &[journey]));
        }
    }
    for act in round.acts.iter().filter(|act| act.has_succeeded) {
        for (journey, hold) in round.holds().filter(|(journey, _)| journey.plan.key == act.key) {
            if contradicts(act, journey, hold) {
                let text = format!("token {} contradicts the success of {}", hold.token, act.name);
                findings.push(Finding::new(ACTIONS, text, &[journey]));
            }
        }
    }
}

fn wrong_history(round: &Round, journey: &Journey, hold: &Hold) -> Option<&'static str> {
    let Some(entry) = round.entry(&journey.plan.key, hold.token) else {
        // The server keeps other locks only for a short time.
        return (hold.is_unlocked() && journey.plan.is_recorded()).then_some("a confirmed run is missing");
    };
    if hold.is_unlocked() && (entry.event != "released" || Some(entry.outcome.as_str()) != hold.outcome()) {
        return Some("the unlock was confirmed, but the history has another end");
    }
    let is_job = journey.plan.interface == Interface::Command && !journey.plan.has("detach");
    if is_job && entry.event == "released" && entry.outcome.is_empty() {
        return Some("the job has run, but the history has neither a result nor a loss");
    }
    let takes_locks = |act: &Act| act.key == entry.key && ["force_unlock", "revoke"].contains(&act.name);
    if entry.event == "revoked" && !round.acts.iter().any(takes_locks) {
        return Some("no operator has revoked this lock");
    }
    None
}

fn granted_within_min_hold<'a>(round: &'a Round, journey: &Journey, hold: &Hold) -> Option<&'a Journey> {
    let until = journey.requested_at + journey.plan.time("min_hold")?;
    let is_forced = |act: &Act| act.name == "force_unlock" && act.token == Some(hold.token);
    if !hold.is_unlocked() || journey.plan.mode() != Mode::Exclusive || round.acts.iter().any(is_forced) {
        return None;
    }
    let mut later = round.holds().filter(|(_, next)| next.token > hold.token);
    let early = later.find(|(other, next)| other.plan.key == journey.plan.key && next.granted_at < until);
    early.map(|(other, _)| other)
}

/// Checks the two statuses that a script takes for good news: 0, and that of `-E`. `jobs` checks that a skipped job was done.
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
        (0, None) if plan.has("detach") || !plan.has("once") => Some("0 without a lock"),
        (CONFLICT_CODE, _) if journey.was_told(REASON) && journey.was_told("removed") => {
            Some("the status of -E, but an operator has cancelled the request")
        }
        (CONFLICT_CODE, _) if !may_have_conflict(round, journey) => Some("the status of -E without a conflict"),
        _ => None,
    }
}

fn may_have_conflict(round: &Round, journey: &Journey) -> bool {
    let plan = &journey.plan;
    let is_deployment = |journey: &Journey| journey.plan.has("newest") || journey.plan.has("sequence");
    let has_rival = round.journeys.iter().any(|other| {
        let is_other = other.plan.key == plan.key && other.plan.name != plan.name;
        is_other && is_deployment(other) && other.requested_at < journey.ended_at
    });
    let is_impatient = plan.has("wait") || plan.has("no_wait");
    is_impatient || (is_deployment(journey) && has_rival) || (plan.has("once") && plan.has("detach"))
}

/// Returns true if this hold is impossible after the successful action on its key.
fn contradicts(act: &Act, journey: &Journey, hold: &Hold) -> bool {
    let closed_until = act.undone_at.unwrap_or_default().min(act.sent_at + CLOSED_FOR);
    let is_within = act.answered_at < journey.requested_at && hold.granted_at < closed_until;
    match act.name {
        // It also succeeds for the rest of a `min_hold`.
        "force_unlock" => act.token == Some(hold.token) && hold.is_unlocked() && !journey.plan.has("min_hold"),
        "cancel_ticket" => act.waiter.as_ref() == Some(&journey.plan.name),
        "freeze_key" | "freeze_prefix" | "hold" => is_within,
        "take_out" => is_within && hold.seat.as_ref() == Some(&act.member),
        "shrink_named" | "shrink_numbered" => is_within && hold.seat.as_deref() == Some("2"),
        _ => false,
    }
}
