//! The server of a client without an endpoint. Locks on a local server do not exclude those on the team's server, so
//! the client warns if the machine was set up for another one.

use std::io::{Write as _, stderr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::subscriber::NoSubscriber;

use crate::net::environment::variable;

pub(crate) const ENDPOINT: &str = "http://127.0.0.1:8476";

static HAS_WARNED: AtomicBool = AtomicBool::new(false);

/// Warns at most once in a process.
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
    // This mistake is most likely in a first program, which has no subscriber yet.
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

/// Recognises the folder by the owner of its access token, because the standard library cannot name the user.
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
    let text = ticketlock_input::read_text(file).unwrap_or_default();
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
