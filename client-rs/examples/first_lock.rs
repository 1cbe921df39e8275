//! The program of the README: it waits for a lock on a server at the default address, and releases it.

#![expect(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use ticketlock_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect("http://127.0.0.1:8476").await?;
    let lock = client.lock("reports/daily");
    let work = client.with_lock(lock, async |guard| {
        println!("token {}", guard.fencing_token()); // Your work, which may fail with `?`.
        Ok(())
    });
    work.await? // Releases the lock. If it was lost, this stops the work, and fails.
}
