//! Runs the simulation for a range of seeds, for example `ticketlock-sim 0..10000`. Each seed runs in its own process, so
//! that its random numbers and clocks depend on nothing but the seed.

use std::io::Write as _;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context as _;
use clap::Parser;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ticketlock_sim::{Report, tally};

/// Runs one simulation for each seed, and checks that the server keeps its guarantees.
#[derive(Debug, Parser)]
struct Args {
    /// A seed, or a range of seeds as A..B. B is excluded.
    seeds: String,
    /// Number of simulations that run in parallel.
    #[arg(long, default_value = "2")]
    jobs: usize,
    /// Run each seed twice, and check that clients observe the same events.
    #[arg(long)]
    twice: bool,
    /// Start no further seeds after a failure.
    #[arg(long)]
    stop: bool,
    /// Run one seed in this process, and print all events.
    #[arg(long, hide = true)]
    here: bool,
}

/// The totals of all seeds.
#[derive(Default)]
struct Totals {
    grants: AtomicU64,
    events: AtomicU64,
    faults: AtomicU64,
    object_grants: AtomicU64,
    stub_grants: AtomicU64,
    failed_seeds: AtomicU64,
    rare_events: [AtomicU64; tally::NAMES.len()],
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let (first, end) = match args.seeds.split_once("..") {
        Some((first, end)) => (first.parse()?, end.parse()?),
        None => {
            let seed: u64 = args
                .seeds
                .parse()
                .context("SEEDS must be a number, or a range as A..B")?;
            (seed, seed + 1)
        }
    };
    if args.here {
        return run_in_this_process(first);
    }
    let (next, totals) = (AtomicU64::new(first), Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end || (args.stop && totals.failed_seeds.load(Ordering::Relaxed) > 0) {
                        return;
                    }
                    if let Err(error) = run_seed(seed, args.twice, &totals) {
                        totals.failed_seeds.fetch_add(1, Ordering::Relaxed);
                        print_message(&format!("seed {seed}: {error:#}"));
                    }
                    if (seed - first) % 100 == 99 {
                        print_message(&format!("{} of {} seeds done", seed - first + 1, end - first));
                    }
                }
            });
        }
    });
    let rare_events = totals
        .rare_events
        .map(AtomicU64::into_inner)
        .into_iter()
        .zip(tally::NAMES);
    let rare_events = Vec::from_iter(rare_events.map(|(count, name)| format!("{count} {name}")));
    writeln!(std::io::stdout(), "{}", rare_events.join(", "))?;

    let [grants, events, faults, object_grants, stub_grants, failed_seeds] = [
        totals.grants,
        totals.events,
        totals.faults,
        totals.object_grants,
        totals.stub_grants,
        totals.failed_seeds,
    ]
    .map(AtomicU64::into_inner);
    writeln!(
        std::io::stdout(),
        "{} seeds ({first}..{end}): {faults} faults, {grants} grants, {object_grants} grants to lock objects, \
         {stub_grants} to stubs, {events} events; {failed_seeds} seeds failed",
        end - first
    )?;
    Ok(if failed_seeds == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn print_message(text: &str) {
    // Errors do not matter, because the exit status contains the result.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Runs a seed in a child process, and adds its counts to the totals.
fn run_seed(seed: u64, twice: bool, totals: &Totals) -> anyhow::Result<()> {
    let output = run_child(seed)?;
    let counts = output
        .lines()
        .next()
        .unwrap_or_default()
        .split(' ')
        .map(str::parse::<u64>);
    let all = [
        &totals.grants,
        &totals.events,
        &totals.faults,
        &totals.object_grants,
        &totals.stub_grants,
    ];
    for (total, count) in all.into_iter().chain(&totals.rare_events).zip(counts) {
        total.fetch_add(count?, Ordering::Relaxed);
    }
    if twice {
        let second = run_child(seed)?;
        let same = output
            .lines()
            .zip(second.lines())
            .take_while(|(one, other)| one == other);
        let same = same.count();
        anyhow::ensure!(
            output == second,
            "two runs of the same seed differ after {same} lines:\n{:?}\n{:?}",
            output.lines().nth(same),
            second.lines().nth(same)
        );
    }
    Ok(())
}

/// Returns the output of a child process that runs this seed.
fn run_child(seed: u64) -> anyhow::Result<String> {
    let mut command = Command::new(std::env::current_exe()?);
    let output = command.args(["--here", &seed.to_string()]).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{errors}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a seed, and prints a line of counts and the trace. All random numbers and clocks of the process are simulated,
/// including those of libraries.
fn run_in_this_process(seed: u64) -> anyhow::Result<ExitCode> {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    let Report {
        grants,
        events,
        faults,
        object_grants,
        stub_grants,
        trace,
        ..
    } = ticketlock_sim::run(seed)?;
    let rare_events = tally::take().map(|count| count.to_string()).join(" ");
    writeln!(
        std::io::stdout(),
        "{grants} {events} {faults} {object_grants} {stub_grants} {rare_events}\n{trace}"
    )?;
    Ok(ExitCode::SUCCESS)
}
