//! Brings a key that nobody else uses into a random situation. Then it asks if the key is free, and requests it without waiting.

use std::time::Duration;

use fastrand::Rng;
use serde_json::Value;

use crate::clock::now;
use crate::operator::REASON;
use crate::record::{Claim, Closure, Trial};
use crate::site::{Site, UNAVAILABLE, describe};
use crate::table::{Action, TABLE, Values};

const NOT_ACQUIRED: i32 = 75;
/// All locks and freezes of the situations and closures last longer, so none of them ends during a trial.
const DURATION_MAX: Duration = Duration::from_secs(50);

/// Returns `None` if a server has not answered, because such a command may still take effect.
pub fn make(site: &Site, key: &str, random: &mut Rng) -> Option<Trial> {
    let values = Values::default().with("key", key).with("reason", REASON);
    let started_at = now();
    let mut story = Vec::new();
    let mut has_pool = false;
    for situation in &TABLE.situations {
        let command = situation.commands.first().expect("a command");
        if random.usize(..100) >= situation.weight {
            continue;
        }
        let arguments = values.fill(command);
        let output = site.run(&arguments);
        if output.status.code() == Some(UNAVAILABLE) {
            return None;
        }
        has_pool |= command.starts_with("pool set") && output.status.success();
        story.push(describe(&arguments, &output));
    }
    let asked_at = now();
    let mut claims = vec![ask(site, "show", &values)];
    if has_pool {
        let step = random.choice(["show_pool", "list_pools"]).expect("a step");
        claims.push(ask(site, step, &values));
    }
    let arguments = TABLE.step(if has_pool { "try_member" } else { "try" }, &values);
    let output = site.run(&arguments);
    story.push(describe(&arguments, &output));
    let is_answered = matches!(output.status.code(), Some(0 | NOT_ACQUIRED));
    let trial = Trial {
        claims,
        was_granted: output.status.success(),
        asked_at,
        ended_at: now(),
        story,
    };
    (is_answered && trial.ended_at < started_at + DURATION_MAX).then_some(trial)
}

/// Closes a key, and requests it. Returns `None` if a fault has prevented that.
pub fn close(site: &Site, key: &str, closure: &Action) -> Option<Closure> {
    let mut values = Values::default().with("key", key).with("reason", REASON);
    let started_at = now();
    let mut story = Vec::new();
    for command in &closure.commands {
        let arguments = values.fill(command);
        let output = site.run(&arguments);
        if !output.status.success() {
            return None;
        }
        if command.starts_with("lock") {
            values = values.with("token", String::from_utf8_lossy(&output.stdout).trim());
        }
        story.push(describe(&arguments, &output));
    }

    let arguments = TABLE.step("try", &values);
    let output = site.run(&arguments);
    story.push(describe(&arguments, &output));
    let closure = Closure {
        name: closure.name,
        was_granted: output.status.success(),
        story,
    };
    (now() < started_at + DURATION_MAX).then_some(closure)
}

fn ask(site: &Site, step: &'static str, values: &Values) -> Claim {
    let lines = site.read(step, values);
    let availability = lines.first().and_then(|line| line.get("availability"));
    Claim {
        step,
        availability: availability.and_then(Value::as_str).unwrap_or_default().to_owned(),
    }
}
