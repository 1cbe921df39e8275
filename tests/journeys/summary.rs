//! Counts what the rounds have tried.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::allowances;
use crate::journey::is_interruption;
use crate::plan::KEY_NAMES;
use crate::record::{FreezeEffect, HistoryEntry, Journey, Round};
use crate::table::{RequestOption, TABLE};
use crate::traveller::Interface;

#[derive(Default)]
pub struct Summary {
    requests: usize,
    pub grants: BTreeMap<String, usize>,
    faults: BTreeMap<&'static str, usize>,
    lost_entries: usize,
    withdrawals: usize,
    excused: BTreeMap<&'static str, usize>,
    actions: BTreeMap<&'static str, usize>,
    /// The entries of the history, by the reasons of their ends.
    ends: BTreeMap<String, usize>,
    /// The trials, by what `show` has said.
    trials: BTreeMap<String, usize>,
    /// For each option: the other options, interfaces, actions and faults that a request has met together with it.
    partners: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Summary {
    pub fn add(&mut self, round: &Round) {
        self.requests += round.journeys.len();
        self.withdrawals += round.withdrawals.len();
        for (journey, _) in round.holds() {
            *self.grants.entry(format!("{:?}", journey.plan.interface)).or_default() += 1;
        }
        for fault in &round.faults {
            *self.faults.entry(fault.name).or_default() += 1;
        }
        for loss in &round.power_losses {
            self.lost_entries += loss.lost_entries;
        }
        for (name, _) in allowances::entries() {
            *self.excused.entry(name).or_default() += round.excused.lock().get(name).unwrap_or(&0);
        }
        for act in round.acts.iter().filter(|act| act.has_succeeded) {
            *self.actions.entry(act.name).or_default() += 1;
        }
        for command in &round.freeze_commands {
            let name = match command.effect {
                FreezeEffect::Set(_) => "own_freeze",
                FreezeEffect::LiftedOwn => "own_thaw",
                FreezeEffect::Lifted(_) => "thaw_by_id",
                FreezeEffect::Listed(_) | FreezeEffect::None => continue,
            };
            *self.actions.entry(name).or_default() += 1;
        }
        for entry in &round.history {
            *self.ends.entry(name_of_end(entry)).or_default() += 1;
        }
        for claim in round.trials.iter().filter_map(|trial| trial.claims.first()) {
            *self.trials.entry(claim.availability.clone()).or_default() += 1;
        }
        for closure in &round.closures {
            *self.trials.entry(format!("closed by {}", closure.name)).or_default() += 1;
        }
        for journey in &round.journeys {
            self.add_journey(round, journey);
        }
    }

    fn add_journey(&mut self, round: &Round, journey: &Journey) {
        let mut options: Vec<&str> = journey.plan.options.iter().map(|option| option.name).collect();
        options.retain(|name| *name != "always" && !is_interruption(name));
        for name in &journey.interruptions {
            options.push(name);
            *self.faults.entry(name).or_default() += 1;
        }
        let mut met: Vec<String> = options.iter().map(|name| name.to_string()).collect();
        met.push(format!("{:?}", journey.plan.interface));
        for act in round.acts.iter().filter(|act| act.has_succeeded) {
            if act.key == journey.plan.key && journey.overlaps(act.sent_at, act.answered_at) {
                met.push(act.name.to_owned());
            }
        }
        for fault in round.faults.iter().filter(|it| journey.overlaps(it.from, it.until)) {
            met.push(fault.name.to_owned());
        }
        for option in options {
            let others = met.iter().filter(|name| *name != option).cloned();
            self.partners.entry(option).or_default().extend(others);
        }
    }
}

fn name_of_end(entry: &HistoryEntry) -> String {
    let mut words = vec![entry.event.as_str(), &entry.reason, &entry.outcome];
    let has_number = entry.winner.as_ref().is_some_and(|winner| winner.sequence.is_some());
    let details = [
        ("by a number", has_number && entry.reason == "REPLACED"),
        ("in a freeze", entry.freeze.is_some()),
        ("stopped", entry.is_stopped),
        ("on a revoke", entry.revoke.is_some()),
        ("corrected", entry.correction.is_some()),
    ];
    for (word, applies) in details {
        if applies {
            words.push(word);
        }
    }
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

/// Returns true if a request can have both options.
fn can_meet(first: &RequestOption, second: &RequestOption) -> bool {
    let has_both = |interface, key| first.chance(interface, key) > 0 && second.chance(interface, key) > 0;
    let is_offered = |interface| KEY_NAMES.into_iter().any(|key| has_both(interface, key));
    first.name != second.name && first.fits_with(second) && Interface::ALL.into_iter().any(is_offered)
}

fn with_total<K: fmt::Display>(counts: &BTreeMap<K, usize>) -> String {
    let parts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    format!("{} ({})", counts.values().sum::<usize>(), parts.join(", "))
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options: Vec<&RequestOption> = TABLE.options.iter().filter(|it| it.name != "always").collect();
        let (mut possible, mut missed) = (0, 0);
        for option in &options {
            let met = self.partners.get(option.name).cloned().unwrap_or_default();
            let others = options.iter().filter(|other| can_meet(option, other));
            let mut others: Vec<&str> = others.map(|other| other.name).collect();
            possible += others.len();
            others.retain(|other| !met.contains(*other));
            missed += others.len();
            writeln!(f, "{} has met: {}", option.name, Vec::from_iter(met).join(" "))?;
            if !others.is_empty() {
                writeln!(f, "{} has not met: {}", option.name, others.join(" "))?;
            }
        }
        writeln!(f, "requests: {}", self.requests)?;
        writeln!(f, "grants: {}", with_total(&self.grants))?;
        writeln!(f, "grants that went back to the queue: {}", self.withdrawals)?;
        writeln!(f, "faults: {}", with_total(&self.faults))?;
        writeln!(f, "entries lost with the power: {}", self.lost_entries)?;
        writeln!(f, "actions: {}", with_total(&self.actions))?;
        writeln!(f, "ends: {}", with_total(&self.ends))?;
        writeln!(f, "trials: {}", with_total(&self.trials))?;
        writeln!(f, "allowances: {}", with_total(&self.excused))?;
        // Each pair was counted from both sides.
        write!(f, "pairs of options: {} of {}", (possible - missed) / 2, possible / 2)
    }
}
