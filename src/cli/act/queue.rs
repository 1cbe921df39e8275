//! The `promote` and `cancel` subcommands, which move a waiter to the front of the queue or remove it.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock_client::{Error, Promoted, Waiter};

use super::action::{as_operator, confirm, print_result, read_state};
use super::followers;
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::client::connect;
use crate::cli::exit;
use crate::cli::output::jobs::StalledJob;
use crate::cli::output::json::{detailed_info_json, freeze_json, waiter_json};
use crate::cli::output::{
    Format, commands, counted, describe_freeze, names_and_more, or_another_client, print_message, printable,
    quoted_name,
};

/// Bound: waiters listed in one message.
const NAMED_MAX: usize = 20;

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct WaiterArgs {
    /// Select the waiter by ticket number, as printed by `show`.
    #[arg(long)]
    ticket: Option<u64>,
    /// Select the waiter by owner name, with or without its identity prefix. The owner must have exactly one request
    /// waiting for the key.
    #[arg(long, value_name = "OWNER")]
    waiter: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example (deploy a hotfix, and block other deployments until it is merged):\n  \
    ticketlock freeze --key deploy/web --at-least --for 30d --reason \"main lacks the fix\"\n  \
    ticketlock promote deploy/web --waiter hotfix --reason \"the login is broken\"\n  \
    ticketlock thaw --key deploy/web --reason \"main has the fix\"\n\n\
    The request still waits for the current holders.\n\n\
    Exit status: 0 promoted, 75 no such waiter, 64 --waiter is ambiguous, 69 server unavailable."
)]
pub struct PromoteArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    #[command(flatten)]
    waiter: WaiterArgs,
    /// Also cancel the requests that were queued before this one, except for manual holds.
    #[arg(long)]
    skip_overtaken: bool,
    /// Reason, shown to the other waiting clients and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 cancelled, 75 no such waiter, 64 --waiter is ambiguous, 69 server unavailable.\n\
         On a terminal, the command asks for confirmation."
)]
pub struct CancelArgs {
    /// Lock key.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    #[command(flatten)]
    waiter: WaiterArgs,
    /// Reason, shown to the cancelled client and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The waiter that `--ticket` or `--waiter` selects.
enum Selection {
    Ticket(u64),
    /// No waiter has the owner given in `--waiter`. Contains the error message, which lists the current waiters.
    Missing(String),
}

impl WaiterArgs {
    /// Finds the ticket. Returns an error if the owner is ambiguous.
    async fn select(&self, connection: &ConnectionArgs, key: &str) -> anyhow::Result<Selection> {
        let Some(name) = &self.waiter else {
            return Ok(Selection::Ticket(self.ticket.unwrap_or_default()));
        };

        let info = connect(connection).await?.get(key).await;
        let info = info.context("--waiter: failed to read the queue")?;
        if info.waiters_total > info.waiters.len() as u64 {
            let problem = "--waiter: the queue is too long to search by owner; use --ticket instead";
            return Err(Error::Argument(problem.to_owned()).into());
        }

        let mut matches = Vec::from_iter(info.waiters.iter().filter(|waiter| waiter.owner == *name));
        if matches.is_empty() {
            matches.extend(
                info.waiters
                    .iter()
                    .filter(|waiter| without_identity(&waiter.owner) == name),
            );
        }

        match matches.as_slice() {
            [only] => Ok(Selection::Ticket(only.ticket)),
            [] if info.waiters.is_empty() => {
                Ok(Selection::Missing("the queue is empty; nothing was changed".to_owned()))
            }
            [] => Ok(Selection::Missing(format!(
                "no waiter has the owner {}; nothing was changed. Current waiters: {}",
                quoted_name(name),
                name_waiters(&info.waiters, info.waiters_total)
            ))),
            several => {
                let candidates = name_waiters(several.iter().copied(), several.len() as u64);
                let problem = format!(
                    "--waiter: {} has multiple queued requests; select one with --ticket: {candidates}",
                    quoted_name(name)
                );
                Err(Error::Argument(problem).into())
            }
        }
    }
}

/// Strips the `IDENTITY/` prefix that a server with an access file adds to the owner name that a client chose.
fn without_identity(owner: &str) -> &str {
    owner.split_once('/').map_or(owner, |(_, name)| name)
}

/// Lists up to [`NAMED_MAX`] waiters with their tickets, and says how many of `total` are omitted.
fn name_waiters<'a>(waiters: impl IntoIterator<Item = &'a Waiter>, total: u64) -> String {
    let mut names = Vec::new();
    for waiter in waiters.into_iter().take(NAMED_MAX) {
        names.push(format!(
            "{} (ticket {})",
            or_another_client(&waiter.owner),
            waiter.ticket
        ));
    }
    printable(&names_and_more(names, total))
}

fn no_such_ticket(ticket: u64) -> String {
    format!("no waiter has ticket {ticket}; nothing was changed")
}

