//! The subcommands `partitions` and `move`, which read and change the assignment of keys in the database.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use ticketlock::store::journal::{DriverError, Partition};
use ticketlock::store::{etcd, postgres};
use ticketlock_client::Error;
use ticketlock_core::partition::{Assignment, MoveRefusal, PREFIXES_MAX};
use tokio::time::{sleep, timeout};

use crate::cli::args::values::{StoreUrl, parse_duration, parse_store};
use crate::cli::exit;
use crate::cli::output::{Format, print_json, print_line, print_message, printable};

/// The interval at which `move` reads the assignment.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The active servers of all partitions know a change of the assignment after this time.
const SPREAD_TIME: Duration = Duration::from_millis(800);
/// The longest key that a server accepts by default.
const PREFIX_BYTES_MAX: usize = 512;

#[derive(Debug, clap::Args)]
pub struct PartitionsArgs {
    /// The database, as in `serve --store` of any partition.
    #[arg(long, env = "TICKETLOCK_STORE", hide_env_values = true, value_name = "URL", value_parser = parse_store)]
    store: StoreUrl,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The keys take no new locks until their holders and waiting clients have finished. The servers complete the move, also if \
    this command is ended. To cancel it, move the prefix to the partition that still owns it.\n\n\
    Exit status: 0 moved, 75 not finished in time, 64 refused, 1 another error."
)]
pub struct MoveArgs {
    /// Start of the keys, such as orders/. Keys with a longer prefix in `ticketlock partitions` stay where they are.
    #[arg(value_parser = parse_prefix)]
    prefix: String,
    /// Name of the new owner, as in the parameter partition= of its servers.
    partition: String,
    /// Maximum time to wait until the move is complete. Default: no limit.
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    database: PartitionsArgs,
}

fn parse_prefix(text: &str) -> Result<String, String> {
    if text.len() > PREFIX_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "must have at most {PREFIX_BYTES_MAX} bytes, and no control characters"
        ));
    }
    Ok(text.to_owned())
}

/// Returns the assignment in a database, and a way to change it.
async fn open(store: &StoreUrl) -> anyhow::Result<(Partition, Assignment)> {
    let partition = match store {
        StoreUrl::Postgres(url) => postgres::partition(url)?,
        StoreUrl::Etcd(url) => etcd::partition(url)?,
        _ => Err(Error::Argument(
            "--store: partitions need postgres://… or etcd://…".to_owned(),
        ))?,
    };
    let read = partition.read().await.map_err(|error| match error {
        DriverError::Unknown(_) => anyhow::Error::from(error),
        _ => {
            anyhow::Error::from(error).context("found no partitions; they need servers with partition=NAME in --store")
        }
    })?;
    Ok((partition, read.assignment.clone()))
}

pub async fn list(args: PartitionsArgs) -> anyhow::Result<ExitCode> {
    let (_, assignment) = open(&args.store).await?;
    if args.output == Format::Json {
        let prefixes = assignment.prefixes.iter();
        let prefixes = prefixes
            .map(|(prefix, it)| json!({ "prefix": prefix, "partition": it.partition, "moving_to": it.moving_to }));
        print_json(&json!({ "prefixes": prefixes.collect::<Vec<_>>(), "endpoints": assignment.addresses }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut names: Vec<_> = assignment.prefixes.values().map(|it| &it.partition).collect();
    names.extend(assignment.addresses.keys());
    names.sort_unstable();
    names.dedup();
    let mut stdout = std::io::stdout().lock();
    for name in names {
        let addresses = assignment.addresses.get(name);
        let addresses = addresses.map_or(format!("(no server has partition={name} yet)"), |it| it.join(","));
        writeln!(stdout, "{}", printable(&format!("{name} {addresses}")))?;
        for (prefix, owner) in assignment.prefixes.iter().filter(|(_, it)| it.partition == *name) {
            let keys = if prefix.is_empty() { "(all other keys)" } else { prefix };
            let moving = owner.moving_to.as_ref().map(|target| format!(" (moving to {target})"));
            writeln!(
                stdout,
                "  {}",
                printable(&format!("{keys}{}", moving.unwrap_or_default()))
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn move_prefix(args: MoveArgs) -> anyhow::Result<ExitCode> {
    let (partition, before) = open(&args.database.store).await?;
    let (prefix, target) = (&args.prefix, &args.partition);
    let started = partition.change(|assignment| assignment.start_move(prefix, target));
    let started = started
        .await
        .context("the move may have started: see `ticketlock partitions`")?;
    started.map_err(|refusal| Error::Argument(printable(&describe(refusal, &args, &before))))?;
    let owner = || {
        partition
            .known()
            .assignment
            .find(prefix)
            .map(|(_, owner)| owner.clone())
    };
    let moving = || owner().filter(|it| it.moving_to.as_ref() == Some(target));
    if let Some(source) = moving().map(|it| it.partition) {
        print_message(&format!(
            "waiting until the locks of {prefix:?} in the partition {source} have ended; `ticketlock ls` shows them. \
             Its active server completes the move, so it must be running with partition={source}"
        ));
    }
    let moved = async {
        while moving().is_some() {
            sleep(READ_INTERVAL).await;
            // The servers go on when the database responds again.
            let _ = partition.read().await;
        }
    };
    if timeout(args.wait.unwrap_or(Duration::MAX), moved).await.is_err() {
        print_message("the move is not complete yet, and goes on");
        return Ok(ExitCode::from(exit::NOT_ACQUIRED));
    }
    let is_moved = owner().is_some_and(|it| it.partition == *target);
    anyhow::ensure!(
        is_moved,
        "somebody has cancelled or changed the move: see `ticketlock partitions`"
    );
    sleep(SPREAD_TIME).await;
    match args.database.output {
        Format::Table => print_line(&format!("{prefix:?} belongs to the partition {target}"))?,
        Format::Json => print_json(&json!({ "prefix": prefix, "partition": target }))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(refusal: MoveRefusal, args: &MoveArgs, assignment: &Assignment) -> String {
    let names: Vec<_> = assignment.addresses.keys().map(String::as_str).collect();
    let found = assignment.find(&args.prefix);
    let (shorter, owner) = found.map_or(("", ""), |(prefix, owner)| (prefix, &owner.partition));
    match refusal {
        MoveRefusal::UnknownTarget => format!(
            "there is no partition {:?}, only {}; start a server with this name as partition= in --store first",
            args.partition,
            names.join(", ")
        ),
        MoveRefusal::UnknownOwner => {
            format!(
                "the keys belong to the partition {owner}; start its servers with partition={owner} in --store first"
            )
        }
        MoveRefusal::InsideOfMove => format!("the keys are being moved with {shorter:?}; wait until that is complete"),
        _ => {
            format!("the limit of {PREFIXES_MAX} prefixes is reached; move one back to the owner of its shorter prefix")
        }
    }
}
