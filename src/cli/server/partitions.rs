//! The subcommands `partitions` and `move`, which read and change the assignment of keys in the database.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use ticketlock::config::values::{StoreUrl, parse_duration, parse_store};
use ticketlock::service::IdSource;
use ticketlock::store::journal::{Database, DriverError, Journals, Partition};
use ticketlock::store::{etcd, postgres};
use ticketlock_client::Error;
use ticketlock_core::partition::{Assignment, MoveRefusal, PREFIXES_MAX};
use tokio::time::{sleep, timeout};

use super::show_store_warnings;
use crate::cli::exit;
use crate::cli::output::{Format, print_json, print_line, print_message, printable};

/// The interval at which `move` reads the assignment.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The active servers of all partitions know a change of the assignment after this time.
const SPREAD_TIME: Duration = Duration::from_millis(800);
/// The time for reading the keys in use, and the number of them that a message names.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
const KEYS_NAMED_MAX: usize = 10;
/// The longest key that a server accepts by default.
const PREFIX_BYTES_MAX: usize = 512;

#[derive(Debug, clap::Args)]
pub struct PartitionsArgs {
    /// Create a lost assignment again, with these prefixes. All other keys belong to the partition default.
    #[arg(long, value_name = "PREFIX=PARTITION", num_args = 0.., value_parser = parse_owner)]
    recreate: Option<Vec<(String, String)>>,
    #[command(flatten)]
    database: DatabaseArgs,
}

#[derive(Debug, clap::Args)]
struct DatabaseArgs {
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
    this command is ended. If the present owner has no server and no such locks, this command completes it. To cancel a move, move the \
    prefix to the partition that still owns it.\n\n\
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
    database: DatabaseArgs,
}

fn parse_prefix(text: &str) -> Result<String, String> {
    if text.len() > PREFIX_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "must have at most {PREFIX_BYTES_MAX} bytes, and no control characters"
        ));
    }
    Ok(text.to_owned())
}

fn parse_owner(text: &str) -> Result<(String, String), String> {
    let (prefix, partition) = text
        .rsplit_once('=')
        .ok_or("expected PREFIX=PARTITION, such as orders/=orders")?;
    Ok((parse_prefix(prefix)?, partition.to_owned()))
}

pub async fn list(args: PartitionsArgs) -> anyhow::Result<ExitCode> {
    let _log = show_store_warnings()?;
    match &args.database.store {
        StoreUrl::Postgres(url) => list_in(&postgres::database(url)?, &args).await,
        StoreUrl::Etcd(url) => list_in(&etcd::database(url)?, &args).await,
        _ => Err(no_database()),
    }
}

pub async fn move_prefix(args: MoveArgs) -> anyhow::Result<ExitCode> {
    let _log = show_store_warnings()?;
    match &args.database.store {
        StoreUrl::Postgres(url) => move_in(&postgres::database(url)?, &args).await,
        StoreUrl::Etcd(url) => move_in(&etcd::database(url)?, &args).await,
        _ => Err(no_database()),
    }
}

fn no_database() -> anyhow::Error {
    Error::Argument("--store: partitions need postgres://… or etcd://…".to_owned()).into()
}

async fn read(partition: &Partition) -> anyhow::Result<Assignment> {
    let read = partition.read().await.map_err(|error| match error {
        DriverError::Unknown(_) => anyhow::Error::from(error),
        _ => {
            anyhow::Error::from(error).context("found no partitions; they need servers with partition=NAME in --store")
        }
    })?;
    Ok(read.assignment.clone())
}

