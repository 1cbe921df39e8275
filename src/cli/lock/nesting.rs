//! Finds the enclosing locks of a nested `ticketlock lock`, from the environment variables that the outer ones set.

use ticketlock_client::Client;

use crate::cli::args::LockArgs;
use crate::cli::client::default_owner;

/// The longest key that a server accepts by default.
const KEY_BYTES_MAX: usize = 512;

/// Returns the keys of all enclosing `ticketlock lock` processes, outermost first.
pub fn outer_keys() -> Vec<String> {
    let keys = std::env::var("TICKETLOCK_KEYS");
    keys.unwrap_or_default()
        .split_terminator('\t')
        .map(str::to_owned)
        .collect()
}

/// Returns the enclosing keys to report to the server for deadlock detection, or `None` if they are unknown. The server
/// then infers the nesting from owner names.
pub fn enclosing_keys(client: &Client, args: &LockArgs) -> Option<Vec<String>> {
    let mut keys = outer_keys();
    if keys.is_empty() {
        // All of a user's commands on a host share the default owner, so report "no enclosing locks" to keep the server
        // from linking them. Let it infer the nesting for a custom owner, which may identify one script, and for a
        // detached lock, which the script's later requests cannot report.
        let has_default_owner = args
            .connection
            .owner
            .as_ref()
            .is_none_or(|owner| *owner == default_owner());
        return (has_default_owner && !args.detach).then_some(keys);
    }

    if !may_be_from_server_of(client) {
        return None;
    }
    // Drop invalid keys: anyone can set the variable, and the server would reject the whole request.
    keys.retain(|key| !key.is_empty() && key.len() <= KEY_BYTES_MAX && !key.contains(char::is_control));
    Some(keys)
}

/// Returns false if the URL that granted the innermost enclosing lock is neither the current server nor an endpoint of
/// `client`.
fn may_be_from_server_of(client: &Client) -> bool {
    match std::env::var("TICKETLOCK_GRANTED_BY") {
        Ok(url) => url == client.server_url() || client.endpoints().contains(&url),
        Err(_) => true,
    }
}
