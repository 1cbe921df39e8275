//! Acquires and releases a lock object several times, and prints its states. The lease is 30 s, and the maximum wait is 5 s.
//!
//! ```text
//! ticketlock serve --store memory: --listen 127.0.0.1:0 --http off   # prints its address
//! cargo run -p ticketlock-recipes --example lock_demo -- ENDPOINT [HOLD_MS [TURNS]]
//! ```
//!
//! Start it in two terminals: the two processes get the lock alternately.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::Client;
use ticketlock_recipes::ServerStore;
use ticketlock_recipes::leased::{DistributedLock, LockClient};

const LEASE: Duration = Duration::from_millis(30_000);
const WAIT: Duration = Duration::from_millis(5_000);

#[tokio::main]
async fn main() -> ExitCode {
    match demo().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lock_demo: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn demo() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let endpoint = args.next().ok_or("usage: lock_demo ENDPOINT [HOLD_MS [TURNS]]")?;
    let hold: u64 = args.next().unwrap_or_else(|| "1000".to_owned()).parse()?;
    let turns: u32 = args.next().unwrap_or_else(|| "3".to_owned()).parse()?;
    let locks = LockClient::new(Arc::new(ServerStore::new(Client::connect(endpoint).await?, "")), "demo");
    let lock = locks.create_lock("myResource")?;
    let mut result = Ok(());
    for _ in 0..turns {
        result = lock_and_work(&lock, Duration::from_millis(hold)).await;
        if result.is_err() {
            break;
        }
    }
    // Release the lock, even after an error.
    locks.stop(Duration::from_secs(3)).await?;
    println!("state {:?}", lock.state());
    result
}

async fn lock_and_work(lock: &DistributedLock, hold: Duration) -> Result<(), Box<dyn std::error::Error>> {
    println!("state {:?}", lock.state());
    if !lock.try_lock(LEASE, WAIT).await? {
        return Err(format!("{} is still held by another client after {WAIT:?}", lock.key()).into());
    }
    let token = lock
        .fencing_token()
        .ok_or("the lease expired before the critical section started")?;
    println!(
        "state {:?}, token {token}, lease of {} ms left",
        lock.state(),
        lock.lease_rest().as_millis()
    );
    // An application does its work here, and passes the token with each write.
    tokio::time::sleep(hold).await;
    lock.unlock().await?;
    Ok(())
}
