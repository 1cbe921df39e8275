//! The subcommands `partitions` and `move`, which read and change the assignment of keys in the database.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use serde_json::json;
use ticketlock::internals::config::values::{StoreUrl, parse_duration, parse_store};
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::journal::{Database, DriverError, Journals, Partition};
use ticketlock::internals::store::{etcd, postgres};
use ticketlock_client::Error;
use ticketlock_core::control::Freeze;
use ticketlock_core::partition::{Assignment, MoveRefusal, PREFIXES_MAX};
use tokio::time::{sleep, timeout};

use super::show_store_warnings;
use crate::cli::args::literal::LiteralArg;
use crate::cli::exit;
use crate::cli::output::{
    Format, commands, or_operator, print_json, print_line, print_message, printable, quoted_name, time_text,
};

/// The interval at which `move` reads the assignment.
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The time within which the active servers of all partitions learn of a change to the assignment.
const SPREAD_TIME: Duration = Duration::from_millis(800);
/// The timeout for reading the keys that block a move, and the maximum number of keys listed in a message.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
const KEYS_NAMED_MAX: usize = 10;
/// The longest key that a server accepts by default.
const PREFIX_BYTES_MAX: usize = 512;

#[derive(Debug, clap::Args)]
pub struct PartitionsArgs {
    /// Rebuild a lost prefix-to-partition assignment from these entries. All other keys go to the `default` partition.
    #[arg(long, value_name = "PREFIX=PARTITION", num_args = 0.., value_parser = parse_owner)]
    recreate: Option<Vec<(String, String)>>,
    #[command(flatten)]
    literal: LiteralArg,
    #[command(flatten)]
    database: DatabaseArgs,
}

#[derive(Debug, clap::Args)]
struct DatabaseArgs {
    /// Database URL, as passed to `serve --store` for any partition.
    #[arg(long, env = "TICKETLOCK_STORE", hide_env_values = true, value_name = "URL", value_parser = parse_store)]
    store: StoreUrl,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "New lock requests under the prefix are rejected until no holders or waiters remain under it. The \
    servers complete the move even if this command is interrupted. If the source partition has no server and no locks \
    under the prefix, this command completes the move itself. To cancel a move, move the prefix back to the source \
    partition.\n\n\
    Exit status: 0 moved, 75 timed out, 64 rejected, 1 other error."
)]
pub struct MoveArgs {
    /// Key prefix to move, such as orders/. Keys under a longer prefix listed by `ticketlock partitions` are not moved.
    #[arg(value_parser = parse_prefix)]
    prefix: String,
    /// Destination partition, as named by partition= in its servers' store URL.
    partition: String,
    /// Maximum time to wait until the move is complete. Default: no limit.
    #[arg(short, long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    literal: LiteralArg,
    #[command(flatten)]
    database: DatabaseArgs,
}

fn parse_prefix(text: &str) -> Result<String, String> {
    if text.len() > PREFIX_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "must be at most {PREFIX_BYTES_MAX} bytes long and contain no control characters"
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
    for (prefix, _) in args.recreate.iter().flatten() {
        args.literal.check_prefix(prefix)?;
    }
    let _log = show_store_warnings()?;
    match &args.database.store {
        StoreUrl::Postgres(url) => list_in(&postgres::database(url)?, &args).await,
        StoreUrl::Etcd(url) => list_in(&etcd::database(url)?, &args).await,
        _ => Err(no_database()),
    }
}

pub async fn move_prefix(args: MoveArgs) -> anyhow::Result<ExitCode> {
    args.literal.check_prefix(&args.prefix)?;
    let _log = show_store_warnings()?;
    match &args.database.store {
        StoreUrl::Postgres(url) => move_in(&postgres::database(url)?, &args).await,
        StoreUrl::Etcd(url) => move_in(&etcd::database(url)?, &args).await,
        _ => Err(no_database()),
    }
}

fn no_database() -> anyhow::Error {
    Error::Argument("--store: partitions require a postgres://… or etcd://… store".to_owned()).into()
}

/// Reads the current assignment from the database. If the database responds with an error, adds a hint at the usual
/// cause.
async fn read(partition: &Partition) -> anyhow::Result<Assignment> {
    match partition.read().await {
        Ok(latest) => Ok(latest.assignment.clone()),
        Err(error @ DriverError::Unknown(_)) => Err(error.into()),
        Err(error) => Err(error)
            .context("no partitions found; to create one, start a server with partition=NAME in its --store URL"),
    }
}

