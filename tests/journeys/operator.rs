//! The operator, who looks at a key and then acts on it with the command.

use std::process::Output;

use fastrand::Rng;
use serde_json::Value;

use crate::clock::{now, pause};
use crate::plan::{KEY_NAMES, Keys};
use crate::record::{Act, HistoryEntry, Read};
use crate::site::Site;
use crate::table::{Action, TABLE, Values};

/// The reason for all actions. Programs that are told of an action print it.
pub const REASON: &str = "by-the-operator";

/// Returns what the operator saw and did. There is no action if it needs a holder or a waiter, and the key has none.
pub fn act(site: &Site, keys: &Keys, random: &mut Rng) -> (Read, Option<Act>) {
    let action = Action::choose(&TABLE.actions, random);
    let (command, further_commands) = action.commands.split_first().expect("a command");
    let any_key = random.choice(KEY_NAMES).expect("a key");
    let key = keys.key(if command.starts_with("pool") { "pool" } else { any_key });
    let (read, waiters) = show(site, &key);
    let token = random.choice(&read.tokens).copied();
    let waiter = random.choice(&waiters);
    let lacks_holder = command.contains("{token}") && token.is_none();
    let lacks_waiter = command.contains("{ticket}") && waiter.is_none();
    if lacks_holder || lacks_waiter {
        return (read, None);
    }
    let member = random.u32(..3).to_string();
    let values = Values::default()
        .with("key", &key)
        .with("reason", REASON)
        .with("member", &member)
        .with("token", token.unwrap_or_default())
        .with("ticket", waiter.map_or(0, |waiter| number(waiter, "/ticket")));
    let (sent_at, arguments) = (now(), values.fill(command));
    let output = site.run(&arguments);
    let mut act = Act {
        name: action.name,
        key,
        token,
        waiter: waiter.map(|waiter| text(waiter, "/metadata/label")),
        member,
        sent_at,
        answered_at: now(),
        has_succeeded: output.status.success(),
        undone_at: None,
        story: vec![(sent_at, describe(&arguments, &output))],
    };
    for command in further_commands {
        pause(random.u64(100..700));
        let (sent_at, arguments) = (now(), values.fill(command));
        act.undone_at.get_or_insert(sent_at);
        let output = site.run_until_answered(&arguments);
        act.story.push((sent_at, describe(&arguments, &output)));
    }
    (read, Some(act))
}

/// Returns the holders and the waiters of a key.
fn show(site: &Site, key: &str) -> (Read, Vec<Value>) {
    let sent_at = now();
    let state = site.read("show", &Values::default().with("key", key));
    let list = |name| {
        let list = state.first().and_then(|state| state.get(name)?.as_array());
        list.expect("a list").clone()
    };
    let read = Read {
        key: key.to_owned(),
        sent_at,
        answered_at: now(),
        tokens: list("holders").iter().map(|it| number(it, "/fencing_token")).collect(),
    };
    (read, list("waiters"))
}

pub fn define_pool(site: &Site, keys: &Keys) {
    let values = Values::default().with("key", keys.key("pool"));
    let output = site.run_until_answered(&TABLE.step("define_pool", &values));
    assert!(output.status.success(), "{output:?}");
}

/// Returns the holds and waits of all keys that have ended.
pub fn read_history(site: &Site, keys: &Keys) -> Vec<HistoryEntry> {
    let mut entries = Vec::new();
    for key in KEY_NAMES.map(|name| keys.key(name)) {
        for line in site.read("history", &Values::default().with("key", &key)) {
            entries.push(HistoryEntry {
                key: key.clone(),
                ticket: number(&line, "/ticket"),
                token: line.get("fencing_token").and_then(Value::as_u64),
                label: text(&line, "/metadata/label"),
                event: text(&line, "/event"),
                outcome: text(&line, "/outcome/status"),
            });
        }
    }
    entries
}

fn describe(arguments: &[String], output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    format!("{}: {} {}", arguments.join(" "), output.status, errors.trim())
}

fn number(object: &Value, path: &str) -> u64 {
    object.pointer(path).and_then(Value::as_u64).expect(path)
}

fn text(object: &Value, path: &str) -> String {
    let text = object.pointer(path).and_then(Value::as_str);
    text.unwrap_or_default().to_owned()
}
