//! Two operators who freeze and thaw the same keys at random, without coordinating.

use fastrand::Rng;
use serde_json::Value;

use crate::clock::now;
use crate::json::text;
use crate::record::{FreezeCommand, FreezeEffect};
use crate::site::{Site, UNAVAILABLE, describe};
use crate::table::{TABLE, Values};

pub const NAMES: [&str; 2] = ["ann", "bob"];

/// Lists the freezes of `prefix`, and then sets or lifts one as the operator `name`. No freeze expires during a round.
pub fn take_turn(site: &Site, name: &str, prefix: &str, random: &mut Rng) -> [FreezeCommand; 2] {
    let values = Values::default().with("key", prefix).with("owner", name);
    let sent_at = now();
    let listed = Vec::from_iter(site.read("list_freezes", &values).iter().map(|line| text(line, "/id")));
    let listing = FreezeCommand {
        operator: name.to_owned(),
        sent_at,
        answered_at: Some(now()),
        story: format!("freezes: {listed:?}"),
        effect: FreezeEffect::Listed(listed.clone()),
    };

    let chosen_id = random.choice(listed).unwrap_or_else(|| "0".repeat(12));
    let reason = random.choice(["release", "release", "incident"]).expect("a reason");
    let step = random.choice(["own_freeze", "own_freeze", "own_thaw", "own_thaw", "thaw_by_id"]);
    let step = step.expect("a step");
    let arguments = TABLE.step(step, &values.with("reason", reason).with("id", &chosen_id));
    let sent_at = now();
    let output = site.run(&arguments);
    let is_answered = output.status.code() != Some(UNAVAILABLE);

    let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let effect = match step {
        "own_freeze" if output.status.success() => FreezeEffect::Set(text(&printed, "/id")),
        "own_thaw" if output.status.success() || !is_answered => FreezeEffect::LiftedOwn,
        "thaw_by_id" if output.status.success() || !is_answered => FreezeEffect::Lifted(chosen_id),
        _ => FreezeEffect::None,
    };
    let change = FreezeCommand {
        operator: name.to_owned(),
        sent_at,
        answered_at: is_answered.then(now),
        story: describe(&arguments, &output),
        effect,
    };
    [listing, change]
}
