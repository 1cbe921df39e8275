//! Completes keys on the command line with the keys that the server lists.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::engine::CompletionCandidate;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

/// Maximum time that a user who presses Tab waits for the server.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

pub const HELP: &str = "\
Add this to the file that your shell reads at startup:
  bash  source <(ticketlock completions bash)
  zsh   source <(ticketlock completions zsh)
  fish  ticketlock completions fish | source

The keys are those that `ticketlock ls` lists, with settings such as TICKETLOCK_ENDPOINT and TICKETLOCK_TOKEN_FILE. Keys that start with a hyphen, or contain spaces or other special characters of the shell, are not completed.";

/// Returns the keys that start with the word before the cursor.
pub fn complete_keys(word: &OsStr) -> Vec<CompletionCandidate> {
    let list = async {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["ls", "--output=json", "--"])
            .arg(word)
            .kill_on_drop(true)
            .output()
            .await
    };
    // On errors, return no candidates: a message would appear in the middle of the user's command line.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Ok(Ok(Ok(listed))) = runtime.map(|runtime| runtime.block_on(async { timeout(LIST_TIMEOUT, list).await }))
    else {
        return Vec::new();
    };
    // The completion scripts do not quote candidates, so the shell would interpret other characters. A hyphen would begin an option.
    let is_plain =
        |key: &String| !key.starts_with('-') && key.chars().all(|it| it.is_alphanumeric() || "/_.-@%+,".contains(it));
    let locks = serde_json::Deserializer::from_slice(&listed.stdout)
        .into_iter::<Value>()
        .map_while(Result::ok);
    let keys = locks
        .filter_map(|lock| Some(lock.get("key")?.as_str()?.to_owned()))
        .filter(is_plain);
    keys.map(CompletionCandidate::new).collect()
}
