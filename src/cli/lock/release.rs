//! The end of `ticketlock lock`: releases the lock, and reports the result of the command to the server.

use std::time::Duration;

use ticketlock_client::{Client, Error, EventEnd, Guard, HistoryQuery, Outcome, OutcomeStatus, UnlockResult, Unlocked};
use tokio::time::{sleep, timeout};

use super::supervised_command::Stop;
use crate::cli::args::LockArgs;
use crate::cli::output::{print_message, printable};

/// How long to retry a failed unlock that records a success on which other hosts depend. The server remembers a lost
/// lock for this long.
const SUCCESS_PATIENCE: Duration = Duration::from_secs(45);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How a command that ran under the lock exited.
pub struct Ending {
    /// The exit code of the command.
    pub code: u8,
    /// Every way in which the command was told to stop. All are reported, because it is unknown which one it obeyed.
    pub stops: Vec<Stop>,
    /// True if the supervisor was killed. The caller has then abandoned the lock itself, so that is not reported as a
    /// loss.
    pub was_killed: bool,
    /// True if the lock was lost while the command ran.
    pub had_lost_lock: bool,
}

impl Ending {
    /// Returns true if a `--once`, `--every` or `--sequence` job exited with 0 after it was told to stop. Many programs
    /// do that without finishing their work.
    pub fn is_unfinished_job(&self, args: &LockArgs) -> bool {
        self.code == 0 && !self.stops.is_empty() && args.depends_on_runs()
    }

    fn outcome(&self, args: &LockArgs) -> Outcome {
        match self.code {
            0 if self.is_unfinished_job(args) => Outcome::failure("exit status 0 after a request to stop"),
            0 => Outcome::success(),
            code => Outcome::failure(format!("exit status {code}")),
        }
    }
}

/// Releases the lock with the command's result as its outcome. Returns false if the lock was lost, or if the job
/// succeeded but may run again.
pub async fn after_command(client: &Client, guard: Guard, ending: &Ending, args: &LockArgs) -> bool {
    let token = guard.fencing_token();
    let request_id = guard.request_id();
    let key = printable(&args.key);
    let outcome = ending.outcome(args);
    let is_success = outcome.status == OutcomeStatus::Success;
    guard.set_stopped_by_revoke(ending.stops.contains(&Stop::Revoked));
    let result = if ending.stops.contains(&Stop::Terminated) && !args.depends_on_runs() {
        guard.unlock_stopped(outcome).await
    } else {
        guard.unlock(outcome).await
    };

    match result {
        Ok(Unlocked::AlreadyLost(lost)) if !ending.was_killed => {
            print_message(&format!("{key}: the lock was lost: {lost}"));
            false
        }
        Err(error) if is_success && args.depends_on_runs() => {
            match timeout(SUCCESS_PATIENCE, repeat_success(client, &args.key, token, request_id)).await {
                Ok(Some(Unlocked::Unlocked)) => return true,
                Ok(Some(Unlocked::AlreadyLost(lost))) => print_message(&format!("{key}: the lock was lost: {lost}")),
                _ => print_message(&format!(
                    "{key}: {error}. To check whether the job's success was recorded, run `ticketlock history` \
                     (requires the `inspect` permission for the key)"
                )),
            }
            false
        }
        result => {
            report_error(args, result);
            true
        }
    }
}

/// Prints a message if an unlock has failed.
pub fn report_error(args: &LockArgs, result: Result<Unlocked, Error>) {
    if let Err(error) = result {
        let key = printable(&args.key);
        print_message(&format!(
            "{key}: failed to release the lock ({error}); the server will release it when its lease expires"
        ));
    }
}

/// Retries the unlock until a server responds, because the lock survives a server restart. Returns `None` if it remains
/// unknown whether the success was recorded.
async fn repeat_success(client: &Client, key: &str, token: u64, request_id: [u8; 16]) -> Option<Unlocked> {
    loop {
        match client.repeat_unlock(key, token, request_id, Outcome::success()).await {
            Ok(UnlockResult::Released { .. }) => return Some(Unlocked::Unlocked),
            Ok(UnlockResult::AlreadyReleased { ended_by: Some(lost) }) => return Some(Unlocked::AlreadyLost(lost)),
            // An earlier attempt may have released the lock, or the store may have lost it.
            Ok(UnlockResult::AlreadyReleased { ended_by: None }) => {
                let is_recorded = has_recorded_success(client, key, token).await;
                return is_recorded.then_some(Unlocked::Unlocked);
            }
            Ok(_) => return None,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Returns true if the history shows a success for this token. Returns false if this client may not read the history.
async fn has_recorded_success(client: &Client, key: &str, token: u64) -> bool {
    let history = loop {
        match client.search_history(HistoryQuery::key(key).only_runs()).await {
            Ok(history) => break history,
            Err(error) if error.is_retryable() => sleep(RETRY_PAUSE).await,
            Err(_) => return false,
        }
    };
    let run = history
        .events
        .iter()
        .find(|past| past.event.fencing_token == Some(token));
    match run.and_then(|past| past.event.end.as_ref()) {
        Some(EventEnd::Released(outcome)) => outcome.status == OutcomeStatus::Success,
        _ => false,
    }
}
