//! Checks the times that the server promises: `min_hold`, `lock_delay`, `revoke --within`, and the pause after a power
//! loss.

use ticketlock_history::{Mode, Time};

use super::{Finding, ends, holders};
use crate::operator::READS_AFTER_DEADLINE;
use crate::record::{Act, HistoryEntry, Hold, Journey, REVOKE_WITHIN, Round};
use crate::site::UNSYNCED_LEASE_MAX;

pub const MIN_HOLD: &str = "min_hold keeps others out";
pub const LOCK_DELAY: &str = "lock_delay keeps others out";
pub const REVOKE: &str = "a revoked lock ends at its deadline";
pub const PAUSE: &str = "nothing is granted in the pause after a power loss";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for closure in round.closures.iter().filter(|closure| closure.was_granted) {
        let rule = match closure.name {
            "revoke" => REVOKE,
            "at_least" => "a freeze with --at-least shortens no other",
            _ => LOCK_DELAY,
        };
        let text = format!(
            "the last of these commands has got the lock:\n{}",
            closure.story.join("\n")
        );
        findings.push(Finding::new(rule, text, &[]));
    }

    for (journey, hold) in round.holds() {
        let delays = [
            (MIN_HOLD, end_of_min_hold(journey, hold)),
            (LOCK_DELAY, end_of_lock_delay(round, journey, hold)),
        ];
        for (rule, end) in delays {
            if let Some(next) = end.and_then(|end| rival_before(round, journey, hold, end))
                && !is_opened_by_operator(round, journey, hold)
            {
                let text = "the next holder was granted the lock too early";
                findings.push(Finding::new(rule, text, &[journey, next]));
            }
        }

        if is_revoked_early(round, journey, hold) {
            findings.push(Finding::new(REVOKE, "it was taken away earlier", &[journey]));
        }
        if round.acts_on(&journey.plan.key).any(|act| outlasts(round, act, hold)) {
            findings.push(Finding::new(REVOKE, "it was still held long afterwards", &[journey]));
        }

        for loss in &round.power_losses {
            if loss.dead_at < journey.requested_at && hold.granted_at < loss.dead_at + UNSYNCED_LEASE_MAX {
                findings.push(Finding::new(
                    PAUSE,
                    "a forgotten lease could still be valid",
                    &[journey],
                ));
            }
        }
    }
}

fn end_of_min_hold(journey: &Journey, hold: &Hold) -> Option<Time> {
    let end = journey.requested_at + journey.plan.time("min_hold")?;
    hold.is_unlocked().then_some(end)
}

/// Returns the earliest end of the delay, if the lock has one and was lost.
fn end_of_lock_delay(round: &Round, journey: &Journey, hold: &Hold) -> Option<Time> {
    let delay = journey.plan.time("lock_delay")?;
    let entry = round.entry(&journey.plan.key, hold.token)?;
    // A holder that has reported an outcome has stopped its work.
    if !["revoked", "expired", "disconnected"].contains(&entry.event.as_str()) || !entry.outcome.is_empty() {
        return None;
    }

    let lost_from = match taken_by(round, entry) {
        Some(act) => act.takes_effect_from(),
        None => {
            let given_up_at = hold.unlock.as_ref().map_or(Time::MAX, |unlock| unlock.sent_at);
            holders::certain_until(round, journey, hold).min(given_up_at)
        }
    };
    Some(lost_from.max(journey.requested_at) + delay)
}

fn taken_by<'a>(round: &'a Round, entry: &HistoryEntry) -> Option<&'a Act> {
    ends::named_act(round, &entry.key, entry.notice.as_ref()?)
}

/// Returns a later holder that conflicts with this one, and was granted before a time.
fn rival_before<'a>(round: &'a Round, journey: &Journey, hold: &Hold, end: Time) -> Option<&'a Journey> {
    let conflicts = |other: &Journey, next: &Hold| match (journey.plan.mode(), other.plan.mode()) {
        (Mode::Shared, Mode::Shared) => false,
        (Mode::Permits { .. }, Mode::Permits { .. }) => hold.seats().iter().any(|seat| next.seats().contains(seat)),
        _ => true,
    };
    let mut of_key = round.holds().filter(|(other, _)| other.plan.key == journey.plan.key);
    let early = of_key.find(|(other, next)| next.token > hold.token && next.granted_at < end && conflicts(other, next));
    early.map(|(other, _)| other)
}

/// `force-unlock` with the token of a lock that has ended frees its key.
fn is_opened_by_operator(round: &Round, journey: &Journey, hold: &Hold) -> bool {
    let key = &journey.plan.key;
    let cause = round.entry(key, hold.token).and_then(|entry| taken_by(round, entry));
    round.acts_on(key).any(|act| {
        let is_cause = cause.is_some_and(|cause| cause.reason == act.reason);
        act.name == "force_unlock" && act.token == Some(hold.token) && !is_cause
    })
}

fn is_revoked_early(round: &Round, journey: &Journey, hold: &Hold) -> bool {
    let entry = round.entry(&journey.plan.key, hold.token);
    let Some(act) = entry.and_then(|entry| taken_by(round, entry)) else {
        return false;
    };
    let deadline = act.takes_effect_from();
    let is_told = hold.loss.as_deref() == Some("REVOKED") && hold.lost_at.is_some_and(|at| at < deadline);
    act.name == "revoke" && (is_told || rival_before(round, journey, hold, deadline).is_some())
}

/// Returns true if the server has kept showing a lock after the deadline of a revoke. This counts responses instead of
/// seconds, because a slow server is not at fault.
fn outlasts(round: &Round, act: &Act, hold: &Hold) -> bool {
    if act.name != "revoke" || !act.has_succeeded || act.sent_at < hold.granted_at {
        return false;
    }
    let late_reads = round.reads.iter().filter(|read| {
        read.key == act.key && act.answered_at + REVOKE_WITHIN <= read.sent_at && read.tokens.contains(&hold.token)
    });
    let count = late_reads.count();
    count > 0 && !round.allows("late_timer", count < READS_AFTER_DEADLINE)
}
