//! The subcommand `ticketlock verify`: uses a server like applications do, and checks that it keeps its guarantees.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use ticketlock::internals::config::values::{parse_positive, parse_ttl};
use ticketlock_client::platform::{BootClock, OsRandom, Random as _};
use ticketlock_client::{Client, Error};
use ticketlock_verify::{CheckReport, Controls, Jobs, LoadClient, Random, Recorder, Worker, Workload};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

use crate::cli::args::connection::{CredentialArgs, builder_for};
use crate::cli::client::{Redirect, Redirects, default_owner, is_moving};
use crate::cli::output::{Format, print_json};
use crate::cli::signals::{ForwardedSignals, exit_code};

/// How often the recorded events are checked. The workers are paused during a check.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// Interval between two checks if the keys are being moved to another partition.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// On average, one in this many operations is a job.
const JOB_ONE_IN: u64 = 40;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:\n  \
    ticketlock verify --against http://127.0.0.1:8476 --for 60s\n  \
    ticketlock verify --for 10m --workers 100 --rate 5000 -o json\n\n\
    Checks mutual exclusion, increasing fencing tokens, FIFO order, that locks last until their leases expire, that \
    acknowledged changes are durable, that retries take effect only once, and that --once and --sequence jobs do not \
    run after a success. During the test, you can kill and restart the server, pause it, cut its connections, or move \
    --prefix to another partition.\n\n\
    Exit status: 0 all guarantees were kept, 1 a violation was found. With `serve --store memory:`, each restart of \
    the server is a violation. Ctrl-C stops the test early and prints the report.")]
pub struct VerifyArgs {
    /// Server URL: http://HOST:PORT or https://HOST:PORT. A comma-separated list is tried in order.
    #[arg(
        long,
        env = "TICKETLOCK_ENDPOINT",
        default_value = "http://127.0.0.1:8476",
        value_delimiter = ',',
        value_name = "URL"
    )]
    pub against: Vec<String>,
    #[command(flatten)]
    pub credentials: CredentialArgs,
    /// Duration of the whole test.
    #[arg(long = "for", value_name = "DURATION", default_value = "60s", value_parser = parse_positive)]
    pub duration: Duration,
    /// Number of concurrent workers.
    #[arg(long, default_value = "32", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub workers: u32,
    /// Number of connections that the workers share. Every fourth connection opens one gRPC stream per lock; the others
    /// multiplex a single stream.
    #[arg(long, default_value = "4", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub connections: u32,
    /// Number of keys per lock mode (exclusive, shared, semaphore). Fewer keys mean more contention.
    #[arg(long, default_value = "16", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub keys: u64,
    /// Maximum requests per second across all workers.
    #[arg(long, default_value = "2000", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub rate: u64,
    /// Lease duration, 100ms to 24h.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_ttl)]
    pub ttl: Duration,
    /// Random seed. Reuse an earlier run's seed to repeat its operations. Default: random.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Prefix for all test keys.
    #[arg(long, default_value = "verify/")]
    pub prefix: String,
    /// Also check freezes, pools and promotions under the prefix. Requires the permissions for these actions, or
    /// running as the server's OS user on its host.
    #[arg(long)]
    pub as_operator: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub output: Format,
}

