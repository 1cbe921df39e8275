//! Checks that the operators in `colleagues` never undo each other's freezes.

use super::Finding;
use crate::record::{FreezeCommand, FreezeEffect, Round};

pub const RULE: &str = "only its owner or its ID ends a freeze";

pub fn check<'a>(round: &'a Round, findings: &mut Vec<Finding<'a>>) {
    let commands = &round.freeze_commands;
    for freeze in commands {
        let FreezeEffect::Set(id) = &freeze.effect else {
            continue;
        };
        let may_end_it = |thaw: &&FreezeCommand| {
            let is_selected = match &thaw.effect {
                FreezeEffect::LiftedOwn => thaw.operator == freeze.operator,
                FreezeEffect::Lifted(lifted) => lifted == id,
                _ => false,
            };
            is_selected && !thaw.precedes(freeze)
        };
        let misses_it = |listing: &&FreezeCommand| {
            let is_missing = matches!(&listing.effect, FreezeEffect::Listed(ids) if !ids.contains(id));
            let mut thaws = commands.iter().filter(may_end_it);
            is_missing && freeze.precedes(listing) && thaws.all(|thaw| listing.precedes(thaw))
        };

        if let Some(listing) = commands.iter().find(misses_it) {
            let between = commands
                .iter()
                .filter(|it| !it.precedes(freeze) && !listing.precedes(it));
            let story = Vec::from_iter(between.map(|it| it.story.as_str())).join("\n");
            findings.push(Finding::new(RULE, format!("freeze {id} has ended:\n{story}"), &[]));
        }
    }
}
