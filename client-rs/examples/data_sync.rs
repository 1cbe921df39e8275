//! Data synchronisation: if several processes want to update a copy at the same time, only one of them does the work.
//!
//! ```text
//! cargo run -p ticketlock-client --example data_sync [ENDPOINT [SOURCE COPY]]
//! ```
//!
//! Start it several times at once. An unlock passes its outcome to the next process in the queue, which passes it on.
//! Therefore, a process that was waiting during the copy does not copy again. After a failure, the next process tries
//! it. A process that starts later finds a free lock and no previous outcome, so it copies again.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::path::Path;
use std::process::ExitCode;

use ticketlock_client::{Client, Outcome, OutcomeStatus, Unlocked};

#[tokio::main]
async fn main() -> ExitCode {
    match synchronise().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("data_sync: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn synchronise() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let endpoint = args.next();
    let source = args.next().unwrap_or_else(|| "source.txt".to_owned());
    let copy = args.next().unwrap_or_else(|| "copy.txt".to_owned());

    let builder = Client::builder().use_environment().endpoints(endpoint);
    let client = builder.connect().await?;
    let guard = client.lock("jobs/copy").await?;
    let previous = guard.previous_outcome().clone();
    if previous.status == OutcomeStatus::Success {
        println!("done already: {}", previous.note);
        guard.unlock(previous).await?;
        return Ok(());
    }

    let copied = replace_copy(Path::new(&source), Path::new(&copy));
    let outcome = match &copied {
        Ok(bytes) => Outcome {
            note: format!("{bytes} bytes"),
            ..Outcome::success()
        },
        Err(_) => Outcome::failure("not copied"),
    };

    let unlocked = guard.unlock(outcome).await?;
    println!("copied {} bytes", copied?);
    match unlocked {
        Unlocked::Unlocked => Ok(()),
        Unlocked::AlreadyLost(reason) => Err(format!("the lock was lost during the copy: {reason}").into()),
    }
}

/// Replaces the copy in one step, so that readers never see an unfinished one.
fn replace_copy(source: &Path, copy: &Path) -> Result<u64, Box<dyn std::error::Error>> {
    let unfinished = copy.with_extension(format!("{}.unfinished", std::process::id()));
    let bytes = std::fs::copy(source, &unfinished).map_err(|error| format!("{}: {error}", source.display()))?;
    std::fs::rename(&unfinished, copy).map_err(|error| format!("{}: {error}", copy.display()))?;
    Ok(bytes)
}