pub async fn run(args: VerifyArgs) -> anyhow::Result<ExitCode> {
    let seed = args.seed.unwrap_or_else(random_seed);
    print_progress(&format!("seed {seed}"));
    let recorder = Arc::new(Recorder::new(Arc::new(BootClock)));
    let clients = connect_clients(&args, &recorder).await?;
    let mut ended = end_after(args.duration)?;

    // Workers hold a read lock during each request, so that a check can wait until none is in progress.
    let requests_lock = Arc::new(RwLock::new(()));
    let holding = tokio::spawn(hold_locks(
        clients.clone(),
        args.prefix.clone(),
        Arc::clone(&requests_lock),
        ended.clone(),
    ));

    let workload = Arc::new(Workload {
        key_prefix: args.prefix.clone(),
        keys_per_mode: args.keys,
        ttl: args.ttl,
        max_wait_or_hold: Duration::from_millis(20),
        grace: Duration::from_secs(20),
        disconnects_are_recorded: false,
    });
    let interval = Duration::from_secs_f64(f64::from(args.workers) / args.rate as f64);
    let mut workers = JoinSet::new();
    let jobs = Arc::new(Jobs::new(Arc::new(BootClock)));
    for (number, client) in (0..args.workers).zip(clients.iter().cycle()) {
        let seed = seed.wrapping_add(u64::from(number));
        let worker = Worker::new(Arc::clone(client), Arc::clone(&recorder), Arc::clone(&workload), seed);
        let requests_lock = Arc::clone(&requests_lock);
        let ended = ended.clone();
        let jobs = Arc::clone(&jobs);
        let client = Arc::clone(client);
        let workload = Arc::clone(&workload);
        workers.spawn(async move {
            // Invert the seed, so that this generator's sequence differs from the worker's.
            let random = Random::new(!seed);
            let mut ticks = ticks_every(interval);
            while !*ended.borrow() {
                ticks.tick().await;
                let _in_progress = requests_lock.read().await;
                if random.below(JOB_ONE_IN) == 0 {
                    jobs.step(client.client(), &workload.key_prefix, workload.ttl, &random)
                        .await;
                } else {
                    worker.step().await;
                }
            }
        });
    }

    let mut operating = None;
    if args.as_operator
        && let Some(first) = clients.first()
    {
        let operator = act_as_operator(first.client().clone(), workload, ended.clone());
        operating = Some(tokio::spawn(operator));
    }

    let mut total = CheckReport::default();
    while timeout(CHECK_EVERY, ended.wait_for(|ended| *ended)).await.is_err() {
        let _no_requests = requests_lock.write().await;
        // The history is incomplete, because the long-lived holders of `hold_locks` may have a request in flight.
        let is_complete = false;
        total.add(print_violations(recorder.check_and_reset(is_complete)));
        total.add(print_violations(jobs.take_report()));
    }

    while let Some(done) = workers.join_next().await {
        done?;
    }
    holding.await??;
    if let Some(operating) = operating {
        total.add(operating.await??);
    }

    let is_complete = true;
    total.add(print_violations(recorder.check_and_reset(is_complete)));
    total.add(print_violations(jobs.take_report()));

    for client in &clients {
        client.client().flush().await;
    }
    print_result(&args, &total, seed, recorder.now())
}

/// Checks freezes, pools and promotions until the test ends. It ignores `--seed`, because each test run needs fresh
/// keys.
async fn act_as_operator(
    client: Client,
    workload: Arc<Workload>,
    ended: watch::Receiver<bool>,
) -> anyhow::Result<CheckReport> {
    let controls = Controls::new(Arc::new(BootClock));
    let random = Random::new(random_seed());
    let prefix = &workload.key_prefix;
    let mut total = CheckReport::default();
    let mut last_error = None;

    loop {
        if let Err(error) = controls.step(&client, prefix, workload.ttl, &random).await {
            last_error = Some(error);
            sleep(PROBE_EVERY).await;
        }
        total.add(print_violations(controls.take_report()));
        if *ended.borrow() {
            break;
        }
    }

    if total.grants == 0
        && let Some(error) = last_error
    {
        return Err(anyhow::Error::from(error).context("the --as-operator checks could not run"));
    }

    if let Err(error) = Controls::remove_pools(&client, prefix).await {
        print_progress(&format!(
            "failed to remove the test pools under {prefix}control/: {error}"
        ));
    }
    Ok(total)
}

