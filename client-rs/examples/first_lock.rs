//! The program of the README: it waits for a lock, and releases it.

#![expect(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use ticketlock_client::{Client, SplitErrors as _};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::builder().use_environment().connect().await?;
    let run = client.lock("jobs/daily").run(async |lock, _stop| {
        println!("token {}", lock.fencing_token()); // Your work, which may fail with `?`.
        std::io::Result::Ok(())
    });
    run.await.split_errors()??; // The first `?` is for the lock, and the second for the work.
    Ok(())
}
