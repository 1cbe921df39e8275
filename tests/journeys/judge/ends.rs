//! Compares the reason of each end in the history with its cause, and with what the program was told. `skips` checks the winners.

use super::Finding;
use crate::record::{Act, HistoryEntry, Hold, Journey, LOSS_MESSAGE, Notice, Round};
use crate::site::OPERATOR;
use crate::traveller::Interface;

pub const RULE: &str = "the history has the true reason";
/// A client cannot come to these results without the server.
const SERVER_REFUSALS: [&str; 3] = ["ALREADY_DONE", "REPLACED", "REVOKED"];
const SERVER_LOSSES: [&str; 4] = ["EXPIRED", "DISCONNECTED", "REVOKED", "MAX_HOLD"];
/// With one of these words in its story, the job of a command can have ended before it got a SIGTERM.
const OTHER_ENDS: [&str; 3] = ["finished", LOSS_MESSAGE, REVOKE_MESSAGE];
const REVOKE_MESSAGE: &str = "requested release of the lock";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for journey in &round.journeys {
        let mut problems = Vec::new();
        for entry in round.entries(journey) {
            problems.push(lacks_cause(round, journey, entry));
            let of_refusal = differs_from_refusal(journey, entry).or_else(|| omits_freeze(round, journey, entry));
            if of_refusal.is_some() && !round.allows("lost_refusal", round.is_disturbed(journey)) {
                problems.push(of_refusal);
            }
            if let Some(hold) = &journey.hold
                && entry.token == Some(hold.token)
            {
                problems.push(differs_from_loss(round, journey, hold, entry));
                let of_stop = differs_from_stop(round, journey, hold, entry);
                if of_stop.is_some() && !round.allows("unlock_by_token", round.has_foreign_unlock(entry)) {
                    problems.push(of_stop);
                }
            }
        }
        for text in problems.into_iter().flatten() {
            findings.push(Finding::new(RULE, text, &[journey]));
        }
    }
}

fn lacks_cause(round: &Round, journey: &Journey, entry: &HistoryEntry) -> Option<&'static str> {
    let plan = &journey.plan;
    let act_of = |notice: &Option<Notice>| named_act(round, &entry.key, notice.as_ref()?);
    if entry.freeze.is_some() && !act_of(&entry.freeze).is_some_and(Act::is_freeze) {
        return Some("it names a freeze that no operator has made");
    }
    if entry.revoke.is_some() && act_of(&entry.revoke).is_none_or(|act| act.name != "revoke") {
        return Some("it names a revoke that no operator has made");
    }
    let has_cause = match (entry.event.as_str(), entry.reason.as_str()) {
        ("revoked", _) => act_of(&entry.notice).is_some_and(|act| takes_lock(act, entry)),
        ("left", "REVOKED") => act_of(&entry.notice).is_some_and(|act| removes_ticket(act, entry)),
        ("left", "WAIT_TIMEOUT") => plan.has("wait"),
        ("left", "WOULD_WAIT") => plan.has("no_wait") || plan.has("wait"),
        (_, "MAX_HOLD") => plan.has("max_hold"),
        _ => true,
    };
    if !has_cause {
        return Some("neither an option nor the named action of an operator can have caused this end");
    }
    let may_be_stopped = journey.interruptions.contains(&"terminate") && !plan.depends_on_runs();
    (entry.is_stopped && !may_be_stopped).then_some("it counts as stopped, but it is a job or has got no SIGTERM")
}

/// Returns the action on this key that has the operator and the reason of a notice.
pub fn named_act<'a>(round: &'a Round, key: &str, notice: &Notice) -> Option<&'a Act> {
    let act = round.acts_on(key).find(|act| act.reason == notice.reason)?;
    notice.by.ends_with(OPERATOR).then_some(act)
}

fn takes_lock(act: &Act, entry: &HistoryEntry) -> bool {
    act.name == "revoke" || (act.name == "force_unlock" && act.token == entry.token)
}