/// Holds one lock with each client until the test has ended. If the keys are moved to another partition, releases these
/// locks, and lets the clients follow.
async fn hold_locks(
    clients: Vec<Arc<LoadClient>>,
    prefix: String,
    requests_lock: Arc<RwLock<()>>,
    mut ended: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut holders = JoinSet::new();
    for prober in clients.iter().cycle() {
        let pause = if holders.is_empty() {
            PROBE_EVERY / 10
        } else {
            PROBE_EVERY
        };
        // A lock request whose error shows whether the keys are being moved to another partition.
        let probe = async {
            sleep(pause).await;
            let request = prober.client().try_lock(format!("{prefix}probe"));
            request.ttl(PROBE_EVERY).await
        };
        let error = tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => Some(Error::Closed),
            probed = probe => probed.err(),
        };

        let has_ended = matches!(error, Some(Error::Closed));
        let is_moved = |error: &Error| is_moving(error) || error.reason() == "WRONG_PARTITION";
        if has_ended || error.as_ref().is_some_and(is_moved) {
            for client in clients.iter().take(holders.len()) {
                client.stop();
            }
            std::mem::take(&mut holders).join_all().await;
        } else if holders.is_empty() {
            for (number, client) in clients.iter().cloned().enumerate() {
                let key = format!("{prefix}held/{number}").into();
                holders.spawn(async move { client.hold_lock(&key).await });
            }
        }
        if has_ended {
            break;
        }

        if let Some(error) = error
            && let Some(Redirect { endpoints, .. }) = Redirects::default().follow(&error)
        {
            // Wait for in-flight requests before switching endpoints. A retried unlock must not reach a partition that
            // has never seen its fencing token.
            let _no_requests = requests_lock.write().await;
            print_progress(&format!(
                "the keys moved to another partition; continuing at {}",
                endpoints.join(",")
            ));
            for client in &clients {
                client.client().set_endpoints(&endpoints)?;
            }
        }
    }
    Ok(())
}

async fn connect_clients(args: &VerifyArgs, recorder: &Arc<Recorder>) -> anyhow::Result<Vec<Arc<LoadClient>>> {
    let mut clients = Vec::new();
    for number in 0..args.connections {
        let builder = builder_for(&args.against);
        let client = args
            .credentials
            .apply(builder)?
            .owner(format!("{}/verify-{number}", default_owner()))
            .plain_streams(number % 4 == 3)
            .connect()
            .await?;
        clients.push(LoadClient::new(number, client, Arc::clone(recorder)));
    }
    Ok(clients)
}

/// Returns a flag that becomes true after `duration` or the first termination signal. A signal after that exits the
/// process.
fn end_after(duration: Duration) -> anyhow::Result<watch::Receiver<bool>> {
    let mut signals = ForwardedSignals::listen()?;
    let (sender, ended) = watch::channel(false);
    tokio::spawn(async move {
        let _ = timeout(duration, signals.next_termination()).await;
        sender.send_replace(true);
        let signal = signals.next_termination().await;
        std::process::exit(exit_code(signal).into());
    });
    Ok(ended)
}

fn ticks_every(pause: Duration) -> Interval {
    let mut ticks = interval(pause);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

fn random_seed() -> u64 {
    let mut seed = [0; 8];
    OsRandom.fill(&mut seed);
    u64::from_le_bytes(seed)
}

/// Prints violations during the run, so that users who disturb the server see the effect immediately.
fn print_violations(report: CheckReport) -> CheckReport {
    for found in &report.violations {
        print_progress(&format!(
            "{}; preceding events for this key:\n{}",
            found.violation, found.preceding_events
        ));
    }
    report
}

fn print_progress(text: &str) {
    // Ignore errors: the test continues if nobody reads its progress.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

fn print_result(args: &VerifyArgs, total: &CheckReport, seed: u64, elapsed: Duration) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        total.grants > 0,
        "no lock was granted during the test, so nothing was checked"
    );

    let mut stdout = std::io::stdout().lock();
    let violations = total.violations.len();
    if args.output == Format::Json {
        let texts: Vec<String> = total
            .violations
            .iter()
            .map(|found| found.violation.to_string())
            .collect();
        let object = json!({
            "seed": seed, "seconds": elapsed.as_secs_f64(), "events": total.events, "grants": total.grants,
            "outcome_unknown": total.interruptions, "violations": texts,
        });
        print_json(&object)?;
    } else {
        writeln!(
            stdout,
            "{} grants, {} events, {} requests with an unknown result: {violations} violations",
            total.grants, total.events, total.interruptions
        )?;
    }

    Ok(if violations == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
