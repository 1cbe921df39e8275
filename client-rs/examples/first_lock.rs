//! The program of the README: it waits for a lock on a server at the default address, and releases it.

#![expect(clippy::print_stdout, reason = "an example")]

use ticketlock_client::{Client, Error, Outcome};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect("http://127.0.0.1:8476").await?;
    let guard = client.lock("reports/daily").await?;
    println!("token {}", guard.fencing_token()); // Your work.
    guard.unlock(Outcome::success()).await?;
    Ok(())
}
