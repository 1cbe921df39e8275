//! The operator, who looks at a key and then acts on it with the command.

use std::time::{Duration, SystemTime};

use fastrand::Rng;
use serde_json::Value;

use crate::clock::{now, pause};
use crate::json::{is_set, list, number, text};
use crate::plan::{KEY_NAMES, Keys, MISTYPED_BY};
use crate::record::{Act, Read, Waiter};
use crate::site::{Site, describe};
use crate::table::{Action, TABLE, Values};

/// The start of the reasons for all actions. Programs that are told of an action print it.
pub const REASON: &str = "by-the-operator";
/// The time until the end of `freeze --until`, before it is rounded down to a second.
const FROZEN_FOR: Duration = Duration::from_secs(4);

/// Returns what the operator saw and did. There is no action if it needs a holder, a waiter or a success, and the key has none.
pub fn act(site: &Site, keys: &Keys, random: &mut Rng) -> (Read, Option<Act>) {
    let action = Action::choose(&TABLE.actions, random);
    let (command, further_commands) = action.commands.split_first().expect("a command");
    let key = keys.key(choose_key(command, random));
    let (read, state) = show(site, &key);
    let Some(mut act) = choose_targets(action, &read, &state, random) else {
        return (read, None);
    };
    let values = values_of(&act);
    let arguments = values.fill(command);
    act.sent_at = now();
    let output = site.run(&arguments);
    act.answered_at = now();
    act.has_succeeded = output.status.success();
    act.story.push((act.sent_at, describe(&arguments, &output)));
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    act.printed_ticket = number(&printed, "/ticket");
    for overtaken in list(&printed, "/overtaken") {
        act.overtaken.push(number(overtaken, "/ticket").expect("a ticket"));
    }
    for command in further_commands {
        pause(random.u64(100..700));
        let (sent_at, arguments) = (now(), values.fill(command));
        act.undone_at.get_or_insert(sent_at);
        let output = site.run_until_answered(&arguments);
        act.story.push((sent_at, describe(&arguments, &output)));
    }
    (read, Some(act))
}

fn choose_key(command: &str, random: &mut Rng) -> &'static str {
    if command.starts_with("pool") {
        "pool"
    } else if command.contains("{id}") {
        "job"
    } else if command.contains("{sequence}") {
        "rollout"
    } else {
        random.choice(KEY_NAMES).expect("a key")
    }
}

/// Returns the holders of a key, and all that was printed about it.
fn show(site: &Site, key: &str) -> (Read, Value) {
    let sent_at = now();
    let state = site.read("show", &Values::default().with("key", key)).remove(0);
    let token_of = |holder| number(holder, "/fencing_token").expect("a token");
    let read = Read {
        key: key.to_owned(),
        sent_at,
        answered_at: now(),
        tokens: list(&state, "/holders").iter().map(token_of).collect(),
    };
    (read, state)
}

/// Returns `None` if the key lacks what the action needs.
fn choose_targets(action: &Action, read: &Read, state: &Value, random: &mut Rng) -> Option<Act> {
    let needs = |placeholder| action.commands.iter().any(|command| command.contains(placeholder));
    let mut act = Act {
        name: action.name,
        key: read.key.clone(),
        reason: format!("{REASON}-at-{}ms", now().as_millis()),
        member: random.u32(..3).to_string(),
        ..Act::default()
    };
    if needs("{token}") {
        act.token = Some(*random.choice(&read.tokens)?);
    }
    if needs("{ticket}") || needs("{owner}") {
        let waiter = random.choice(list(state, "/waiters"))?;
        act.waiter = Some(Waiter {
            ticket: number(waiter, "/ticket").expect("a ticket"),
            owner: text(waiter, "/owner"),
            label: text(waiter, "/metadata/label"),
        });
    }
    if needs("{id}") {
        let path = "/jobs/latest_success/once";
        act.forgotten_id = Some(is_set(state, path).then(|| text(state, path))?);
    }
    if needs("{sequence}") {
        let highest = number(state, "/jobs/highest/sequence")?;
        act.lowered_to = Some(highest.saturating_sub(random.u64(1..2 * MISTYPED_BY)));
    }
    Some(act)
}

fn values_of(act: &Act) -> Values {
    let until = humantime::format_rfc3339_seconds(SystemTime::now() + FROZEN_FOR);
    let waiter = act.waiter.as_ref();
    Values::default()
        .with("key", &act.key)
        .with("reason", &act.reason)
        .with("member", &act.member)
        .with("token", act.token.unwrap_or_default())
        .with("ticket", waiter.map_or(0, |waiter| waiter.ticket))
        .with("owner", waiter.map_or("", |waiter| &waiter.owner))
        .with("id", act.forgotten_id.as_deref().unwrap_or_default())
        .with("sequence", act.lowered_to.unwrap_or_default())
        .with("until", until)
}

pub fn define_pool(site: &Site, keys: &Keys) {
    let values = Values::default().with("key", keys.key("pool"));
    let output = site.run_until_answered(&TABLE.step("define_pool", &values));
    assert!(output.status.success(), "{output:?}");
}
