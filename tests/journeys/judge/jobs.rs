//! Checks `once`, `sequence` and `newest`. The fencing tokens of a key show the order in which its jobs ran.

use ticketlock_history::Mode;

use super::Finding;
use crate::record::{Act, Hold, Journey, Round};

pub const ONCE: &str = "a job does not run after its success";
pub const SEQUENCE: &str = "a lower sequence does not run after a higher one";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for (first, first_hold) in round.holds() {
        let is_later =
            |(journey, hold): &(&Journey, &Hold)| journey.plan.key == first.plan.key && hold.token > first_hold.token;
        let has_succeeded = has_succeeded(round, first, first_hold);
        for (later, later_hold) in round.holds().filter(is_later) {
            let mut report = |rule| {
                let text = format!("{} ran after {}", later.plan.name, first.plan.name);
                findings.push(Finding::new(rule, text, &[later, first]));
            };
            if let Some(id) = later.plan.once()
                && has_succeeded
                && first.plan.once() == Some(id)
                && !is_corrected_between(round, first, later_hold, |act| act.forgotten_id.as_deref() == Some(id))
            {
                report(ONCE);
            }
            if let Some(number) = later.plan.sequence()
                && has_succeeded
                && first.plan.sequence() > Some(number)
                && !is_corrected_between(round, first, later_hold, |act| {
                    act.lowered_to.is_some_and(|lowered| lowered <= number)
                })
            {
                report(SEQUENCE);
            }
            // Other locks can be granted together, in any order.
            let is_ordered = first.plan.mode() == Mode::Exclusive || later.plan.mode() == Mode::Exclusive;
            if is_ordered && is_older_deployment(later, first) {
                report("an older deployment does not run after a newer one");
            }
        }
    }
    for journey in &round.journeys {
        if let Some(newer) = overtaken_deployment(round, journey) {
            let rule = "an older deployment does not become the newest";
            let text = format!("{} took a new ticket after {}", journey.plan.name, newer.plan.name);
            findings.push(Finding::new(rule, text, &[journey, newer]));
        }
    }
}

fn has_succeeded(round: &Round, journey: &Journey, hold: &Hold) -> bool {
    let entry = round.entry(&journey.plan.key, hold.token);
    let is_confirmed = hold.is_unlocked() && hold.outcome() == Some("SUCCESS");
    is_confirmed || entry.is_some_and(|entry| entry.outcome == "SUCCESS")
}

/// Returns true if a correction can have come between a success and a later grant.
fn is_corrected_between(round: &Round, first: &Journey, later: &Hold, corrects: impl Fn(&Act) -> bool) -> bool {
    let success_sent_at = round.success_sent_at(first);
    let mut acts: Vec<&Act> = round.acts_on(&first.plan.key).collect();
    acts.retain(|act| corrects(act) && act.sent_at < later.granted_at);
    acts.iter().any(|act| success_sent_at < act.answered_at)
        || round.allows("unanswered_action", acts.iter().any(|act| !act.has_succeeded))
}

/// Returns true if `older` was in the queue before `newer` was requested, and has no number to compare instead.
fn is_older_deployment(older: &Journey, newer: &Journey) -> bool {
    let is_older = older.queued_at.is_some_and(|at| at < newer.requested_at);
    older.plan.has("newest") && newer.plan.is_deployment() && is_older && older.plan.key == newer.plan.key
}

/// Returns a newer deployment that the server takes for older than this one.
fn overtaken_deployment<'a>(round: &'a Round, older: &Journey) -> Option<&'a Journey> {
    let last_ticket = round.tickets(older).max()?;
    let mut newer = round.journeys.iter().filter(|other| is_older_deployment(older, other));
    newer.find(|newer| round.tickets(newer).any(|ticket| ticket < last_ticket))
}
