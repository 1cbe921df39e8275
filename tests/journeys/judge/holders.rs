//! Lets `ticketlock-history` check who held which lock, slot and member.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_history::{Event, EventKind, History, Mode, Property, Time, UnlockAnswer, Violation};

use super::Finding;
use crate::plan::STATED_CAPACITY;
use crate::record::{Answer, Hold, Journey, Round};

pub const MEMBERS: &str = "a holder has the members that it has asked for";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    let mut history = History::default();
    let mut request = 0;
    let mut add = |key: &str, events: Vec<(Time, EventKind)>| {
        request += 1;
        let key: Arc<str> = key.into();
        for (at, kind) in events {
            let key = Arc::clone(&key);
            history.events.push(Event { at, key, request, kind });
        }
    };
    for (journey, hold) in round.holds() {
        let key = &journey.plan.key;
        add(key, events(round, journey, hold, journey.plan.mode()));
        // A slot or a member is like a key of its own, with one holder.
        let mut seats = Vec::from_iter(hold.slot.map(|slot| format!("{key} slot {slot}")));
        seats.extend(hold.members.iter().flatten().map(|name| format!("{key} member {name}")));
        for seat in seats {
            add(&seat, events(round, journey, hold, Mode::Exclusive));
        }
        if let Some(text) = wrong_members(round, journey, hold) {
            findings.push(Finding::new(MEMBERS, text, &[journey]));
        }
    }
    for read in &round.reads {
        let (sent_at, tokens) = (read.sent_at, read.tokens.clone());
        add(&read.key, vec![(read.answered_at, EventKind::Read { sent_at, tokens })]);
    }
    findings.extend(history.violations().iter().map(|it| finding(round, it)));
}

fn wrong_members(round: &Round, journey: &Journey, hold: &Hold) -> Option<&'static str> {
    let plan = &journey.plan;
    if plan.has("member_below") && hold.slot >= Some(STATED_CAPACITY) {
        return Some("its slot is not below the capacity that it has stated");
    }
    let members = hold.members.as_ref()?;
    let distinct = BTreeSet::from_iter(members);
    if distinct.len() != members.len() || members.len() != plan.permits as usize {
        return Some("it does not have one member for each permit");
    }
    let entry = round.entry(&plan.key, hold.token)?;
    let is_run = plan.is_recorded() && entry.event != "withdrawn";
    (is_run && entry.members != *members).then_some("the history names other members")
}

fn events(round: &Round, journey: &Journey, hold: &Hold, mode: Mode) -> Vec<(Time, EventKind)> {
    let (token, valid_until) = (hold.token, hold.valid_until.min(may_end_from(round, journey, hold)));
    let mut events = vec![
        (journey.requested_at, EventKind::Requested(mode)),
        (hold.granted_at, EventKind::Granted { token, valid_until }),
    ];
    events.extend(hold.lost_at.map(|at| (at, EventKind::Lost)));
    let Some(unlock) = &hold.unlock else { return events };
    events.push((unlock.sent_at, EventKind::Unlocking));
    let is_recorded_as_lost = round
        .entry(&journey.plan.key, token)
        .is_some_and(|entry| entry.event != "released");
    match unlock.answer {
        // This answer does not prove that the lock has lasted until the unlock.
        Some((_, Answer::Unlocked)) if round.may_mistake_unlock(journey, hold) => {}
        Some((at, Answer::Unlocked)) => events.push((at, EventKind::Unlocked(UnlockAnswer::Released))),
        Some((at, Answer::Lost)) => events.push((at, EventKind::Unlocked(UnlockAnswer::AlreadyReleased))),
        Some((at, Answer::NotHeld)) if is_recorded_as_lost => {
            events.push((at, EventKind::Unlocked(UnlockAnswer::AlreadyReleased)));
        }
        Some((_, Answer::NotHeld)) | None => {}
    }
    events
}

/// Returns the time from which the manual allows a lock to end before its lease: an operator takes it away, or it depends on a connection
/// that breaks.
fn may_end_from(round: &Round, journey: &Journey, hold: &Hold) -> Time {
    let mut time = Time::MAX;
    for act in round.acts_on(&journey.plan.key) {
        let is_target = match act.name {
            "force_unlock" | "unlock_holder" => act.token == Some(hold.token),
            "revoke" => journey.requested_at <= act.answered_at,
            _ => false,
        };
        if is_target {
            time = time.min(act.sent_at);
        }
    }
    if journey.plan.has("release") {
        for fault in round.all_faults().filter(|fault| journey.requested_at <= fault.until) {
            time = time.min(fault.from);
        }
    }
    time
}

fn finding<'a>(round: &'a Round, violation: &Violation) -> Finding<'a> {
    let mut holds: Vec<(&Journey, &Hold)> = round.holds().collect();
    let is_named = |hold: &Hold| violation.text.contains(&hold.token.to_string());
    holds.retain(|(journey, hold)| {
        let is_holder = hold.granted_at <= violation.at && violation.at < journey.ended_at;
        violation.key.starts_with(&journey.plan.key) && (is_named(hold) || is_holder)
    });
    holds.sort_by_key(|(_, hold)| (!is_named(hold), hold.token));
    let journeys: Vec<&Journey> = holds.into_iter().map(|(journey, _)| journey).collect();
    let is_detached = journeys.first().is_some_and(|journey| journey.plan.has("detach"));
    let rule = match violation.property {
        Property::TokenGrowth => "tokens grow",
        _ if is_detached => "a detached lock lasts for its lease",
        Property::MutualExclusion => "a lock has one holder",
        _ => "a lock lasts for its lease",
    };
    Finding::new(rule, violation.to_string(), &journeys)
}
