//! A worker of which only one runs at a time.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::{Client, Guard, RunError, SplitErrors as _, Stop};
use tokio::signal::unix::{SignalKind, signal};

async fn work(lock: Arc<Guard>, stop: Stop) -> io::Result<()> {
    loop {
        writeln!(io::stdout(), "working with token {}", lock.fencing_token())?;
        tokio::select! {
            biased;
            () = stop.requested() => return Ok(()),
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().use_environment().connect_lazy()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async {
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };

    let request = client.lock("jobs/leader/mailer");
    match request.lead(work).until(shutdown).await {
        Err(RunError::NotBegun(error)) if error.reason() == "CANCELLED" => {} // The signal has ended the wait.
        result => result.split_errors()??,
    }
    Ok(client.close(Duration::from_secs(5)).await?)
}
