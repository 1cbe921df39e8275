//! The operator, who looks at a key and then acts on it with the command.

use std::time::{Duration, SystemTime};

use fastrand::Rng;
use parking_lot::Mutex;
use serde_json::Value;

use crate::clock::{now, pause};
use crate::json::{is_set, list, number, text, texts};
use crate::plan::{KEY_NAMES, Keys, MISTYPED_BY, Plan};
use crate::record::{Act, REVOKE_WITHIN, Read, Round, Waiter};
use crate::site::{Site, describe, has_lacked_outcome};
use crate::table::{Action, TABLE, Values};

/// The start of the reasons for all actions. Programs that are told of an action print it.
pub const REASON: &str = "by-the-operator";
/// The time until the end of `freeze --until`, before it is rounded down to a second.
const FROZEN_FOR: Duration = Duration::from_secs(4);
/// After the deadline of a revoke, the operator looks this often whether the lock has ended.
pub const READS_AFTER_DEADLINE: usize = 20;
const READ_INTERVAL_MS: u64 = 250;

/// Adds all that it sees and does to the round.
#[derive(Clone, Copy)]
pub struct Operator<'a> {
    pub site: &'a Site,
    pub round: &'a Mutex<Round>,
}

impl Operator<'_> {
    /// Takes a random action, unless that needs a holder, a waiter or a success, and the key has none.
    pub fn act(self, keys: &Keys, random: &mut Rng) {
        let action = Action::choose(TABLE.actions.iter(), random);
        let key = keys.key(choose_key(action.commands.first().expect("a command"), random));
        if let Some(act) = choose_targets(action, &key, &self.show(&key), random) {
            self.carry_out(act, random);
        }
    }

    pub fn act_on_holder(self, name: &'static str, key: &str, token: u64, random: &mut Rng) {
        let mut act = new_act(name, key);
        act.token = Some(token);
        self.carry_out(act, random);
    }

    /// Revokes a lock, and waits a limited time for its end.
    pub fn revoke(self, key: &str, token: u64, random: &mut Rng) {
        self.act_on_holder("revoke", key, token, random);
        pause(REVOKE_WITHIN.as_millis().try_into().expect("a short time"));
        for _ in 0..READS_AFTER_DEADLINE {
            if !tokens_of(&self.show(key)).contains(&token) {
                return;
            }
            pause(READ_INTERVAL_MS);
        }
    }

    /// Promotes a request if it still waits.
    pub fn promote(self, plan: &Plan, random: &mut Rng) {
        let state = self.show(&plan.key);
        let mut waiters = list(&state, "/waiters").iter().map(waiter_of);
        let mut act = new_act("promote", &plan.key);
        act.waiter = waiters.find(|waiter| waiter.label == plan.name);
        if act.waiter.is_some() {
            self.carry_out(act, random);
        }
    }

    fn carry_out(self, mut act: Act, random: &mut Rng) {
        let (command, further_commands) = TABLE.action(act.name).commands.split_first().expect("a command");
        let values = values_of(&act);
        let arguments = values.fill(command);
        act.sent_at = now();
        let output = self.site.run(&arguments);
        act.answered_at = now();

        act.has_succeeded = output.status.success() || has_lacked_outcome(&output);
        act.story.push((act.sent_at, describe(&arguments, &output)));
        let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        act.printed_ticket = number(&printed, "/ticket");
        act.reserved = texts(&printed, "/members");
        for overtaken in list(&printed, "/overtaken") {
            act.overtaken.push(number(overtaken, "/ticket").expect("a ticket"));
        }

        for command in further_commands {
            pause(random.u64(100..700));
            let (sent_at, arguments) = (now(), values.fill(command));
            act.undone_at.get_or_insert(sent_at);
            let output = self.site.run_until_answered(&arguments);
            act.story.push((sent_at, describe(&arguments, &output)));
        }
        self.round.lock().acts.push(act);
    }

    /// Returns all that was printed about a key.
    fn show(self, key: &str) -> Value {
        let sent_at = now();
        let state = self.site.read("show", &Values::default().with("key", key)).remove(0);
        let read = Read {
            key: key.to_owned(),
            sent_at,
            answered_at: now(),
            tokens: tokens_of(&state),
        };
        self.round.lock().reads.push(read);
        state
    }
}

fn choose_key(command: &str, random: &mut Rng) -> &'static str {
    if command.starts_with("pool") || command.contains("--permits") {
        "pool"
    } else if command.contains("{id}") {
        "job"
    } else if command.contains("{sequence}") {
        "rollout"
    } else {
        random.choice(KEY_NAMES).expect("a key")
    }
}

fn tokens_of(state: &Value) -> Vec<u64> {
    let token_of = |holder| number(holder, "/fencing_token").expect("a token");
    list(state, "/holders").iter().map(token_of).collect()
}

fn waiter_of(waiter: &Value) -> Waiter {
    Waiter {
        ticket: number(waiter, "/ticket").expect("a ticket"),
        owner: text(waiter, "/owner"),
        label: text(waiter, "/metadata/label"),
    }
}

fn new_act(name: &'static str, key: &str) -> Act {
    Act {
        name,
        key: key.to_owned(),
        reason: format!("{REASON}-at-{}ns", now().as_nanos()),
        ..Act::default()
    }
}

/// Returns `None` if the key lacks what the action needs.
fn choose_targets(action: &Action, key: &str, state: &Value, random: &mut Rng) -> Option<Act> {
    let needs = |placeholder| action.commands.iter().any(|command| command.contains(placeholder));
    let mut act = new_act(action.name, key);
    act.member = random.u32(..3).to_string();
    if needs("{token}") {
        act.token = Some(random.choice(tokens_of(state))?);
    }
    if needs("{ticket}") || needs("{owner}") {
        act.waiter = Some(waiter_of(random.choice(list(state, "/waiters"))?));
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
        .with("within", REVOKE_WITHIN.as_millis())
}

pub fn define_pool(site: &Site, keys: &Keys) {
    let values = Values::default().with("key", keys.key("pool"));
    let output = site.run_until_answered(&TABLE.step("define_pool", &values));
    assert!(output.status.success(), "{output:?}");
}