pub async fn promote(args: PromoteArgs) -> anyhow::Result<ExitCode> {
    let key = &args.key;
    let report_failure = |ticket: Option<u64>, message: &str| {
        let object = json!({ "key": key, "ticket": ticket, "promoted": false, "owner": null, "held": false });
        print_result(args.output, key, message, &object, exit::NOT_ACQUIRED)
    };

    let ticket = match args.waiter.select(&args.connection, key).await? {
        Selection::Ticket(ticket) => ticket,
        Selection::Missing(message) => return report_failure(None, &message),
    };
    let promoted = as_operator(&args.connection, async |client| {
        if args.skip_overtaken {
            client
                .promote_skip_overtaken(key, ticket, &args.reason, client.owner())
                .await
        } else {
            client.promote(key, ticket, &args.reason, client.owner()).await
        }
    })
    .await?;
    let Some(promoted) = promoted else {
        return report_failure(Some(ticket), &no_such_ticket(ticket));
    };

    let owner = &promoted.promotion.owner;
    let state = if promoted.is_held {
        "now holds the lock"
    } else {
        "is next in the queue"
    };
    let message = format!("ticket {ticket} ({}) {state}", or_another_client(owner));
    let object = json!({
        "key": key,
        "ticket": ticket,
        "promoted": true,
        "owner": owner,
        "held": promoted.is_held,
        "overtaken": Vec::from_iter(promoted.overtaken.iter().map(waiter_json)),
        "overtaken_total": promoted.overtaken_total,
        "skipped_total": promoted.skipped_total,
        "queue": promoted.queue.as_ref().map(detailed_info_json),
        "key_freeze": promoted.key_freeze.as_ref().map(freeze_json),
    });
    let code = print_result(args.output, key, &message, &object, 0)?;

    report_other_requests(&promoted);
    report_protection(key, &promoted);
    if !promoted.is_held {
        report_stalled_holders(&args.connection, key).await;
    }
    Ok(code)
}

/// Prints the requests that a promotion cancelled, and those that will run after the promoted one.
fn report_other_requests(promoted: &Promoted) {
    if promoted.skipped_total > 0 {
        print_message(&format!(
            "cancelled {}: {}",
            counted(promoted.skipped_total, "overtaken request"),
            name_waiters(&promoted.overtaken, promoted.skipped_total)
        ));
    }

    let following = match &promoted.queue {
        Some(queue) => followers::lines(queue, Some(promoted.promotion.ticket)),
        // The server hides the queue from this user.
        None if promoted.overtaken_total > promoted.skipped_total => {
            let remaining = promoted.overtaken.iter().skip(promoted.skipped_total as usize);
            let names = name_waiters(remaining, promoted.overtaken_total - promoted.skipped_total);
            format!(" {names}, and any later requests")
        }
        None => String::new(),
    };
    if !following.is_empty() {
        print_message(&format!(
            "these requests will run after the promoted one, once no freeze blocks them:{following}"
        ));
    }
}

/// Prints the freeze that keeps later deployments from overwriting a promoted hotfix, or suggests one if there is none.
fn report_protection(key: &str, promoted: &Promoted) {
    let has_pool = promoted.queue.as_ref().is_some_and(|queue| queue.has_pool);
    match &promoted.key_freeze {
        _ if has_pool => {}
        Some(freeze) => print_message(&format!(
            "the key remains {}\n  When other deployments may replace this one, run: {} --id {}",
            describe_freeze(freeze),
            commands::thaw_key(key),
            freeze.id
        )),
        None => print_message(&format!(
            "if this is a hotfix or a rollback, the next deployment will replace it.\n  \
             To block deployments until the change is on the main branch: {}",
            commands::freeze_key(key)
        )),
    }
}

/// Prints the holders that cannot finish because they are waiting for a frozen key. Prints nothing if this client may
/// not inspect them.
async fn report_stalled_holders(connection: &ConnectionArgs, key: &str) {
    if let Ok(client) = connect(connection).await
        && let Ok(explanation) = client.explain_wait(key).await
    {
        for job in StalledJob::find_all(&explanation) {
            print_message(&job.describe());
        }
    }
}

pub async fn cancel(args: CancelArgs) -> anyhow::Result<ExitCode> {
    let key = &args.key;
    let ticket = match args.waiter.select(&args.connection, key).await? {
        Selection::Ticket(ticket) => ticket,
        Selection::Missing(message) => {
            let object = json!({ "key": key, "ticket": null, "cancelled": false, "owner": null });
            return print_result(args.output, key, &message, &object, exit::NOT_ACQUIRED);
        }
    };

    if !args.yes && std::io::stdin().is_terminal() {
        let state = read_state(&args.connection, key).await;
        let waiters = state.map(|info| info.waiters).unwrap_or_default();
        let waiter = waiters.iter().find(|waiter| waiter.ticket == ticket);
        let owner = waiter.map_or("an unknown client", |waiter| &waiter.owner);
        if !confirm(&format!("Cancel ticket {ticket} ({owner}) in the queue for {key}?"))? {
            return Ok(ExitCode::FAILURE);
        }
    }

    let owner = as_operator(&args.connection, async |client| {
        client.cancel_ticket(key, ticket, &args.reason, client.owner()).await
    })
    .await?;

    let (message, code) = match &owner {
        Some(owner) => (format!("cancelled ticket {ticket} ({owner})"), 0),
        None => (no_such_ticket(ticket), exit::NOT_ACQUIRED),
    };
    let object = json!({ "key": key, "ticket": ticket, "cancelled": owner.is_some(), "owner": owner });
    print_result(args.output, key, &message, &object, code)
}
