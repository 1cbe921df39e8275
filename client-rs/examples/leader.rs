//! A worker of which only one runs at a time.

use std::io::Write as _;
use std::time::Duration;

use ticketlock_client::Client;
use tokio::signal::unix::{SignalKind, signal};

type AnyError = Box<dyn std::error::Error>;

async fn lead(client: &Client) -> Result<(), AnyError> {
    let guard = client.lock("leader/mailer").ttl(Duration::from_secs(10)).await?;
    let mut steps = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            biased;
            reason = guard.lost() => return Err(format!("the lock was lost: {reason}").into()),
            _ = steps.tick() => if guard.is_held() {
                writeln!(std::io::stdout(), "working with token {}", guard.fencing_token())?;
            },
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let client = Client::connect(std::env::var("TICKETLOCK_ENDPOINT")?).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        result = lead(&client) => result?,
    }
    // Waits until the server has released the lock of the dropped guard.
    Ok(client.close(Duration::from_secs(5)).await?)
}