async fn list_in(database: &Database<impl Journals>, args: &PartitionsArgs) -> anyhow::Result<ExitCode> {
    if let Some(owners) = &args.recreate {
        let owners = owners.iter().cloned().collect();
        database.recreate_assignment(owners, &IdSource::system()).await?;
    }

    let assignment = read(&database.partition()?).await?;
    if args.database.output == Format::Json {
        let mut prefixes = Vec::new();
        for (prefix, owner) in &assignment.prefixes {
            prefixes.push(json!({ "prefix": prefix, "partition": owner.partition, "moving_to": owner.moving_to }));
        }
        print_json(&json!({ "prefixes": prefixes, "endpoints": assignment.addresses }))?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut names: Vec<_> = assignment.prefixes.values().map(|owner| &owner.partition).collect();
    names.extend(assignment.addresses.keys());
    names.sort_unstable();
    names.dedup();

    let mut stdout = std::io::stdout().lock();
    for name in names {
        let addresses = match assignment.addresses.get(name) {
            Some(addresses) if !addresses.is_empty() => addresses.join(","),
            _ => format!("(no server has partition={name} yet)"),
        };
        writeln!(stdout, "{}", printable(&format!("{name} {addresses}")))?;
        for (prefix, owner) in assignment.prefixes.iter().filter(|(_, owner)| owner.partition == *name) {
            let keys = if prefix.is_empty() { "(all other keys)" } else { prefix };
            let line = match &owner.moving_to {
                Some(target) => format!("{keys} (moving to {target})"),
                None => keys.to_owned(),
            };
            writeln!(stdout, "  {}", printable(&line))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts to move a prefix to another partition, and waits until the move is complete or `--wait` has passed.
async fn move_in(database: &Database<impl Journals>, args: &MoveArgs) -> anyhow::Result<ExitCode> {
    let partition = database.partition()?;
    let before = read(&partition).await?;
    let prefix = &args.prefix;
    let target = &args.partition;

    let started = partition
        .change(|assignment| assignment.start_move(prefix, target))
        .await
        .context("the move may or may not have started; check with `ticketlock partitions`")?;
    if let Err(refusal) = started {
        let problem = describe(refusal, args, &before);
        return Err(Error::Argument(printable(&problem)).into());
    }

    // Both closures use the cached assignment from the latest read.
    let known_owner = || {
        partition
            .known()
            .assignment
            .find(prefix)
            .map(|(_, owner)| owner.clone())
    };
    let moving_from = || match known_owner() {
        Some(owner) if owner.moving_to.as_ref() == Some(target) => Some(owner.partition),
        _ => None,
    };

    let source = moving_from();
    if let Some(source) = &source {
        if prefix.is_empty() {
            print_message(
                "the prefix is empty, so this moves every key that does not match a longer prefix in `ticketlock \
                 partitions`",
            );
        }
        print_message(&format!(
            "waiting for the holders and waiters under {} in partition {source} to finish",
            quoted_name(prefix)
        ));
    }

    let moved = async {
        while moving_from().is_some() {
            sleep(READ_INTERVAL).await;
            // Ignore errors: the servers continue the move once the database responds again.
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
        print_message(&format!(
            "timed out waiting for the move, which is still in progress{keys}"
        ));
        return Ok(ExitCode::from(exit::NOT_ACQUIRED));
    }
    let is_moved = known_owner().is_some_and(|owner| owner.partition == *target);
    anyhow::ensure!(
        is_moved,
        "someone else cancelled or changed the move; check with `ticketlock partitions`"
    );

    sleep(SPREAD_TIME).await;
    match args.database.output {
        Format::Table => print_line(&format!("{} is assigned to partition {target}", quoted_name(prefix)))?,
        Format::Json => print_json(&json!({ "prefix": prefix, "partition": target }))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Warns if the destination partition has no active server to grant the keys after the move.
async fn check_target(database: &Database<impl Journals>, args: &MoveArgs, source: Option<&str>) {
    let target = &args.partition;
    if !database.has_active_server(target).await.unwrap_or(false) {
        let way_back = source.map(|source| format!(", or move the prefix back to {source}"));
        print_message(&format!(
            "warning: partition {target} has no active server, so these keys cannot be locked after the move. Start a \
             server for it{}",
            way_back.unwrap_or_default()
        ));
    }
}

/// Tries to complete the move itself, which is possible if the `source` partition has no active server and no ticket
/// under the prefix. Returns only if that succeeds. Meanwhile, prints once what is blocking the move.
async fn assist(database: &Database<impl Journals>, partition: &Partition, prefix: &str, source: &str) {
    let mut has_explained = false;
    loop {
        match database.hand_over_without_server(prefix, &IdSource::system()).await {
            // Refresh the cached assignment before returning, because the caller checks the result there.
            Ok(true) if partition.read().await.is_ok() => {
                return print_message(&format!(
                    "partition {source} has no active server, so this command completed the move itself"
                ));
            }
            Err(DriverError::Failed(problem)) if !has_explained => {
                print_message(&format!(
                    "cannot use the journal of partition {source}: {problem}; start that partition's server to \
                     complete the move"
                ));
                has_explained = true;
            }
            _ => {}
        }

        sleep(SPREAD_TIME).await;
        if !has_explained && let Some(keys) = blockers(database, partition, prefix).await {
            print_message(&format!(
                "new lock requests under the prefix are rejected until the move is complete{keys}"
            ));
            has_explained = true;
        }
    }
}

/// Returns a message suffix that lists the keys in use under the prefix, and their freezes. Returns `None` if no key is
/// in use or the database does not respond.
async fn blockers(database: &Database<impl Journals>, partition: &Partition, prefix: &str) -> Option<String> {
    let assignment = partition.known().assignment.clone();
    let (_, owner) = assignment.find(prefix)?;
    let owner = &owner.partition;
    let keys = match timeout(KEYS_TIMEOUT, database.keys_in_use(&assignment, prefix)).await {
        Ok(Ok(keys)) if !keys.is_empty() => keys,
        _ => return None,
    };

    let mut names: Vec<_> = keys.iter().take(KEYS_NAMED_MAX).map(|key| quoted_name(key)).collect();
    if keys.len() > KEYS_NAMED_MAX {
        names.push(format!("and {} more", keys.len() - KEYS_NAMED_MAX));
    }
    let mut text = printable(&format!(
        ". Keys still in use: {}. Run `ticketlock show KEY` to see how to free a key, which requires an active server \
         in partition {owner}. To cancel the move, move the prefix back to {owner}",
        names.join(", ")
    ));

    if let Ok(Ok(freezes)) = timeout(KEYS_TIMEOUT, database.freezes_of(&assignment, prefix, &keys)).await {
        let endpoints = assignment.addresses.get(owner).map(|addresses| addresses.join(","));
        for freeze in freezes.iter().take(KEYS_NAMED_MAX) {
            text += &format!(
                "\n  {}",
                describe_freeze_in_the_way(freeze, endpoints.as_deref().unwrap_or("URL"))
            );
        }
    }
    Some(text)
}

/// Describes a freeze that blocks the move, with the command that lifts it on the servers at `endpoints`.
fn describe_freeze_in_the_way(freeze: &Freeze, endpoints: &str) -> String {
    let until = SystemTime::UNIX_EPOCH + freeze.unix_end();
    printable(&format!(
        "{} is frozen by {} until {}: {}. Waiters on these keys block the move until the freeze expires. Cancel the \
        waiters with `ticketlock cancel`, or thaw the keys to let the waiters run: {}",
        quoted_name(&freeze.scope.prefix),
        or_operator(&freeze.notice.by),
        time_text(until),
        freeze.notice.reason,
        commands::thaw(&freeze.scope.prefix, freeze.scope.is_exact, &freeze.id(), endpoints)
    ))
}

/// Explains why a move was refused, and what the operator can do.
fn describe(refusal: MoveRefusal, args: &MoveArgs, assignment: &Assignment) -> String {
    let names: Vec<_> = assignment.addresses.keys().map(String::as_str).collect();
    let (shorter, owner) = match assignment.find(&args.prefix) {
        Some((prefix, owner)) => (prefix, owner.partition.as_str()),
        None => ("", ""),
    };

    match refusal {
        MoveRefusal::UnknownTarget => format!(
            "partition {:?} does not exist (known partitions: {}); first start a server with partition= set to this \
             name in its --store URL",
            args.partition,
            names.join(", ")
        ),
        MoveRefusal::UnknownOwner => {
            format!(
                "the keys are assigned to partition {owner}, but no server has been started with partition={owner} \
                 in its --store URL; start that partition's servers with this parameter first"
            )
        }
        MoveRefusal::InsideOfMove => {
            format!("these keys are already being moved as part of prefix {shorter:?}; wait for that move to complete")
        }
        _ => {
            format!(
                "the limit of {PREFIXES_MAX} assigned prefixes has been reached; to make room, move a prefix back to \
                 the partition of its parent prefix"
            )
        }
    }
}
