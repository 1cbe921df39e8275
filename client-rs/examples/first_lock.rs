//! The program of the README: it waits for a lock, and releases it.

#![expect(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use ticketlock_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::builder().use_environment().connect().await?;
    let run = client.lock("jobs/daily").run(async |lock, _stop| {
        println!("token {}", lock.fencing_token()); // Your work, which may fail with `?`.
        std::io::Result::Ok(())
    });
    Ok(run.await?) // Releases the lock after the work, and fails if it was lost before.
}
