//! The subcommands `freeze`, `thaw` and `freezes`, and `promote`, which lets one request through.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock::config::values::parse_positive;
use ticketlock_client::{FreezeScope, PartitionScope};

use super::action::{as_operator, print_result};
use crate::cli::args::connection::{ConnectionArgs, ServerArgs};
use crate::cli::args::key_completion::complete_keys;
use crate::cli::client::connect_without_owner;
use crate::cli::exit;
use crate::cli::output::{
    Format, describe_freeze, freeze_json, header, print_json, print_message, print_scope, printable, shown_key, table,
    time_text, with_field,
};

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct ScopeArgs {
    /// Start of the keys, such as `deploy/`. They need not exist yet.
    #[arg(value_parser = parse_prefix, add = ArgValueCompleter::new(complete_keys))]
    prefix: Option<String>,
    /// Exactly this key, instead of all that start with PREFIX.
    #[arg(long, add = ArgValueCompleter::new(complete_keys))]
    key: Option<String>,
    /// All keys of the server.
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
        "" => Err("the prefix is empty; if it comes from a variable, check that. For all keys, use --all"),
        text => Ok(text.to_owned()),
    }
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  ticketlock freeze deploy/ --for 3d --reason \"release 4.2\"\n\n\
    Holders finish their work, and waiting clients keep their places. To change the end or the reason, repeat the command."
)]
pub struct FreezeArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Time from now until the end, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    /// Reason, which waiting clients see and the server writes to its log.
    #[arg(long)]
    reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 thawed, 75 there is no such freeze, 69 server unavailable.")]
pub struct ThawArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Reason, which the server writes to its log.
    #[arg(long, default_value = "")]
    reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub struct FreezesArgs {
    /// List only freezes that contain a key that starts with this text. Default: all freezes.
    #[arg(default_value = "", add = ArgValueCompleter::new(complete_keys))]
    prefix: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "The request still waits for the present holders.\n\n\
    Exit status: 0 promoted, 75 no client waits with this ticket, 69 server unavailable.")]
pub struct PromoteArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    /// Ticket of the waiting client, as `show` prints it.
    #[arg(long)]
    ticket: u64,
    /// Reason, which the other waiting clients see and the server writes to its log.
    #[arg(long)]
    reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

pub async fn freeze(args: FreezeArgs) -> anyhow::Result<ExitCode> {
    let scope = args.scope.into_scope();
    let (freeze, partitions) = as_operator(&args.connection, async |client| {
        client.freeze(&scope, args.duration, &args.reason, client.owner()).await
    })
    .await?;
    if matches!(&scope, FreezeScope::Key(key) if key.ends_with(['/', '*'])) {
        print_message(
            "warning: this only freezes the key with exactly this name. For the keys below it, leave out --key and any *",
        );
    }
    let others = warn_about_other_partitions(partitions, "are NOT frozen");
    let object = with_field(freeze_json(&freeze), "other_partitions", Some(others));
    let message = format!("frozen until {}", time_text(freeze.until));
    print_result(args.output, &scope_text(&scope), &message, &object, 0)
}

pub async fn thaw(args: ThawArgs) -> anyhow::Result<ExitCode> {
    let scope = args.scope.into_scope();
    let thawed = as_operator(&args.connection, async |client| {
        client.thaw(&scope, &args.reason, client.owner()).await
    })
    .await?;
    for other in &thawed.remaining {
        print_message(&printable(&format!(
            "{}: still {}",
            scope_text(&other.scope),
            describe_freeze(other)
        )));
    }
    let others = warn_about_other_partitions(thawed.scope, "may still be frozen");
    let object = json!({
        "prefix": scope.text(),
        "thawed": thawed.was_frozen,
        "remaining": Vec::from_iter(thawed.remaining.iter().map(freeze_json)),
        "other_partitions": others,
    });
    let (message, code) = match thawed.was_frozen {
        true => ("thawed", 0),
        false => (
            "nothing was changed, because there is no freeze of exactly these keys: see `ticketlock freezes`",
            exit::NOT_ACQUIRED,
        ),
    };
    print_result(args.output, &scope_text(&scope), message, &object, code)
}

/// Warns about the keys that the command has not reached, and returns their partitions.
fn warn_about_other_partitions(scope: Option<PartitionScope>, state: &str) -> Vec<String> {
    let others = scope.map(|scope| scope.other_partitions).unwrap_or_default();
    if !others.is_empty() {
        print_message(&format!(
            "warning: some of these keys belong to other partitions, and {state}. Repeat the command with an --endpoint of each of them: {}",
            others.join(", ")
        ));
    }
    others
}

pub async fn list(args: FreezesArgs) -> anyhow::Result<ExitCode> {
    let (freezes, scope) = connect_without_owner(&args.server).await?.freezes(&args.prefix).await?;
    print_scope(scope.as_ref());
    if args.output == Format::Json {
        for freeze in &freezes {
            print_json(&freeze_json(freeze))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = vec![header(&["KEYS", "UNTIL", "BY", "REASON"])];
    for freeze in &freezes {
        rows.push(vec![
            scope_text(&freeze.scope),
            time_text(freeze.until),
            printable(&freeze.by),
            printable(&freeze.reason),
        ]);
    }
    write!(std::io::stdout().lock(), "{}", table(&rows))?;
    Ok(ExitCode::SUCCESS)
}

pub async fn promote(args: PromoteArgs) -> anyhow::Result<ExitCode> {
    let key = &args.key;
    let ticket = args.ticket;
    let promoted = as_operator(&args.connection, async |client| {
        client.promote(key, ticket, &args.reason, client.owner()).await
    })
    .await?;
    let (owner, is_held) = match promoted {
        Some((promotion, is_held)) => (Some(promotion.owner), is_held),
        None => (None, false),
    };
    let message = match &owner {
        Some(owner) if is_held => format!("ticket {ticket} of {owner} has the lock now"),
        Some(owner) => format!("ticket {ticket} of {owner} is next"),
        None => format!("no client waits with ticket {ticket}; nothing was changed"),
    };
    let code = if owner.is_some() { 0 } else { exit::NOT_ACQUIRED };
    let object = json!({ "key": key, "ticket": ticket, "promoted": owner.is_some(), "owner": owner, "held": is_held });
    print_result(args.output, key, &message, &object, code)
}

fn scope_text(scope: &FreezeScope) -> String {
    match scope {
        FreezeScope::Key(key) => format!("{} (only this key)", shown_key(key)),
        _ if scope.text().is_empty() => "(all keys)".to_owned(),
        _ => shown_key(scope.text()),
    }
}
