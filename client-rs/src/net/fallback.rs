//! The default endpoint, used when none is configured. Locks on a local server do not exclude those on the team's
//! shared server, so the client warns if this machine is set up for a different server.

use std::io::{Write as _, stderr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::subscriber::NoSubscriber;

use crate::net::environment::variable;

pub(crate) const ENDPOINT: &str = "http://127.0.0.1:8476";

static HAS_WARNED: AtomicBool = AtomicBool::new(false);

/// Warns, at most once per process, if this machine is set up for a server other than the default endpoint.
pub(crate) fn warn_of_unused_server(uses_environment: bool) {
    let Some(unused) = describe_unused_server() else {
        return;
    };
    if HAS_WARNED.swap(true, Ordering::Relaxed) {
        return;
    }

    let cause = if uses_environment {
        "TICKETLOCK_ENDPOINT is not set"
    } else {
        "neither `endpoint` nor `use_environment` was called on the client builder"
    };
    let warning = format!("{cause}, so the client uses {ENDPOINT}, although {unused}");
    tracing::warn!("{warning}");
    // Fall back to stderr, because this mistake is most likely in a new application that has no `tracing` subscriber
    // yet.
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        let _ = writeln!(stderr(), "ticketlock: {warning}");
    }
}

fn describe_unused_server() -> Option<String> {
    if variable("TICKETLOCK_INVITATION").is_some() {
        let text = "TICKETLOCK_INVITATION points to another server; pass the invitation to `ticketlock join` \
                    and load the resulting client.env";
        return Some(text.to_owned());
    }

    let folders_of_join = [
        std::env::home_dir().map(|home| home.join(".config/ticketlock")),
        #[cfg(unix)]
        folder_of_account(),
        Some(PathBuf::from("/etc/ticketlock")),
    ];
    let mut files = folders_of_join.iter().flatten().map(|folder| folder.join("client.env"));
    let file = files.find(|file| names_other_server(file))?;
    Some(format!(
        "{} points to another server; load that file into the environment",
        file.display()
    ))
}

/// Returns the current user's directory under `/etc/ticketlock/users`. It is identified by the owner of its token file,
/// because the standard library cannot look up the username.
#[cfg(unix)]
fn folder_of_account() -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt as _;

    let user = rustix::process::geteuid().as_raw();
    let entries = std::fs::read_dir("/etc/ticketlock/users").ok()?;
    entries.flatten().map(|entry| entry.path()).find(|folder| {
        let token = folder.join("client.token").metadata();
        token.is_ok_and(|token| token.uid() == user)
    })
}

fn names_other_server(file: &Path) -> bool {
    // Opening a named pipe would block.
    if !file.is_file() {
        return false;
    }
    let text = ticketlock_input::decode_lossy(&ticketlock_input::read(file).unwrap_or_default());
    text.lines().filter_map(assigned_endpoint).any(|url| {
        let address = url.trim_start_matches("http://").trim_end_matches('/');
        !["", "127.0.0.1:8476", "localhost:8476"].contains(&address)
    })
}

fn assigned_endpoint(line: &str) -> Option<&str> {
    let assignment = line.split_whitespace().find(|word| *word != "export")?;
    let value = assignment.strip_prefix("TICKETLOCK_ENDPOINT=")?;
    Some(value.trim_matches(['"', '\'']))
}
