//! Compares Ticketlock with a plain gRPC service with messages of the same size, and with the locks of Redis, Valkey, MariaDB,
//! PostgreSQL and etcd. Also measures how its costs grow with the number of clients, locks and cores.
//!
//! All of them are measured alternately in the same run. Only the ratios within one run are meaningful, because the machine
//! may be slow or busy. Each server runs in its own process, which this program starts and stops.

mod calls;
mod cycles;
mod durability;
mod echo;
mod etcd;
mod file_store;
mod mariadb;
mod page;
mod plot;
mod postgres;
mod process;
mod program;
mod redis;
mod report;
mod scaling;
mod sessions;
mod stubs;
mod ticketlock;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};

use cycles::{Load, Pace};
use report::Results;
use sessions::{Call, SessionRuntime};
use stubs::Renewal;

/// Compare the performance of Ticketlock with that of other servers on this machine.
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Path of the `ticketlock` program. It must be a release build.
    #[arg(long, env = "TICKETLOCK_BIN", default_value = "target/release/ticketlock")]
    ticketlock: PathBuf,
    /// Directory with unpacked packages of the other servers, if they are not installed.
    #[arg(long, env = "TICKETLOCK_SERVERS")]
    servers: Option<PathBuf>,
    /// Directory in which `make bench` has installed the newest Redis and Valkey.
    #[arg(long, env = "TICKETLOCK_NEWEST_SERVERS")]
    newest_servers: Option<PathBuf>,
    /// Benchmarks to run, separated by commas.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "echo,ticketlock,file,durability,redis,valkey,mariadb,postgres,etcd,calls,clients,keys,cores"
    )]
    only: Vec<String>,
    /// Number of times that each benchmark is repeated.
    #[arg(long, default_value = "3")]
    rounds: usize,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value = "3")]
    seconds: u64,
    /// Also write all measured values to this file as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also draw the lock+unlock pairs per second of all services to this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the plain gRPC service, and print its address.
    #[command(hide = true)]
    Echo,
    /// Measure uncontended lock/unlock cycles on a running server, and print throughput and latency as JSON.
    Pairs(PairsArgs),
}

#[derive(Debug, clap::Args)]
struct PairsArgs {
    service: Service,
    /// The server, as HOST:PORT. For `program`, the command line, after `--`.
    #[arg(required = true)]
    target: Vec<String>,
    /// Number of workers in a closed loop, each with its own key.
    #[arg(long, default_value = "64")]
    workers: usize,
    /// Instead of workers, start this many cycles per second at random times, each on a new key.
    #[arg(long, conflicts_with = "workers", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Number of connections that the cycles share.
    #[arg(long, default_value = "1")]
    connections: usize,
    /// Length of each critical section in milliseconds.
    #[arg(long, default_value = "0")]
    hold_ms: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Service {
    Redis,
    Etcd,
    /// Ticketlock, with the calls of the stubs guide.
    Stubs,
    /// Like `stubs`, with a `Renew` after every grant.
    StubsWithRenew,
    /// Ticketlock, with the Rust client's guard.
    Guard,
    /// Like `guard`, on the workers' runtime instead of a thread per client.
    GuardOnSharedRuntime,
    /// Ticketlock, with the Rust client's `run`.
    Run,
    /// Like `run`, with the options of the handler in the client's README.
    Handler,
    /// The `serve` task of a program in `clients/`.
    Program,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let duration = Duration::from_secs(args.seconds.max(1));
    match args.command {
        Some(Command::Echo) => return echo::serve().await,
        Some(Command::Pairs(pairs)) => return print_pairs(pairs, duration).await,
        None => {}
    }
    let folders = redis::Folders {
        newest: args.newest_servers.as_deref(),
        packages: args.servers.as_deref(),
    };
    let mut results = Results::default();
    for round in 1..=args.rounds {
        writeln!(std::io::stderr(), "round {round} of {}", args.rounds)?;
        for benchmark in &args.only {
            match benchmark.as_str() {
                "echo" => echo::measure(duration, &mut results).await?,
                "ticketlock" => ticketlock::measure(&args.ticketlock, duration, &mut results).await?,
                "file" => file_store::measure(&args.ticketlock, duration, &mut results).await?,
                "durability" => durability::measure(&args.ticketlock, duration, &mut results).await?,
                "clients" => scaling::measure_clients(&args.ticketlock, &mut results).await?,
                "keys" => scaling::measure_keys(&args.ticketlock, duration, &mut results).await?,
                "cores" => scaling::measure_cores(&args.ticketlock, duration, &mut results).await?,
                "calls" => calls::measure(&args.ticketlock, folders, duration, &mut results).await?,
                rival @ ("redis" | "valkey") => redis::measure(rival, folders, duration, &mut results).await?,
                "postgres" => {
                    postgres::measure(&args.ticketlock, args.servers.as_deref(), duration, &mut results).await?;
                }
                "etcd" => etcd::measure(&args.ticketlock, args.servers.as_deref(), duration, &mut results).await?,
                "mariadb" => mariadb::measure(args.servers.as_deref(), duration, &mut results).await?,
                other => anyhow::bail!(
                    "--only: unknown benchmark {other:?}: expected echo, ticketlock, file, durability, redis, valkey, mariadb, postgres, etcd, calls, clients, keys or cores"
                ),
            }
        }
    }
    let mut stdout = std::io::stdout().lock();
    results.print(&mut stdout)?;
    if let Some(path) = &args.json {
        std::fs::write(path, results.json().to_string())?;
    }
    if let Some(path) = &args.plot {
        plot::draw(&results, path)?;
    }
    Ok(())
}

async fn print_pairs(args: PairsArgs, duration: Duration) -> anyhow::Result<()> {
    let load = Load {
        pace: args.rate.map_or(Pace::Workers(args.workers), Pace::Arrivals),
        connections: args.connections,
        hold: Duration::from_millis(args.hold_ms),
        duration,
    };
    let address = args.target.concat();
    let endpoint = format!("http://{address}");
    let with_client = |call, runtime| sessions::run_cycles(&endpoint, call, runtime, load);
    let cycles = match args.service {
        Service::Redis => redis::run_cycles(&address, load).await?,
        Service::Etcd => etcd::run_cycles(&args.target, load).await?,
        Service::Stubs => stubs::run_cycles(&endpoint, Renewal::AfterLateGrant, load).await?,
        Service::StubsWithRenew => stubs::run_cycles(&endpoint, Renewal::Always, load).await?,
        Service::Guard => with_client(Call::Guard, SessionRuntime::OwnThread).await?,
        Service::GuardOnSharedRuntime => with_client(Call::Guard, SessionRuntime::Shared).await?,
        Service::Run => with_client(Call::Run, SessionRuntime::OwnThread).await?,
        Service::Handler => with_client(Call::Handler, SessionRuntime::OwnThread).await?,
        Service::Program => program::run_cycles(&args.target, load).await?,
    };
    Ok(writeln!(std::io::stdout(), "{}", cycles.report()?)?)
}
