//! Checks `once`, `sequence` and `newest`. The fencing tokens of a key show the order in which its jobs ran.

use ticketlock_history::Mode;

use super::Finding;
use crate::record::{Hold, Journey, Round};

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for (first, first_hold) in round.holds() {
        let is_later =
            |(journey, hold): &(&Journey, &Hold)| journey.plan.key == first.plan.key && hold.token > first_hold.token;
        let has_succeeded = has_succeeded(round, first, first_hold);
        for (later, _) in round.holds().filter(is_later) {
            let mut report = |rule| {
                let text = format!("{} ran after {}", later.plan.name, first.plan.name);
                findings.push(Finding::new(rule, text, &[later, first]));
            };
            if has_succeeded && first.plan.once().is_some() && later.plan.once() == first.plan.once() {
                report("a job does not run after its success");
            }
            if has_succeeded && later.plan.sequence().is_some() && later.plan.sequence() < first.plan.sequence() {
                report("a lower sequence does not run after a higher one");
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
        let is_skipped = journey.refusal.as_deref() == Some("ALREADY_DONE")
            || (journey.exit_code == Some(0) && journey.hold.is_none() && journey.plan.has("once"));
        if is_skipped && !was_done_before(round, journey) {
            let text = "no job with this id has reported a success";
            findings.push(Finding::new("only a finished job is skipped", text, &[journey]));
        }
    }
}

fn has_succeeded(round: &Round, journey: &Journey, hold: &Hold) -> bool {
    let entry = round.entry(&journey.plan.key, hold.token);
    let is_confirmed = hold.is_unlocked() && hold.outcome() == Some("SUCCESS");
    is_confirmed || entry.is_some_and(|entry| entry.outcome == "SUCCESS")
}

/// Returns true if `older` was in the queue before `newer` was requested, and has no number to compare instead.
fn is_older_deployment(older: &Journey, newer: &Journey) -> bool {
    let is_deployment = newer.plan.has("newest") || newer.plan.has("sequence");
    let is_older = older.queued_at.is_some_and(|at| at < newer.requested_at);
    older.plan.has("newest") && is_deployment && is_older && older.plan.key == newer.plan.key
}

/// Returns a newer deployment that the server takes for older than this one.
fn overtaken_deployment<'a>(round: &'a Round, older: &Journey) -> Option<&'a Journey> {
    let last_ticket = round.tickets(older).max()?;
    let mut newer = round.journeys.iter().filter(|other| is_older_deployment(older, other));
    newer.find(|newer| round.tickets(newer).any(|ticket| ticket < last_ticket))
}

fn was_done_before(round: &Round, skipped: &Journey) -> bool {
    round.holds().any(|(journey, hold)| {
        let is_same_job = journey.plan.key == skipped.plan.key && journey.plan.once() == skipped.plan.once();
        let is_earlier = hold.unlock.as_ref().is_some_and(|it| it.sent_at < skipped.ended_at);
        is_same_job && is_earlier && has_succeeded(round, journey, hold)
    })
}
