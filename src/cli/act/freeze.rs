//! The subcommands `freeze`, `thaw` and `freezes`.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock::internals::config::values::parse_positive;
use ticketlock_client::{FreezeScope, PartitionScope, Thawed};

use super::action::{as_operator, print_result};
use super::{followers, freeze_report};
use crate::cli::args::connection::{ConnectionArgs, ServerArgs};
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

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct ScopeArgs {
    /// Key prefix, such as `deploy/`. The keys need not exist yet.
    #[arg(value_parser = parse_prefix, add = ArgValueCompleter::new(complete_keys))]
    prefix: Option<String>,
    /// Match this exact key instead of a prefix.
    #[arg(long, add = ArgValueCompleter::new(complete_keys))]
    key: Option<String>,
    /// Match all keys on the server.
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
    also waits; use `ticketlock promote` to let it through. A new freeze replaces an existing freeze of the same \
    keys, but is rejected if it would expire earlier.\n\n\
    Exit status: 0 frozen, 64 rejected, 69 server unavailable.")]
pub struct FreezeArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    end: EndArgs,
    /// Keep an existing freeze of the same keys if it expires later, instead of failing.
    #[arg(long, conflicts_with_all = ["no_replace", "shorten"])]
    at_least: bool,
    /// Replace an existing freeze of the same keys even if it expires later.
    #[arg(long)]
    shorten: bool,
    /// Fail instead of replacing a freeze of the same keys that has a different operator or reason.
    #[arg(long)]
    no_replace: bool,
    #[command(flatten)]
    literal: LiteralArg,
    /// Reason, shown to waiting clients and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Output format.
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
    /// Reason to record in the audit log.
    #[arg(long, default_value = "")]
    reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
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

    let frozen = as_operator(&args.connection, async |client| {
        let duration = args.end.time_left();
        let (reason, by) = (&args.reason, client.owner());
        if args.at_least {
            client.freeze_at_least(&scope, duration, reason, by).await
        } else if args.shorten {
            client
                .shorten_freeze(&scope, duration, args.no_replace, reason, by)
                .await
        } else if args.no_replace {
            client.freeze_no_replace(&scope, duration, reason, by).await
        } else {
            client.freeze(&scope, duration, reason, by).await
        }
    })
    .await?;

    for note in freeze_report::notes(&frozen) {
        print_message(&note);
    }
    let others = warn_about_other_partitions(frozen.scope.clone(), "are NOT frozen");

    let object = with_field(freeze_report::json(&frozen), "other_partitions", Some(others));
    print_result(
        args.output,
        &scope_text(&scope),
        &freeze_report::summary(&frozen),
        &object,
        0,
    )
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
    let others = warn_about_other_partitions(thawed.scope.clone(), "may still be frozen");

    let object = json!({
        "prefix": scope.text(),
        "thawed": thawed.was_frozen,
        "ended": Vec::from_iter(thawed.ended.iter().map(freeze_json)),
        "remaining": Vec::from_iter(thawed.remaining.iter().map(freeze_json)),
        "other_partitions": others,
        "waiters_total": thawed.waiters_total,
        "keys_total": thawed.keys_total,
        "queues": Vec::from_iter(thawed.queues.iter().map(detailed_info_json)),
    });
    let (message, code) = match thawed.was_frozen {
        true => (describe_thaw(&thawed), 0),
        false => (describe_missing_freeze(&scope, &thawed), exit::NOT_ACQUIRED),
    };
    let code = print_result(args.output, &scope_text(&scope), &message, &object, code)?;
    if args.output == Format::Table {
        report_ended(&thawed);
        report_queues(&thawed);
    }
    Ok(code)
}

fn describe_missing_freeze(scope: &FreezeScope, thawed: &Thawed) -> String {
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

fn report_ended(thawed: &Thawed) {
    for freeze in &thawed.ended {
        print_message(&format!(
            "previously {}\n  To restore that freeze: {}",
            describe_freeze(freeze),
            commands::undo_thaw(freeze)
        ));
    }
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
    if thawed.waiters_total == 0 {
        return "thawed".to_owned();
    }
    let requests = counted(thawed.waiters_total, "waiting request");
    let keys = counted(thawed.keys_total, "key");
    format!("thawed; {requests} for {keys} will now proceed in queue order")
}

/// Warns if some matching keys belong to other partitions, which the action did not affect. Returns those partitions.
fn warn_about_other_partitions(scope: Option<PartitionScope>, state: &str) -> Vec<String> {
    let others = scope.map(|scope| scope.other_partitions).unwrap_or_default();
    if !others.is_empty() {
        print_message(&format!(
            "warning: some of these keys belong to other partitions and {state}. Rerun the command with --endpoint \
             set to a server of each of these partitions: {}",
            others.join(", ")
        ));
    }
    others
}

pub async fn list(args: FreezesArgs) -> anyhow::Result<ExitCode> {
    args.literal.check_prefix(&args.prefix)?;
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