fn removes_ticket(act: &Act, entry: &HistoryEntry) -> bool {
    let Some(waiter) = &act.waiter else { return false };
    match act.name {
        "cancel_ticket" => waiter.ticket == entry.ticket,
        "cancel_waiter" => waiter.owner == entry.owner,
        "skip_overtaken" => entry.ticket < waiter.ticket,
        _ => false,
    }
}

fn differs_from_refusal(journey: &Journey, entry: &HistoryEntry) -> Option<&'static str> {
    let is_final = SERVER_REFUSALS.contains(&entry.reason.as_str()) || entry.reason == "WAIT_TIMEOUT";
    if entry.event != "left" || !is_final {
        return None;
    }
    if journey.hold.is_some() {
        return Some("the request was refused, but the program has got the lock");
    }
    let told = journey.refusal.as_deref()?;
    if SERVER_REFUSALS.contains(&told) && told != entry.reason {
        return Some("the program was refused for another reason");
    }
    let reason = entry.notice.as_ref().map_or("", |notice| &notice.reason);
    let must_print_reason = told == "REVOKED" && journey.plan.interface == Interface::Command;
    (must_print_reason && !journey.was_told(reason)).then_some("the command has not printed the operator's reason")
}

fn omits_freeze(round: &Round, journey: &Journey, entry: &HistoryEntry) -> Option<&'static str> {
    let is_told = journey.refusal.as_deref() == Some("WAIT_TIMEOUT");
    if entry.reason != "WAIT_TIMEOUT" || entry.freeze.is_some() || !is_told {
        return None;
    }
    let mut freezes = round.acts_on(&entry.key).filter(|act| act.is_freeze());
    let was_frozen = freezes.any(|act| round.lasts_throughout(act, journey.requested_at, journey.ended_at));
    was_frozen.then_some("the wait has ended in a freeze, which it does not name")
}

fn differs_from_loss(round: &Round, journey: &Journey, hold: &Hold, entry: &HistoryEntry) -> Option<&'static str> {
    let told = hold.loss.as_deref()?;
    if !SERVER_LOSSES.contains(&told) || told == entry.reason {
        return None;
    }
    // The command stops its job before the deadline of a revoke. If it then unlocks, the history has to name the revoke.
    let has_given_way =
        told == "REVOKED" && journey.plan.interface == Interface::Command && journey.was_told(REVOKE_MESSAGE);
    if has_given_way && entry.event == "released" {
        let is_named = entry.revoke.is_some() || round.allows("unlock_by_token", round.has_foreign_unlock(entry));
        return (!is_named).then_some("the command has stopped for a revoke, but the history does not say so");
    }

    // Programs on the API report what the server has said. With a re-entry, that is about one of their two claims.
    let is_from_server = match journey.plan.interface.is_api() {
        true if journey.plan.reenters() => return None,
        true => true,
        false => told == "REVOKED" && !has_given_way,
    };
    (!round.allows("own_clock", !is_from_server)).then_some("the program has lost the lock for another reason")
}

fn differs_from_stop(round: &Round, journey: &Journey, hold: &Hold, entry: &HistoryEntry) -> Option<&'static str> {
    let plan = &journey.plan;
    if entry.event != "released" || plan.interface != Interface::Command {
        return None;
    }
    if hold.loss.as_deref() == Some("MAX_HOLD") {
        return Some("the command has reached --max-hold, but counts as released");
    }
    if journey.was_told("stopping USR1") && entry.revoke.is_none() {
        return Some("a revoke has stopped the command, but the history does not say so");
    }
    if hold.was_stopped && entry.outcome != "FAILURE" && !round.allows("stopped_with_0", !plan.depends_on_runs()) {
        return Some("the job was told to stop, but has not failed");
    }

    let has_other_end = OTHER_ENDS.iter().any(|words| journey.was_told(words));
    let is_stopped = journey.interruptions.contains(&"terminate") && !has_other_end && !plan.depends_on_runs();
    (is_stopped && !entry.is_stopped).then_some("the command has ended on SIGTERM, but does not count as stopped")
}
