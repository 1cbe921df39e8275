//! The subcommands `freeze`, `thaw` and `freezes`.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock::internals::config::values::parse_positive;
use ticketlock_client::{Client, Freeze, FreezeScope, Thawed};

use super::action::{confirm, print_result};
use super::partitions::{PartitionArgs, PartitionResults};
use super::{followers, freeze_report, overtaken};
use crate::cli::args::connection::ServerArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::literal::LiteralArg;
use crate::cli::args::local_time::{local_text, now, parse_time};
use crate::cli::client::connect_without_owner;
use crate::cli::exit;
use crate::cli::output::json::{detailed_info_json, freeze_json};
use crate::cli::output::{
    Format, commands, counted, describe_freeze, header, print_json, print_message, print_scope, printable, scope_text,
    shown_key, table, time_text, with_field,
};

/// The longest freeze that the server accepts.
const DURATION_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The server's response to a thaw lists at most this many remaining freezes.
const LISTED_MAX: u64 = 20;

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct ScopeArgs {
    /// Key prefix, such as `deploy/`. The keys need not exist yet.
    #[arg(value_parser = parse_prefix, add = ArgValueCompleter::new(complete_keys))]
    prefix: Option<String>,
    /// Match this exact key instead of a prefix.
    #[arg(long, add = ArgValueCompleter::new(complete_keys))]
    key: Option<String>,
    /// Match all keys.
    #[arg(long)]
    all: bool,
}

impl ScopeArgs {
    fn into_scope(self) -> FreezeScope {
        match self.key {
            Some(key) => FreezeScope::Key(key),
            // With `--all`, the prefix is empty.
            None => FreezeScope::Prefix(self.prefix.unwrap_or_default()),
        }
    }
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err(
            "the prefix is empty; if it comes from a variable, check that the variable is set. To match all keys, use \
             --all",
        ),
        text => Ok(text.to_owned()),
    }
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct EndArgs {
    /// Duration of the freeze, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Option<Duration>,
    /// Expiry time, within 30 days: 2030-12-24 (the start of that day), 18:00 (today) or "2030-12-24 18:00". Times are
    /// local unless they have an offset, as in 2030-12-24T18:00+01:00.
    #[arg(long, value_name = "TIME", value_parser = parse_end)]
    until: Option<SystemTime>,
}

impl EndArgs {
    fn time_left(&self) -> Duration {
        match self.until {
            Some(end) => end.duration_since(now()).unwrap_or_default(),
            None => self.duration.unwrap_or_default(),
        }
    }
}

fn parse_end(text: &str) -> Result<SystemTime, String> {
    let end = parse_time(text)?;
    let shown = local_text(end);
    match end.duration_since(now()) {
        Ok(left) if left > DURATION_MAX => Err(format!(
            "{shown} is more than 30 days from now; choose an earlier time and extend the freeze later"
        )),
        Ok(left) if !left.is_zero() => Ok(end),
        _ => Err(format!(
            "{shown} is in the past; a date without a time means the start of that day, and a time without a date \
             means today"
        )),
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    ticketlock freeze deploy/ --at-least --for 3d --reason \"release 4.2\"\n  \
    ticketlock freeze deploy/ --at-least --until 18:00 --reason incident\n\n\
    Holders keep their locks, and waiters keep their queue positions. A running job that requests another frozen key \
    also waits; use `ticketlock promote` to let it through. A key is frozen while any freeze covers it. Repeating the \
    command with the same keys, --owner and --reason updates your freeze, but is rejected if it would expire earlier. \
    Other freezes never change.\n\n\
    Exit status: 0 frozen, 64 rejected or outlasted (see --shorten), 69 server or partition unavailable.")]
pub struct FreezeArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    end: EndArgs,
    /// If your freeze with the same keys and reason expires later, keep it instead of failing.
    #[arg(long, conflicts_with = "shorten")]
    at_least: bool,
    /// Update your freeze with the same keys and reason even if it then expires earlier. The command fails afterwards if
    /// another freeze of the same keys outlasts it.
    #[arg(long)]
    shorten: bool,
    #[command(flatten)]
    literal: LiteralArg,
    /// Reason, shown to waiting clients and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub target: PartitionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --id, the command lifts your only freeze of exactly these keys. If you have none or \
    several, it changes nothing and lists the candidates. A freeze is yours if it was set with the same --owner, so \
    scripts that freeze and thaw on different hosts must pass that option.\n\n\
    On a terminal, the command asks for confirmation if it would let older requests overwrite a promoted one.\n\n\
    Exit status: 0 thawed (other freezes may remain), 64 an ID is required, 75 there is no such freeze, 69 server or \
    partition unavailable."
)]
pub struct ThawArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Lift the freeze with this ID, even if another operator set it. `ticketlock freezes` lists the IDs.
    #[arg(long)]
    id: Option<String>,
    /// Reason to record in the audit log.
    #[arg(long, default_value = "")]
    reason: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub target: PartitionArgs,
}

