//! Tells the user why `ticketlock lock` has not acquired its lock, and chooses the exit code.

use std::io::{IsTerminal as _, stderr};

use ticketlock_client::{Client, Error, JobState, JobSummary, Obstacle, RefusedReason};

use super::acquire::{Refusal, has_lost_its_place};
use super::progress::{describe_blockers, describe_current_obstacle};
use crate::cli::args::LockArgs;
use crate::cli::exit;
use crate::cli::output::jobs::describe_origin;
use crate::cli::output::{commands, print_message, printable};

/// Prints why the lock was not acquired, and returns the exit code. Other errors are returned.
pub async fn report(client: &Client, args: &LockArgs, refusal: Refusal) -> Result<u8, Error> {
    let Refusal { error, winner } = refusal;
    let key = printable(&args.key);
    if let Error::Lost(reason) = &error {
        print_message(&printable(&format!(
            "{key}: the lock was lost before it was used: {reason}"
        )));
        return Ok(exit::LOST);
    }
    if exit::code_of_client_error(&error) != exit::NOT_ACQUIRED {
        return Err(error);
    }
    let Error::NotAcquired { reason, obstacle } = &error else {
        print_message(&format!("{key}: {error}"));
        return Ok(exit::NOT_ACQUIRED);
    };

    let is_shown = match reason {
        // Stay silent in unattended runs, or cron would mail every skip.
        RefusedReason::AlreadyDone => !args.quiet && (args.verbose || args.detach || stderr().is_terminal()),
        RefusedReason::WouldWait | RefusedReason::WaitTimeout | RefusedReason::Replaced => !args.quiet,
        // Other rejections do not mean that someone else is doing the job, so neither `--quiet` nor `-E` may hide them.
        _ => true,
    };
    if is_shown {
        let text = match winner.as_deref() {
            winner if *reason == RefusedReason::AlreadyDone => describe_done(args, winner),
            Some(winner) if winner.sequence.is_some() => describe_higher_number(args, winner),
            _ => describe(client, &args.key, *reason, obstacle.as_ref()).await,
        };
        print_message(&format!("{key}: {text}"));
    }
    if args.depends_on_arrival() && has_lost_its_place(&error) {
        print_message(
            "the request was not requeued because --newest would let it supersede a newer request; rerun the command \
            if this job is still the newest, or add --sequence",
        );
    }

    if matches!(reason, RefusedReason::AlreadyDone | RefusedReason::Replaced) {
        let owner = winner.as_ref().map_or("", |winner| &winner.owner);
        write_skip_file(args, &format!("{} {}\n", reason.as_str(), printable(owner)))?;
    }
    Ok(exit_code(args, *reason))
}

/// Overwrites the `--skip-file` file, if that option is set.
pub fn write_skip_file(args: &LockArgs, content: &str) -> Result<(), Error> {
    let Some(path) = &args.skip_file else {
        return Ok(());
    };
    std::fs::write(path, content).map_err(|error| {
        let path = path.display();
        Error::Argument(format!(
            "--skip-file: cannot write {path}: {error}; specify a writable file"
        ))
    })
}

fn exit_code(args: &LockArgs, reason: RefusedReason) -> u8 {
    match reason {
        // With `--detach`, a script would take exit code 0 to mean that it holds the lock, and run the job again.
        RefusedReason::AlreadyDone if !args.detach => args.skip_exit_code.unwrap_or(0),
        RefusedReason::AlreadyDone | RefusedReason::Replaced => args.skip_exit_code.unwrap_or(args.not_acquired_code),
        RefusedReason::WouldWait | RefusedReason::WaitTimeout => args.not_acquired_code,
        _ => exit::NOT_ACQUIRED,
    }
}

/// Describes a skip because the job ID has already succeeded, with details of that run if the server sent them.
fn describe_done(args: &LockArgs, success: Option<&JobSummary>) -> String {
    let reason = RefusedReason::AlreadyDone;
    let (Some(success), Some(id)) = (success, args.job_id()) else {
        return reason.to_string();
    };
    let forget = commands::forget_once(&args.key, id);
    format!(
        "{reason} (run {}). To allow a rerun: {forget}",
        describe_origin(success)
    )
}

/// Describes a skip in favor of a job with a higher sequence number. The text does not say "replaced", because the
/// skipped request may never have been queued.
fn describe_higher_number(args: &LockArgs, winner: &JobSummary) -> String {
    let number = winner.sequence.unwrap_or_default();
    let origin = describe_origin(winner);
    let progress = match winner.state {
        JobState::Succeeded => format!(
            "has succeeded (run {origin}). If that number is wrong, an operator can lower it: {}",
            commands::forget_lower_to(&args.key, "NUMBER")
        ),
        JobState::Running => format!("is running (requested {origin})"),
        _ => format!("is waiting (requested {origin})"),
    };
    format!("not acquired: skipped because a job with the higher sequence number {number} {progress}")
}

/// Describes why a lock was not acquired, with the name of the holder if it is known.
async fn describe(client: &Client, key: &str, reason: RefusedReason, obstacle: Option<&Obstacle>) -> String {
    let cause = match obstacle {
        Some(Obstacle::Holder(holder)) if !holder.may_be_outdated => {
            Some(describe_blockers(std::slice::from_ref(&**holder)))
        }
        // The key's state says more, such as when a freeze ends, or which holder the waiter ahead is waiting for.
        Some(other) if reason == RefusedReason::WaitTimeout => {
            let current = describe_current_obstacle(client, key).await;
            current.or_else(|| Some(printable(&other.to_string())))
        }
        Some(other) => Some(printable(&other.to_string())),
        None => describe_current_obstacle(client, key).await,
    };
    match cause {
        Some(cause) => format!("not acquired: {reason} ({cause})"),
        None => format!("not acquired: {reason}"),
    }
}
