//! Checks the unlocks by token: what the holder is told, and which outcome they record.

use super::Finding;
use super::holders::is_excused_by_power_loss;
use crate::record::{Act, Answer, HistoryEntry, Hold, Journey, NO_OUTCOME, Round};

pub const LOSS: &str = "a holder can tell its own unlock from that of somebody else";
pub const OUTCOME: &str = "an unlock by token records only the outcome that it reports";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for (journey, hold) in round.holds() {
        if let Some(text) = mistaken_unlock(round, journey, hold) {
            findings.push(Finding::new(LOSS, text, &[journey]));
        }
    }
    for journey in &round.journeys {
        if let Some(entry) = round
            .entries(journey)
            .find(|entry| has_wrong_outcome(round, journey, entry))
        {
            let text = format!("the operator's unlock has recorded {:?}", entry.outcome);
            findings.push(Finding::new(OUTCOME, text, &[journey]));
        }
    }
}

fn mistaken_unlock(round: &Round, journey: &Journey, hold: &Hold) -> Option<&'static str> {
    let plan = &journey.plan;
    let foreign: Vec<&Act> = round.foreign_unlocks(&plan.key, Some(hold.token)).collect();
    if !foreign.is_empty() {
        let are_both_confirmed = hold.is_unlocked() && foreign.iter().any(|act| act.has_succeeded);
        return (are_both_confirmed && !is_excused_by_power_loss(round, journey, hold))
            .then_some("the operator has unlocked it, but the program was not told of a loss");
    }
    if hold.loss.as_deref() == Some("UNLOCKED") {
        return Some("the program was told that another one has released the lock, but none has");
    }

    let (_, answer) = hold.unlock.as_ref()?.answer?;
    let is_denied = answer == Answer::NotHeld && round.entry(&plan.key, hold.token)?.event == "released";
    let has_no_id = plan.states_nothing() && journey.was_told("> unlock_token");
    (is_denied && !round.allows("unstated_facts", has_no_id)).then_some("the unlock has not recognised its own release")
}

fn has_wrong_outcome(round: &Round, journey: &Journey, entry: &HistoryEntry) -> bool {
    let mut acts: Vec<&Act> = round.foreign_unlocks(&entry.key, entry.token).collect();
    if acts.is_empty() || entry.event != "released" {
        return false;
    }
    let hold = journey.hold.as_ref().filter(|hold| Some(hold.token) == entry.token);
    let is_confirmed = acts.iter().any(|act| act.has_succeeded);
    acts.retain(|act| act.has_succeeded || !is_confirmed);

    // The holder may have been faster. With a re-entry, it may have reported the outcome for its first claim.
    let is_reported = entry.outcome != "SUCCESS" || hold.and_then(Hold::outcome) == Some("SUCCESS");
    if is_reported && (!is_confirmed || journey.plan.has("reenter_last")) {
        return false;
    }
    !acts.iter().any(|act| can_record(act, journey, &entry.outcome))
}

fn can_record(act: &Act, journey: &Journey, outcome: &str) -> bool {
    let expected = match act.name {
        "unlock_as_success" => "SUCCESS",
        "unlock_as_failure" => "FAILURE",
        _ if journey.plan.depends_on_runs() => "FAILURE",
        _ => NO_OUTCOME,
    };
    outcome == expected
}
