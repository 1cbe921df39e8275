//! The default endpoint, used when none is configured. Locks on a local server do not exclude those on the team's
//! shared server, so there is no default if this machine is set up for a different server.
//!
//! The client does not use the files of `ticketlock join` by itself, because that would send a developer's test run to
//! production.

use std::path::{Path, PathBuf};

use ticketlock_input::invitation::INVITATION_VARIABLE;

use crate::Error;
use crate::net::environment;

const ENDPOINT: &str = "http://127.0.0.1:8476";

/// Returns the default endpoint. Fails if an unread invitation or a file of `ticketlock join` names another server.
pub(crate) fn endpoint(uses_environment: bool) -> Result<String, Error> {
    let problem = if !uses_environment && environment::invitation_text().is_some() {
        format!("{INVITATION_VARIABLE} is set; call `use_environment()` on the client builder")
    } else if let Some(file) = find_file_for_other_server() {
        let opt_in = if uses_environment {
            ""
        } else {
            " and call `use_environment()` on the client builder"
        };
        format!(
            "{} points to another server; load that file into the environment{opt_in}",
            file.display()
        )
    } else {
        return Ok(ENDPOINT.to_owned());
    };
    Err(Error::Argument(format!(
        "no endpoint is configured, but {problem}, or pass an endpoint ({ENDPOINT} for a local server)"
    )))
}

fn find_file_for_other_server() -> Option<PathBuf> {
    let folders_of_join = [
        std::env::home_dir().map(|home| home.join(".config/ticketlock")),
        #[cfg(unix)]
        folder_of_account(),
        Some(PathBuf::from("/etc/ticketlock")),
    ];
    let mut files = folders_of_join.iter().flatten().map(|folder| folder.join("client.env"));
    files.find(|file| names_other_server(file))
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
    // UTF-16 without a byte order mark decodes as UTF-8, but with a NUL for each ASCII character.
    let text = text.replace('\0', "");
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