async fn list_in(database: &Database<impl Journals>, args: &PartitionsArgs) -> anyhow::Result<ExitCode> {
    if let Some(owners) = &args.recreate {
        let owners = owners.iter().cloned().collect();
        database.recreate_assignment(owners, &IdSource::system()).await?;
    }
    let assignment = read(&database.partition()?).await?;
    if args.database.output == Format::Json {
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
        let addresses = assignment.addresses.get(name).filter(|it| !it.is_empty());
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

async fn move_in(database: &Database<impl Journals>, args: &MoveArgs) -> anyhow::Result<ExitCode> {
    let partition = database.partition()?;
    let before = read(&partition).await?;
    let (prefix, target) = (&args.prefix, &args.partition);
    let started = partition.change(|assignment| assignment.start_move(prefix, target));
    let started = started
        .await
        .context("the move may have started: see `ticketlock partitions`")?;
    started.map_err(|refusal| Error::Argument(printable(&describe(refusal, args, &before))))?;
    let owner = || {
        partition
            .known()
            .assignment
            .find(prefix)
            .map(|(_, owner)| owner.clone())
    };
    let moving = || owner().filter(|it| it.moving_to.as_ref() == Some(target));
    let source = moving().map(|it| it.partition);
    if let Some(source) = &source {
        if prefix.is_empty() {
            print_message(
                "the prefix is empty, so this moves all keys that have no longer prefix in `ticketlock partitions`",
            );
        }
        print_message(&format!(
            "waiting until the locks of {prefix:?} in the partition {source} have ended"
        ));
    }
    let moved = async {
        while moving().is_some() {
            sleep(READ_INTERVAL).await;
            // The servers go on when the database responds again.
            let _ = partition.read().await;
        }
    };
    let completing = async {
        tokio::select! {
            biased;
            () = moved => {}
            () = assist(database, &partition, prefix, source.as_deref().unwrap_or_default()) => {}
        }
    };
    let waiting = timeout(args.wait.unwrap_or(Duration::MAX), completing);
    let (completed, ()) = tokio::join!(waiting, check_target(database, args, source.as_deref()));
    if completed.is_err() {
        let keys = blockers(database, &partition, prefix).await.unwrap_or_default();
        print_message(&format!("the move is not complete yet, and goes on{keys}"));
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

/// Warns if no server could grant the keys after the move.
async fn check_target(database: &Database<impl Journals>, args: &MoveArgs, source: Option<&str>) {
    let target = &args.partition;
    if !database.has_active_server(target).await.unwrap_or(false) {
        let way_back = source.map(|it| format!(", or move the prefix to {it} again"));
        print_message(&format!(
            "warning: the partition {target} has no active server, so nobody can lock these keys there. Start one{}",
            way_back.unwrap_or_default()
        ));
    }
}

/// Names the keys for which a move waits, and completes it if its owner has no server. Returns after that.
async fn assist(database: &Database<impl Journals>, partition: &Partition, prefix: &str, source: &str) {
    let mut named = None;
    loop {
        match database.hand_over_without_server(prefix, &IdSource::system()).await {
            // The caller checks the result in the known assignment.
            Ok(true) if partition.read().await.is_ok() => {
                return print_message(&format!(
                    "the partition {source} has no active server, so this command has completed the move"
                ));
            }
            Err(DriverError::Failed(problem)) if named.is_none() => {
                print_message(&format!(
                    "the journal of the partition {source} cannot be read, so start its server: {problem}"
                ));
                named = Some(String::new());
            }
            _ => {}
        }
        sleep(SPREAD_TIME).await;
        if named.is_none() {
            named = blockers(database, partition, prefix).await;
            named.iter().for_each(|keys| {
                print_message(&format!(
                    "the prefix takes no new locks until the move is complete{keys}"
                ))
            });
        }
    }
}

/// Returns the end of a message that names the keys in use, or `None` if there are none, or the database does not respond.
async fn blockers(database: &Database<impl Journals>, partition: &Partition, prefix: &str) -> Option<String> {
    let assignment = partition.known().assignment.clone();
    let (owner, keys) = (
        &assignment.find(prefix)?.1.partition,
        database.keys_in_use(&assignment, prefix),
    );
    let keys = timeout(KEYS_TIMEOUT, keys)
        .await
        .ok()?
        .ok()
        .filter(|it| !it.is_empty())?;
    let mut names: Vec<_> = keys.iter().take(KEYS_NAMED_MAX).map(|key| format!("{key:?}")).collect();
    names.extend(
        keys.len()
            .checked_sub(KEYS_NAMED_MAX)
            .filter(|more| *more > 0)
            .map(|more| format!("and {more} more")),
    );
    Some(printable(&format!(
        ". It waits for {}. `ticketlock show` tells how to free a key, which needs an active server of the partition {owner}. To cancel \
         the move, move the prefix to {owner}",
        names.join(", ")
    )))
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
