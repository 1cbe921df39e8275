//! Finds the locks within which `ticketlock lock` runs, from the variables that the outer commands have set.

use ticketlock_client::Client;

use crate::cli::args::LockArgs;
use crate::cli::client::default_owner;

/// The longest key that a server accepts by default.
const KEY_BYTES_MAX: usize = 512;

/// Returns the keys of all `ticketlock lock` that this process runs under.
pub fn outer_keys() -> Vec<String> {
    let keys = std::env::var("TICKETLOCK_KEYS").or_else(|_| std::env::var("TICKETLOCK_KEY"));
    keys.unwrap_or_default()
        .split_terminator('\t')
        .map(str::to_owned)
        .collect()
}

/// Returns the outer keys that the server of `client` is told, or `None` if they are unknown. The server then guesses
/// by the owner.
pub fn enclosing_keys(client: &Client, args: &LockArgs) -> Option<Vec<String>> {
    let mut keys = outer_keys();
    if keys.is_empty() {
        // All commands of a user on a host have the default owner, so it links nothing. But a chosen owner can stand
        // for one script, and the requests that follow a detached lock do not know it.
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
    // Anybody can set the variable, and the server would refuse the whole request because of an invalid key.
    keys.retain(|key| !key.is_empty() && key.len() <= KEY_BYTES_MAX && !key.contains(char::is_control));
    Some(keys)
}

/// Returns false if the innermost outer lock was granted under a URL that is no endpoint of `client`.
fn may_be_from_server_of(client: &Client) -> bool {
    match std::env::var("TICKETLOCK_GRANTED_BY") {
        Ok(url) => url == client.server_url() || client.endpoints().contains(&url),
        Err(_) => true,
    }
}
