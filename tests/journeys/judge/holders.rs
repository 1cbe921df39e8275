//! Lets `ticketlock-history` check who held which lock, slot and member.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_history::{Event, EventKind, History, Mode, Property, Time, UnlockAnswer, Violation};

use super::Finding;
use crate::plan::STATED_CAPACITY;
use crate::record::{Answer, Hold, Journey, Round};
use crate::site::UNSYNCED_LEASE_MAX;

pub const MEMBERS: &str = "a holder has the members that it has asked for";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for (journey, hold) in round.holds() {
        if let Some(text) = wrong_members(round, journey, hold) {
            findings.push(Finding::new(MEMBERS, text, &[journey]));
        }
    }

    let found = violations(round, certain_until);
    for violation in violations(round, promised_until) {
        let remains = found
            .iter()
            .any(|other| other.at == violation.at && other.key == violation.key);
        round.allows("chosen_risk", !remains);
    }
    for violation in found {
        // A power loss never excuses a second holder, or a smaller token.
        let is_about_memory = matches!(violation.property, Property::LeaseKept | Property::NothingLost);
        let mut named = round.holds().filter(|(journey, hold)| {
            violation.key.starts_with(&journey.plan.key) && violation.text.contains(&hold.token.to_string())
        });
        if !(is_about_memory && named.any(|(journey, hold)| is_excused_by_power_loss(round, journey, hold))) {
            findings.push(finding(round, &violation));
        }
    }
}

/// Returns the violations if each lock has to last until the time that `lasts_until` returns.
fn violations(round: &Round, lasts_until: fn(&Round, &Journey, &Hold) -> Time) -> Vec<Violation> {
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
        let valid_until = lasts_until(round, journey, hold);
        add(key, events(round, journey, hold, journey.plan.mode(), valid_until));
        // A slot or a member is like a key of its own, with one holder.
        for seat in hold.seats() {
            add(
                &format!("{key} {seat}"),
                events(round, journey, hold, Mode::Exclusive, valid_until),
            );
        }
    }
    for read in &round.reads {
        let (sent_at, tokens) = (read.sent_at, read.tokens.clone());
        add(&read.key, vec![(read.answered_at, EventKind::Read { sent_at, tokens })]);
    }
    history.violations()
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

fn events(round: &Round, journey: &Journey, hold: &Hold, mode: Mode, valid_until: Time) -> Vec<(Time, EventKind)> {
    let token = hold.token;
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
        Some((at, Answer::Unlocked)) => events.push((at, EventKind::Unlocked(UnlockAnswer::Released))),
        Some((at, Answer::Lost)) => events.push((at, EventKind::Unlocked(UnlockAnswer::AlreadyReleased))),
        Some((at, Answer::NotHeld)) if is_recorded_as_lost => {
            events.push((at, EventKind::Unlocked(UnlockAnswer::AlreadyReleased)));
        }
        // `unlocks` checks who has released it.
        Some((_, Answer::NotHeld)) | None => {}
    }
    events
}

/// Returns the end of the lease, or the time from which an operator can have taken the lock away.
fn promised_until(round: &Round, journey: &Journey, hold: &Hold) -> Time {
    let mut time = hold.valid_until;
    for act in round.acts_on(&journey.plan.key) {
        let is_target = match act.name {
            "revoke" => journey.requested_at <= act.answered_at,
            _ => act.token == Some(hold.token),
        };
        if is_target {
            time = time.min(act.takes_effect_from());
        }
    }
    time
}

/// As `promised_until`, without the time for which the options of the request have given up that promise.
pub fn certain_until(round: &Round, journey: &Journey, hold: &Hold) -> Time {
    if journey.plan.has("on_lost_ignore") {
        return Time::ZERO;
    }
    let mut time = promised_until(round, journey, hold);
    if journey.plan.has("release") {
        for fault in round.faults_of(journey.plan.interface) {
            if journey.requested_at <= fault.until {
                time = time.min(fault.from);
            }
        }
    }
    time
}

/// Returns true if a power loss can have undone the grant or the release of this lock.
pub fn is_excused_by_power_loss(round: &Round, journey: &Journey, hold: &Hold) -> bool {
    let plan = &journey.plan;
    if plan.is_always_synced() || plan.ttl > UNSYNCED_LEASE_MAX {
        return false;
    }

    let may_be_undone = round.power_losses.iter().any(|loss| {
        // The grant of a job is synced, together with all that has happened before.
        let jobs = round
            .holds()
            .filter(|(job, hold)| job.plan.is_recorded() && hold.granted_at < loss.from);
        let synced_at = jobs.map(|(job, _)| job.requested_at).max().unwrap_or_default();
        let is_unsynced = |sent_at, answered_at| sent_at < loss.dead_at && synced_at < answered_at;
        let unlock_sent_at = hold.unlock.as_ref().map_or(Time::MAX, |unlock| unlock.sent_at);
        let has_unsynced_step =
            is_unsynced(journey.requested_at, hold.granted_at) || is_unsynced(unlock_sent_at, journey.ended_at);
        loss.lost_entries > 0 && has_unsynced_step
    });
    round.allows("forgotten_step", may_be_undone)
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
