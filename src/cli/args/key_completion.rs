//! Completes keys on the command line with the keys that the server lists.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::engine::CompletionCandidate;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

/// Maximum time that a user who presses Tab waits for the server. It includes the start of a process and a TLS
/// handshake, on a machine that may be busy.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

pub const HELP: &str = "\
Add this to your shell's startup file:
  bash  eval \"$(ticketlock completions bash)\"
  zsh   source <(ticketlock completions zsh)
  fish  ticketlock completions fish | source

Keys are completed from `ticketlock ls`, using settings such as TICKETLOCK_ENDPOINT and TICKETLOCK_TOKEN_FILE. \
Keys that start with a hyphen or contain spaces or shell metacharacters are not completed.";

/// Returns the keys that start with the word before the cursor.
pub fn complete_keys(word: &OsStr) -> Vec<CompletionCandidate> {
    // On errors, return no candidates: a message would appear in the middle of the user's command line.
    let Ok(listed) = run_ls(word) else {
        return Vec::new();
    };
    let locks = serde_json::Deserializer::from_slice(&listed).into_iter::<Value>();
    let mut candidates = Vec::new();
    for lock in locks.map_while(Result::ok) {
        if let Some(key) = lock.get("key").and_then(Value::as_str)
            && is_plain(key)
        {
            candidates.push(CompletionCandidate::new(key));
        }
    }
    candidates
}

/// Runs `ticketlock ls` for a prefix, and returns its output. Fails after [`LIST_TIMEOUT`].
fn run_ls(prefix: &OsStr) -> anyhow::Result<Vec<u8>> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["ls", "--output=json", "--literal", "--"])
        .arg(prefix)
        .kill_on_drop(true);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(async { timeout(LIST_TIMEOUT, command.output()).await })??;
    Ok(output.stdout)
}

/// Returns true if a key can be inserted as it is. The completion scripts do not quote candidates, so the shell would
/// interpret other characters. A hyphen would begin an option.
fn is_plain(key: &str) -> bool {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "/_.-@%+,".contains(letter);
    !key.starts_with('-') && key.chars().all(is_allowed)
}
