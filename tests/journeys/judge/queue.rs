//! Checks the order of the queue. Tickets show in which order requests have arrived, and tokens in which they were
//! granted.

use std::time::Duration;

use super::Finding;
use crate::record::{Act, HistoryEntry, Hold, Journey, Round};

pub const ORDER: &str = "requests are granted in the order of the queue";
pub const PROMOTION: &str = "a promoted request is granted first";
/// The queue waits this long for a client that is disconnected.
const AWAY_WAIT: Duration = Duration::from_secs(1);

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for (winner, hold) in round.holds() {
        let key = &winner.plan.key;
        let Some(granted) = round.entry(key, hold.token) else {
            continue;
        };
        for waiter in round.journeys.iter().filter(|journey| journey.plan.key == *key) {
            let mut left_waiting = round
                .entries(waiter)
                .filter(|entry| waits_beyond(waiter, entry, hold) && !holds_beside(round, entry, hold));
            if let Some(rule) = left_waiting.find_map(|waiting| rule_of_precedence(round, waiting, granted))
                && !round.allows("absent_waiter", may_be_absent(round, waiter, hold))
            {
                let text = format!("{} was granted before {}", winner.plan.name, waiter.plan.name);
                findings.push(Finding::new(rule, text, &[waiter, winner]));
            }
        }
    }
}

/// Returns true if the wait of this ticket has certainly ended after the grant of another one.
fn waits_beyond(waiter: &Journey, entry: &HistoryEntry, other: &Hold) -> bool {
    if let Some(token) = entry.token {
        return token > other.token;
    }
    let timeout = waiter.requested_at + waiter.plan.time("wait").unwrap_or_default();
    entry.ticket != 0 && entry.reason == "WAIT_TIMEOUT" && other.granted_at < timeout
}

/// Returns true if a ticket was a holder, and no waiter, at the grant of another one. The history only has its last
/// grant, and not those that were withdrawn.
fn holds_beside(round: &Round, entry: &HistoryEntry, other: &Hold) -> bool {
    let mut of_key = round.withdrawals.iter().filter(|grant| grant.key == entry.key);
    of_key.any(|grant| grant.ticket == entry.ticket && grant.tokens.contains(&other.token))
}

/// Returns the rule by which `first` has to be granted before `second`, if there is one.
fn rule_of_precedence(round: &Round, first: &HistoryEntry, second: &HistoryEntry) -> Option<&'static str> {
    let of_second = || round.acts_on(&second.key).filter(|act| may_promote(act, second));
    for act in round.acts_on(&first.key) {
        let has_overtaken = act.printed_ticket == Some(first.ticket) && act.overtaken.contains(&second.ticket);
        if has_overtaken && of_second().all(|other| other.has_succeeded && other.answered_at < act.sent_at) {
            return Some(PROMOTION);
        }
    }
    (first.ticket < second.ticket && of_second().next().is_none()).then_some(ORDER)
}

fn may_promote(act: &Act, entry: &HistoryEntry) -> bool {
    let Some(waiter) = &act.waiter else { return false };
    match (act.name, act.printed_ticket) {
        ("promote" | "skip_overtaken", _) => waiter.ticket == entry.ticket,
        ("promote_waiter", Some(ticket)) => ticket == entry.ticket,
        ("promote_waiter", None) => waiter.owner == entry.owner,
        _ => false,
    }
}

/// Returns true if a waiter can have been disconnected for so long that this grant could pass it.
fn may_be_absent(round: &Round, waiter: &Journey, other: &Hold) -> bool {
    let may_be_disconnected = waiter.has_lost_connection || round.has_fault(waiter.requested_at, other.granted_at);
    may_be_disconnected && waiter.requested_at + AWAY_WAIT <= other.granted_at
}
