//! A lock that renews itself, and tells a listener when it is acquired or lost.
//!
//! `cargo run --example auto_renewal_demo` shows this on an embedded server. With an endpoint, the program holds its lock
//! until it receives SIGINT or SIGTERM:
//!
//! ```text
//! ticketlock serve --store memory: --listen 127.0.0.1:0 --http off   # prints its address
//! cargo run --example auto_renewal_demo -- ENDPOINT [LEASE_MS]
//! ```
//!
//! Start it in two terminals. If you stop the first process with Ctrl-C or SIGTERM, the second one gets the lock immediately. If
//! you stop it with `kill -9`, the second one gets the lock when the lease has ended.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ticketlock::Embedded;
use ticketlock_client::Client;
use ticketlock_recipes::ServerStore;
use ticketlock_recipes::leased::{AutoRenewalListener, LockClient};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> ExitCode {
    match demo().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("auto_renewal_demo: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the events of the lock. An application would start and stop its work here.
struct PrintingListener;

impl AutoRenewalListener for PrintingListener {
    fn on_acquired(&self) {
        println!("acquired");
    }

    fn on_lost(&self) {
        println!("lost");
    }
}

async fn demo() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let Some(endpoint) = args.next() else {
        return outlast_the_lease().await;
    };
    let lease: u64 = args.next().unwrap_or_else(|| "30000".to_owned()).parse()?;
    // Order: handle signals before the lock is acquired. Otherwise, a signal could end the process without releasing it.
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);

    let locks = LockClient::new(Arc::new(ServerStore::new(Client::connect(endpoint).await?, "")), "demo");
    println!("waiting for demo/renewed");
    let _lock = locks.create_auto_renewal_lock("renewed", Duration::from_millis(lease), Arc::new(PrintingListener))?;
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    locks.stop(Duration::from_secs(3)).await?;
    println!("released");
    Ok(())
}

/// Keeps a lock for longer than its lease, and then loses it, because the server stops.
async fn outlast_the_lease() -> Result<(), Box<dyn std::error::Error>> {
    let lease = Duration::from_secs(3);
    let server = Embedded::memory().await?;
    let locks = LockClient::new(Arc::new(ServerStore::new(server.client().connect().await?, "")), "demo");
    println!("waiting for demo/renewed, with a lease of {lease:?}");
    let lock = locks.create_auto_renewal_lock("renewed", lease, Arc::new(PrintingListener))?;

    let work = Duration::from_secs(5);
    tokio::time::sleep(work).await;
    println!("still held after {work:?}: {}", lock.is_held_by_current_client());

    println!("stopping the server, so the lease will expire");
    server.stop().await;
    tokio::time::sleep(lease).await;
    lock.close().await;
    Ok(())
}
