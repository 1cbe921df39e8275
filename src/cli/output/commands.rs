//! Builds the commands that messages suggest. They are quoted, so that users can paste them into a shell whatever a key
//! or ID contains.

use ticketlock_client::{ForeignHold, Freeze, FreezeScope};

use super::{shell_word, time_text};
use crate::cli::lookalikes::{key_mistake, prefix_mistake};

pub fn show(key: &str) -> String {
    for_key("show", key, "").trim_end().to_owned()
}

pub fn force_unlock(key: &str, token: u64) -> String {
    for_key("force-unlock", key, &format!("--token {token} --reason REASON"))
}

pub fn release(key: &str, ticket: u64) -> String {
    for_key("release", key, &format!("--ticket {ticket} --reason REASON"))
}

/// Returns the command that restores a manual hold's previous expiry and reason.
pub fn undo_extend(key: &str, hold: &ForeignHold, reason: &str) -> String {
    for_key(
        "extend",
        key,
        &format!("--ticket {} {}", hold.ticket, end_and_reason(hold, reason)),
    )
}

/// Returns the command that recreates a released manual hold for the time that it had left.
pub fn undo_release(key: &str, hold: &ForeignHold, reason: &str) -> String {
    let options = match hold.permits {
        Some(permits) => format!("--permits {permits} {}", end_and_reason(hold, reason)),
        None => end_and_reason(hold, reason) + literal_if(key_mistake(key)),
    };
    for_key("hold", key, &options)
}

fn end_and_reason(hold: &ForeignHold, reason: &str) -> String {
    let minutes = hold.left.as_secs().div_ceil(60).max(1);
    let reason = if reason.is_empty() { "REASON" } else { reason };
    format!("--for {minutes}m {}", option("reason", reason))
}

/// Returns the command that restores a lifted freeze, without shortening one that was set since.
pub fn undo_thaw(freeze: &Freeze) -> String {
    let until = time_text(freeze.until);
    let options = format!("--at-least --until {until} {}", option("reason", &freeze.reason));
    match &freeze.scope {
        FreezeScope::Key(key) => {
            let literal = literal_if(key_mistake(key));
            format!("ticketlock freeze {} {options}{literal}", option("key", key))
        }
        scope if scope.text().is_empty() => format!("ticketlock freeze --all {options}"),
        scope => {
            let literal = literal_if(prefix_mistake(scope.text()));
            for_key("freeze", scope.text(), &(options + literal))
        }
    }
}

pub fn promote(key: &str, ticket: u64) -> String {
    for_key("promote", key, &format!("--ticket {ticket} --reason REASON"))
}

/// Returns the command that freezes one key for as long as the server allows.
pub fn freeze_key(key: &str) -> String {
    format!(
        "ticketlock freeze {} --at-least --for 30d --reason REASON{}",
        option("key", key),
        literal_if(key_mistake(key))
    )
}

pub fn thaw_key(key: &str) -> String {
    format!("ticketlock thaw {}", option("key", key))
}

pub fn forget_once(key: &str, id: &str) -> String {
    for_key("forget", key, &format!("{} --reason REASON", option("once", id)))
}

/// `number` is a number, or a placeholder.
pub fn forget_lower_to(key: &str, number: &str) -> String {
    for_key("forget", key, &format!("--lower-to {number} --reason REASON"))
}

/// Returns the command that lifts the freeze of a prefix, or of one key if `is_exact`, on the server at `endpoints`.
pub fn thaw(prefix: &str, is_exact: bool, endpoints: &str) -> String {
    let endpoint = option("endpoint", endpoints);
    if is_exact {
        format!("{} {endpoint}", thaw_key(prefix))
    } else if prefix.is_empty() {
        format!("ticketlock thaw --all {endpoint}")
    } else {
        for_key("thaw", prefix, &endpoint)
    }
}

/// Returns the option that a command needs if its key or prefix looks like a mistake.
fn literal_if(mistake: Option<&str>) -> &'static str {
    if mistake.is_some() { " --literal" } else { "" }
}

fn for_key(subcommand: &str, key: &str, options: &str) -> String {
    let word = shell_word(key);
    if key.starts_with('-') {
        format!("ticketlock {subcommand} {options} -- {word}")
    } else {
        format!("ticketlock {subcommand} {word} {options}")
    }
}

fn option(name: &str, value: &str) -> String {
    // After a space, a value that starts with a hyphen would count as another option.
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", shell_word(value))
}
