//! Compares what the server has said about the key of a trial with the result of the request that followed.

use super::Finding;
use crate::record::Round;

pub const RULE: &str = "a key is free exactly if a request is granted";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for trial in &round.trials {
        // After a fault, the request may have met its own earlier attempt.
        let mut faults = round.faults.iter();
        if faults.any(|fault| trial.asked_at <= fault.until && fault.from <= trial.ended_at) {
            continue;
        }
        for claim in &trial.claims {
            if (claim.availability == "FREE") != trial.was_granted {
                let (step, availability) = (claim.step, &claim.availability);
                let story = trial.story.join("\n");
                let text = format!("{step} has said {availability:?} before the last of these commands:\n{story}");
                findings.push(Finding::new(RULE, text, &[]));
            }
        }
    }
}
