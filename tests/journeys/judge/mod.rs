//! Finds what contradicts the guarantees in the record of a round.
//!
//! - [`holders`]: whoever was told that it has a lock keeps it until its lease expires or it is notified
//!   otherwise, and nobody else has it.
//! - [`queue`]: requests are granted in the order of their arrival, and promoted ones first.
//! - [`times`]: `min_hold`, `lock_delay`, `revoke --within` and the pause after a power loss last as promised.
//! - [`unlocks`]: an unlock by somebody else is a loss, and records only the outcome that it reports.
//! - [`freezes`]: only its owner or its ID ends a freeze.
//! - [`effects`]: a reported success has had its effect, and the history agrees.
//! - [`jobs`]: unless an operator corrects the record, a job does not run after its success, nor an older deployment
//!   after a newer one has succeeded.
//! - [`skips`]: a job is only skipped for a reason that still counts, and skips and corrections leave a trace.
//! - [`records`]: each job leaves one record, whether it has run or not.
//! - [`ends`]: the history has the reason that has caused an end, and that the program was told.
//! - [`availability`]: a key is called free exactly if a request is granted.
//!
//! Each exception to a rule goes through [`Round::allows`], and has its reason in `allowances.txt`.

mod availability;
mod effects;
mod ends;
mod freezes;
mod holders;
mod jobs;
mod queue;
mod records;
mod skips;
mod tests;
mod times;
mod unlocks;

use ticketlock_history::Time;

use crate::record::{Journey, Round};

pub struct Finding<'a> {
    /// The guarantee that was not kept.
    pub rule: &'static str,
    pub text: String,
    /// The journeys that show it. The first one has suffered or caused the violation.
    pub journeys: Vec<&'a Journey>,
}

impl<'a> Finding<'a> {
    fn new(rule: &'static str, text: impl Into<String>, journeys: &[&'a Journey]) -> Self {
        Self {
            rule,
            text: text.into(),
            journeys: journeys.to_vec(),
        }
    }

    /// Returns the name of the first journey, with its interruptions.
    pub fn subject(&self) -> String {
        let Some(journey) = self.journeys.first() else {
            return String::new();
        };
        let mut words = vec![journey.plan.name.as_str()];
        words.extend(&journey.interruptions);
        words.join(" ")
    }

    /// Tells what the journeys did and heard, with the faults and the actions of the operator in that time.
    pub fn story(&self, round: &Round) -> String {
        let mut lines: Vec<(Time, &str, String)> = Vec::new();
        for journey in &self.journeys {
            let name = journey.plan.name.as_str();
            lines.extend(journey.story.iter().map(|(at, text)| (*at, name, text.clone())));
            for entry in round.entries(journey) {
                lines.push((journey.ended_at, name, format!("(the history has {entry:?})")));
            }
            let Some(hold) = &journey.hold else { continue };
            let until = hold.valid_until.as_secs_f64();
            lines.push((hold.granted_at, name, format!("(relies on the lock until {until:.3})")));
        }
        for act in &round.acts {
            let until = act.undone_at.unwrap_or(act.answered_at);
            let concerns = |journey: &&Journey| journey.plan.key == act.key && journey.overlaps(act.sent_at, until);
            let corrects = |journey: &&Journey| journey.plan.key == act.key && act.name.starts_with("forget");
            if self
                .journeys
                .iter()
                .any(|journey| concerns(journey) || corrects(journey))
            {
                lines.extend(act.story.iter().map(|(at, text)| (*at, "operator", text.clone())));
            }
        }
        for fault in &round.faults {
            if self.journeys.iter().any(|it| it.overlaps(fault.from, fault.until)) {
                let text = format!("{} until {:.3}", fault.name, fault.until.as_secs_f64());
                lines.push((fault.from, "fault", text));
            }
        }
        lines.sort_by_key(|(at, ..)| *at);
        let mut story = format!("{}: {}\n", self.rule, self.text);
        for (at, who, text) in lines {
            story += &format!("{:10.3}  {who:<18} {text}\n", at.as_secs_f64());
        }
        story
    }
}

pub fn judge(round: &Round) -> Vec<Finding<'_>> {
    let mut findings = Vec::new();
    for journey in &round.journeys {
        if let Some(text) = &journey.malfunction {
            findings.push(Finding::new("programs work", text, &[journey]));
        }
    }
    holders::check(round, &mut findings);
    queue::check(round, &mut findings);
    times::check(round, &mut findings);
    unlocks::check(round, &mut findings);
    freezes::check(round, &mut findings);
    records::check(round, &mut findings);
    effects::check(round, &mut findings);
    jobs::check(round, &mut findings);
    skips::check(round, &mut findings);
    ends::check(round, &mut findings);
    availability::check(round, &mut findings);
    findings
}
