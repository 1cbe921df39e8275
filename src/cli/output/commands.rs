//! The commands that messages suggest. Users can paste them into a shell, whatever a key or an id contains.

use super::shell_word;

pub fn force_unlock(key: &str, token: u64) -> String {
    for_key("force-unlock", key, &format!("--token {token} --reason REASON"))
}

pub fn release(key: &str, ticket: u64) -> String {
    for_key("release", key, &format!("--ticket {ticket} --reason REASON"))
}

pub fn promote(key: &str, ticket: u64) -> String {
    for_key("promote", key, &format!("--ticket {ticket} --reason REASON"))
}

/// Freezes one key for as long as the server allows.
pub fn freeze_key(key: &str) -> String {
    format!(
        "ticketlock freeze {} --at-least --for 30d --reason REASON",
        option("key", key)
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

/// Ends the freeze of a prefix or of exactly one key, on the server with these endpoints.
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
