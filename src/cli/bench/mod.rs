//! The subcommand `ticketlock bench`: measures a server with the public client.
//!
//! [`workloads`] runs the operations, and [`measure`] collects their latencies in HDR histograms. If a rate is set, a
//! latency is measured from the time at which the operation was due, even if a busy worker started it later. This
//! avoids coordinated omission.

mod measure;
mod workloads;

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use serde_json::json;
use ticketlock::internals::config::values::parse_positive;

use super::args::connection::ConnectionArgs;
use super::client::{builder_without_owner, default_owner};
use super::output::{Format, header, print_json, status_line, table};
use super::signals::{self, ForwardedSignals};
use measure::{BenchResult, PhaseResult, Stopwatch};

/// How long an interrupted benchmark waits for the server to release its locks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

fn parse_rate(text: &str) -> Result<u64, &'static str> {
    match text.parse::<u64>() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err("expected a whole number of operations per second, at least 1; for no limit, omit the option"),
    }
}

#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Examples:\n  ticketlock bench pairs\n  ticketlock bench hot --workers 32\n  \
    ticketlock bench pairs --rate 20000 --duration 30s -o json\n  ticketlock bench waiters --workers 10000"
)]
pub struct BenchArgs {
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Workload to run on parallel workers.
    #[arg(value_enum, default_value = "pairs")]
    pub workload: Workload,
    /// Number of parallel workers. With `waiters`: number of waiting clients.
    #[arg(long, default_value = "64", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub workers: u32,
    /// Number of connections that the workers share.
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub connections: u32,
    /// Open one gRPC stream per lock, instead of a single stream per connection.
    #[arg(long)]
    pub plain: bool,
    /// Measurement duration. `pairs`, `hot`, `mixed` and `busy` first warm up for a tenth of this time. `waiters`
    /// ignores it, and runs until every client has acquired the lock.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_positive)]
    pub duration: Duration,
    /// Target operations per second across all workers. Default: unlimited. Ignored by `handoff` and `waiters`.
    #[arg(long, value_parser = parse_rate)]
    pub rate: Option<u64>,
    /// Prefix for all benchmark keys.
    #[arg(long, default_value = "bench/")]
    pub prefix: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Uncontended: each worker locks and unlocks its own key.
    Pairs,
    /// Contended: all workers lock and unlock the same key.
    Hot,
    /// Handoff latency: the time from an unlock until the next client holds the lock, sampled every 30 ms.
    Handoff,
    /// Many clients wait for the same key, then acquire it one after the other.
    Waiters,
    /// Like `pairs`, but one in ten operations uses a key that all workers share.
    Mixed,
    /// Like `hot`, but with a random hold time of up to 100 ms and a 100 ms wait timeout. Only grants are counted.
    Busy,
}

pub async fn run(mut args: BenchArgs) -> anyhow::Result<ExitCode> {
    if args.workload == Workload::Handoff {
        // Two clients pass the lock to each other.
        args.workers = 2;
    }
    args.connections = args.connections.min(args.workers.max(2));

    let mut clients = Vec::new();
    for number in 0..args.connections {
        let owner = args.connection.owner.clone().unwrap_or_else(default_owner);
        let client = builder_without_owner(&args.connection.server)?
            .owner(format!("{owner}/bench-{number}"))
            .plain_streams(args.plain)
            .connect()
            .await?;
        clients.push(client);
    }

    let stopwatch = Stopwatch::start();
    let progress = tokio::spawn(show_progress(stopwatch, args.duration));
    let args = Arc::new(args);
    let mut signals = ForwardedSignals::listen()?;
    let result = tokio::select! {
        biased;
        result = workloads::run(&args, &clients, stopwatch) => result,
        signal = signals.next_termination() => {
            // Locks that are not released within the timeout expire with their leases.
            futures_util::future::join_all(clients.iter().map(|client| client.close(CLOSE_TIMEOUT))).await;
            return Ok(signals.exit_with(signals::exit_code(signal)));
        }
    };
    progress.abort();

    for client in &clients {
        client.flush().await;
    }
    print_result(&args, &result?)
}

/// Updates a line on the terminal once per second.
async fn show_progress(stopwatch: Stopwatch, duration: Duration) {
    if !std::io::stderr().is_terminal() {
        return;
    }
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let text = format!("{} s of about {} s ", stopwatch.time().as_secs(), duration.as_secs());
        status_line::replace(&text);
    }
}

fn print_result(args: &BenchArgs, result: &BenchResult) -> anyhow::Result<ExitCode> {
    let mut stdout = std::io::stdout().lock();
    let workload = args
        .workload
        .to_possible_value()
        .map(|value| value.get_name().to_owned());
    let workload = workload.unwrap_or_default();
    let transport = if args.plain { "plain streams" } else { "sessions" };

    if args.output == Format::Json {
        let phases = result.phases.iter().map(PhaseResult::to_json);
        let object = json!({
            "workload": workload,
            "transport": transport,
            "workers": args.workers,
            "connections": args.connections,
            "errors": result.errors,
            "least_served": result.least_served,
            "most_served": result.most_served,
            "phases": phases.collect::<Vec<_>>(),
        });
        print_json(&object)?;
        return Ok(exit_code(result));
    }

    if std::io::stderr().is_terminal() {
        writeln!(std::io::stderr().lock())?;
    }
    let BenchArgs {
        workers, connections, ..
    } = args;
    writeln!(
        stdout,
        "{workload}: {workers} workers, {connections} connections, {transport}"
    )?;

    let titles = ["", "COUNT", "PER SECOND", "P50", "P90", "P99", "P99.9", "MAX"];
    let mut rows = vec![header(&titles)];
    rows.extend(result.phases.iter().map(PhaseResult::table_row));
    write!(stdout, "{}", table(&rows))?;

    if result.most_served > 0 {
        writeln!(
            stdout,
            "operations per worker: {} to {}",
            result.least_served, result.most_served
        )?;
    }
    if result.errors > 0 {
        writeln!(stdout, "errors: {}", result.errors)?;
    }
    Ok(exit_code(result))
}

/// Returns exit code 1 if an operation has failed.
fn exit_code(result: &BenchResult) -> ExitCode {
    if result.errors == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
