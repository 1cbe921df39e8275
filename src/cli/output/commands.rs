//! Builds the commands that messages suggest. They are quoted, so that users can paste them into a shell whatever a key
//! or ID contains.

use super::shell_word;
use crate::cli::lookalikes::key_mistake;

pub fn show(key: &str) -> String {
    for_key("show", key, "").trim_end().to_owned()
}

pub fn force_unlock(key: &str, token: u64) -> String {
    for_key("force-unlock", key, &format!("--token {token} --reason REASON"))
}

pub fn release(key: &str, ticket: u64) -> String {
    for_key("release", key, &format!("--ticket {ticket} --reason REASON"))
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

/// Returns the command that lifts one freeze of a prefix, or of one key if `is_exact`, on the server at `endpoints`.
pub fn thaw(prefix: &str, is_exact: bool, id: &str, endpoints: &str) -> String {
    let options = format!("--id {id} --this-partition {}", option("endpoint", endpoints));
    if is_exact {
        format!("{} {options}", thaw_key(prefix))
    } else if prefix.is_empty() {
        format!("ticketlock thaw --all {options}")
    } else {
        for_key("thaw", prefix, &options)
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
