//! A worker of which only one runs at a time.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::{Client, Guard, RunError, Stop};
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
    let request = client.lock("jobs/leader/mailer").ttl(Duration::from_secs(10));
    match request.lead(work).until(terminate.recv()).await {
        Err(RunError::NotBegun(error)) if error.reason() == "CANCELLED" => {} // SIGTERM has ended the wait.
        result => result?,
    }
    Ok(client.close(Duration::from_secs(5)).await?)
}
