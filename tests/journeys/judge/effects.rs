//! Compares reported successes with what has happened, and the history with what the programs did.

use ticketlock_history::Mode;

use super::Finding;
use crate::operator::REASON;
use crate::plan::{CONFLICT_CODE, SKIP_CODE};
use crate::record::{Act, HistoryEntry, Hold, Journey, Round};
use crate::traveller::Interface;

pub const HISTORY: &str = "the history is true";
pub const EXIT_STATUS: &str = "the exit status is as documented";
pub const ACTIONS: &str = "an operator's action has its effect";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for entry in round.history.iter().filter(|entry| !entry.label.is_empty()) {
        let journey = round.journeys.iter().find(|journey| journey.plan.name == entry.label);
        let hold = journey.and_then(|journey| journey.hold.as_ref());
        let is_reported = hold.is_some_and(|hold| Some(hold.token) == entry.token && hold.outcome() == Some("SUCCESS"));
        let is_unlocked_as_detached = round.foreign_unlock(entry).is_some()
            && journey.is_some_and(|journey| may_count_as_detached(round, journey));
        if entry.outcome == "SUCCESS" && !is_reported && !is_unlocked_as_detached {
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
            if contradicts(round, act, journey, hold) {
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
        // The server keeps other locks only for a short time.
        return (hold.is_unlocked() && journey.plan.is_recorded()).then_some("a confirmed run is missing");
    };
    let has_outcome = Some(entry.outcome.as_str()) == hold.outcome() || round.may_mistake_unlock(journey, hold);
    if hold.is_unlocked() && (entry.event != "released" || !has_outcome) {
        return Some("the unlock was confirmed, but the history has another end");
    }
    let is_job = journey.plan.interface == Interface::Command && !journey.plan.has("detach");
    if is_job && entry.event == "released" && entry.outcome.is_empty() {
        return Some("the job has run, but the history has neither a result nor a loss");
    }
    None
}

/// Returns true if `ticketlock unlock` can report a success for the lock of a journey. The server cannot tell if a library has detached
/// a lock that is kept by its lease or has no connection, but it knows a command that runs its job and is connected.
fn may_count_as_detached(round: &Round, journey: &Journey) -> bool {
    let plan = &journey.plan;
    let is_seen_at_work = plan.interface == Interface::Command && !round.is_disturbed(journey);
    let may_have_gone = plan.interface != Interface::Command && round.is_disturbed(journey);
    plan.has("detach") || plan.has("manual") || may_have_gone || (plan.has("lease") && !is_seen_at_work)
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
        (code, _) if plan.has("skip_code") && (code == SKIP_CODE) != journey.is_skipped() => {
            Some("the status of --skip-exit-code is not given exactly to skipped jobs")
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
    let has_rival = round.journeys.iter().any(|other| {
        let is_other = other.plan.key == plan.key && other.plan.name != plan.name;
        is_other && other.plan.is_deployment() && other.requested_at < journey.ended_at
    });
    let is_impatient = plan.has("wait") || plan.has("no_wait");
    is_impatient || (plan.is_deployment() && has_rival) || (plan.has("once") && plan.has("detach"))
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
        "freeze_key" | "freeze_prefix" | "freeze_until" | "hold" => is_within,
        "take_out" => is_within && has_member(&act.member),
        "shrink_named" | "shrink_numbered" => is_within && has_member("2"),
        "replace_members" => is_within && (has_member("0") || has_member("1")),
        _ => false,
    }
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
