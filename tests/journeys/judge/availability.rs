//! Compares what the server has said about the key of a trial with the result of the request that followed.

use super::Finding;
use crate::record::Round;

pub const RULE: &str = "a key is free exactly if a request is granted";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    for trial in &round.trials {
        let has_fault = round.has_fault(trial.asked_at, trial.ended_at);
        for claim in &trial.claims {
            let may_be_stale = has_fault || claim.availability == "PAUSED";
            if (claim.availability == "FREE") != trial.was_granted && !round.allows("stale_answer", may_be_stale) {
                let (step, availability) = (claim.step, &claim.availability);
                let story = trial.story.join("\n");
                let text = format!("{step} has said {availability:?} before the last of these commands:\n{story}");
                findings.push(Finding::new(RULE, text, &[]));
            }
        }
    }
}