#[derive(Debug, clap::Args)]
pub struct FreezesArgs {
    /// List only freezes that overlap this key prefix. Default: all freezes.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    prefix: String,
    #[command(flatten)]
    literal: LiteralArg,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

pub async fn freeze(args: FreezeArgs) -> anyhow::Result<ExitCode> {
    let scope = args.scope.into_scope();
    match &scope {
        FreezeScope::Key(key) => args
            .literal
            .check_key(key, "To freeze all keys with a prefix, omit --key and any *")?,
        // The server rejects this prefix, so the error must not suggest `--literal`.
        prefix if prefix.text().ends_with('*') => {}
        prefix => args.literal.check_prefix(prefix.text())?,
    }

    let act = async |client: &Client| {
        let duration = args.end.time_left();
        let (reason, by) = (&args.reason, client.owner());
        if args.at_least {
            client.freeze_at_least(&scope, duration, reason, by).await
        } else if args.shorten {
            client.shorten_freeze(&scope, duration, reason, by).await
        } else {
            client.freeze(&scope, duration, reason, by).await
        }
    };
    let results = args.target.run(&scope, act, |frozen| frozen.scope.clone()).await?;
    report_missed(&results, "may NOT be frozen as requested");

    let code = results.failure_code.unwrap_or(0);
    let Some(frozen) = results.succeeded.into_iter().reduce(freeze_report::merge) else {
        return Ok(ExitCode::from(code));
    };
    for note in freeze_report::notes(&frozen) {
        print_message(&note);
    }

    let message = qualified(freeze_report::summary(&frozen), &results.missed);
    let object = with_field(freeze_report::json(&frozen), "other_partitions", Some(results.missed));
    print_result(args.output, &scope_text(&scope), &message, &object, code)
}

pub async fn thaw(args: ThawArgs) -> anyhow::Result<ExitCode> {
    let scope = args.scope.into_scope();
    if !args.yes && std::io::stdin().is_terminal() && !confirm_thaw(&args.target, &scope).await? {
        print_message("nothing was changed");
        return Ok(ExitCode::FAILURE);
    }

    let act = async |client: &Client| match &args.id {
        Some(id) => client.thaw_by_id(&scope, id, &args.reason, client.owner()).await,
        None => client.thaw(&scope, &args.reason, client.owner()).await,
    };
    let mut results = args.target.run(&scope, act, |thawed| thawed.scope.clone()).await?;
    report_missed(&results, "may still be frozen");
    for (partition, id) in copies_with_other_ids(&results.succeeded) {
        print_message(&printable(&format!(
            "partition {partition} is still frozen for the same reason; to lift that freeze too, pass --id {id}"
        )));
        results.missed.push(partition);
        results.failure_code.get_or_insert(exit::NOT_ACQUIRED);
    }

    let Some(thawed) = results.succeeded.into_iter().reduce(merge_thaws) else {
        return Ok(ExitCode::from(results.failure_code.unwrap_or(1)));
    };
    for other in &thawed.remaining {
        print_message(&freeze_report::describe_other(other, "still"));
    }

    let object = json!({
        "prefix": scope.text(),
        "thawed": thawed.was_frozen,
        "ended": Vec::from_iter(thawed.ended.iter().map(freeze_json)),
        "remaining": Vec::from_iter(thawed.remaining.iter().map(freeze_json)),
        "other_partitions": results.missed,
        "waiters_total": thawed.waiters_total,
        "keys_total": thawed.keys_total,
        "queues": Vec::from_iter(thawed.queues.iter().map(detailed_info_json)),
    });
    let (message, code) = match thawed.was_frozen {
        true => (qualified(describe_thaw(&thawed), &results.missed), 0),
        false => (
            describe_missing_freeze(&scope, args.id.as_deref(), &thawed),
            exit::NOT_ACQUIRED,
        ),
    };
    let code = results.failure_code.unwrap_or(code);
    let code = print_result(args.output, &scope_text(&scope), &message, &object, code)?;
    if args.output == Format::Table {
        for freeze in &thawed.ended {
            print_message(&format!("previously {}", describe_freeze(freeze)));
        }
        report_queues(&thawed);
    }
    Ok(code)
}

/// Returns the partitions in which a thaw has lifted nothing although they have a freeze like the one that it lifted
/// elsewhere, with that freeze's ID. IDs differ if the operator had another name there.
fn copies_with_other_ids(results: &[Thawed]) -> Vec<(String, String)> {
    let is_copy = |freeze: &&Freeze| {
        let mut ended = results.iter().flat_map(|thawed| &thawed.ended);
        ended.any(|ended| ended.scope == freeze.scope && ended.reason == freeze.reason)
    };
    let unchanged = results.iter().filter(|thawed| !thawed.was_frozen);
    let copies = unchanged.filter_map(|thawed| {
        let copy = thawed.remaining.iter().find(is_copy)?;
        Some((thawed.scope.as_ref()?.partition.clone(), copy.id.clone()))
    });
    copies.collect()
}

/// Asks for confirmation if the thaw would let older requests overwrite a hotfix. An operator who may not inspect the
/// keys is not asked.
async fn confirm_thaw(target: &PartitionArgs, scope: &FreezeScope) -> anyhow::Result<bool> {
    let mut risks = Vec::new();
    for client in target.readers(scope).await {
        risks.extend(overtaken::describe(&client, scope).await.unwrap_or_default());
    }
    for risk in &risks {
        print_message(&printable(risk));
    }
    Ok(risks.is_empty() || confirm("To keep a hotfix, cancel those requests or freeze the key. Thaw anyway?")?)
}

/// Adds the result from another partition.
fn merge_thaws(mut all: Thawed, other: Thawed) -> Thawed {
    all.was_frozen |= other.was_frozen;
    freeze_report::add_distinct(&mut all.ended, other.ended);
    freeze_report::add_distinct(&mut all.remaining, other.remaining);
    all.waiters_total += other.waiters_total;
    all.keys_total += other.keys_total;
    all.queues.extend(other.queues);
    all
}

fn describe_missing_freeze(scope: &FreezeScope, id: Option<&str>, thawed: &Thawed) -> String {
    if let Some(id) = id {
        return format!(
            "nothing was changed because no freeze of exactly these keys has ID {id}; see `ticketlock freezes`"
        );
    }

    let single_key = FreezeScope::Key(scope.text().to_owned());
    let way_out = if thawed.remaining.iter().any(|other| other.scope == single_key) {
        format!(
            "To lift the freeze on this exact key, run: {}",
            commands::thaw_key(scope.text())
        )
    } else {
        "To release a manual hold, use `ticketlock release`".to_owned()
    };
    format!(
        "nothing was changed because no freeze exactly matches this prefix or key; see `ticketlock freezes`. {way_out}"
    )
}

fn report_queues(thawed: &Thawed) {
    for queue in &thawed.queues {
        let when = if thawed.waiters_total == 0 {
            "once no freeze blocks them"
        } else if queue.holders_total > 0 {
            "once no holder blocks them"
        } else {
            "now"
        };
        let key = shown_key(&queue.key);
        print_message(&format!(
            "{key}: these requests will proceed {when}:{}",
            followers::lines(queue, None)
        ));
    }
}

fn describe_thaw(thawed: &Thawed) -> String {
    let done = match thawed.remaining.len() as u64 {
        0 => "thawed".to_owned(),
        LISTED_MAX.. => "lifted the freeze, leaving many other freezes; `ticketlock freezes` lists them all".to_owned(),
        remaining => format!("lifted the freeze, leaving {}", counted(remaining, "other freeze")),
    };
    if thawed.waiters_total == 0 {
        return done;
    }
    let requests = counted(thawed.waiters_total, "waiting request");
    let keys = counted(thawed.keys_total, "key");
    let unheld = thawed.queues.iter().filter(|queue| queue.holders_total == 0);
    if unheld.count() as u64 == thawed.keys_total {
        format!("{done}; {requests} for {keys} will now proceed in queue order")
    } else {
        format!("{done}; {requests} for {keys} will proceed once no holder blocks them")
    }
}

/// Says what to do about the partitions in which the action has failed. `state` describes their keys.
fn report_missed<T>(results: &PartitionResults<T>, state: &str) {
    if results.failure_code.is_some() {
        print_message(&printable(&format!(
            "the keys in these partitions {state}: {}. Fix the cause and rerun the command, or run it on a server of \
             each of them with --this-partition",
            results.missed.join(", ")
        )));
    }
}

/// Restricts a success message to the partitions in which the action took effect.
fn qualified(message: String, missed: &[String]) -> String {
    match missed {
        [] => message,
        missed => format!("{message} (not in these partitions: {})", missed.join(", ")),
    }
}

pub async fn list(args: FreezesArgs) -> anyhow::Result<ExitCode> {
    args.literal.check_listed_prefix(&args.prefix)?;
    let (freezes, scope) = connect_without_owner(&args.server).await?.freezes(&args.prefix).await?;
    print_scope(scope.as_ref());

    if args.output == Format::Json {
        for freeze in &freezes {
            print_json(&freeze_json(freeze))?;
        }
        return Ok(ExitCode::SUCCESS);
    }

    let mut rows = vec![header(&["KEYS", "UNTIL", "BY", "REASON", "ID"])];
    for freeze in &freezes {
        rows.push(vec![
            scope_text(&freeze.scope),
            time_text(freeze.until),
            printable(&freeze.by),
            printable(&freeze.reason),
            printable(&freeze.id),
        ]);
    }
    write!(std::io::stdout().lock(), "{}", table(&rows))?;
    Ok(ExitCode::SUCCESS)
}
