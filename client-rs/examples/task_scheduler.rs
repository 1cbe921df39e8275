//! Task scheduling: all nodes have the same schedule, and only one node does each run.
//!
//! ```text
//! cargo run -p ticketlock-client --example task_scheduler [ENDPOINT [PERIOD_MS [RUNS]]]
//! ```
//!
//! Start it twice. Each run has its own key, which contains the number of the period. The node that locks the key first
//! does the run. It does not unlock afterwards, so that late nodes cannot repeat the run before the lease ends. If the
//! node crashes, no other node does its run.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example")]

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use ticketlock_client::{Client, Error, OnDisconnect};

#[tokio::main]
async fn main() -> ExitCode {
    match schedule().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("task_scheduler: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn schedule() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let endpoint = args.next();
    let period_ms: u64 = args.next().unwrap_or_else(|| "2000".to_owned()).parse()?;
    let runs: u32 = args.next().unwrap_or_else(|| "3".to_owned()).parse()?;
    if !(100..=3_600_000).contains(&period_ms) {
        return Err(format!("PERIOD_MS: expected 100 to 3600000, got {period_ms}").into());
    }
    let builder = Client::builder().use_environment().endpoints(endpoint);
    let client = builder.connect().await?;
    for _ in 0..runs {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let now_ms = u64::try_from(now.as_millis())?;
        let run = now_ms / period_ms + 1;
        tokio::time::sleep(Duration::from_millis(run * period_ms - now_ms)).await;
        run_once(&client, run, Duration::from_millis(period_ms)).await?;
    }
    Ok(())
}

/// The maximum delay of a node, in periods.
const DELAY_MAX: u32 = 10;

/// Does a run, unless another node has already locked it.
async fn run_once(client: &Client, run: u64, period: Duration) -> Result<(), Error> {
    let request = client.lock(format!("jobs/report/{run}")).ttl(period * DELAY_MAX);
    let guard = match request.on_disconnect(OnDisconnect::Lease).no_wait().await {
        Ok(guard) => guard,
        Err(error) if error.reason() == "WOULD_WAIT" => {
            println!("run {run}: another node has it");
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    println!("run {run}: done here, with token {}", guard.fencing_token());
    guard.detach().await?;
    Ok(())
}
