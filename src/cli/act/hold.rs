//! The subcommands `hold`, `extend` and `release`, for locks that people take by hand.

use std::process::ExitCode;
use std::time::Duration;

use clap_complete::engine::ArgValueCompleter;
use serde_json::json;
use ticketlock::config::values::parse_positive;

use super::action::{as_operator, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::key_completion::complete_keys;
use crate::cli::args::mix_ups::counterpart;
use crate::cli::exit;
use crate::cli::output::{Format, print_message, shell_word, time_text};

#[derive(Debug, clap::Args)]
pub struct ManualArgs {
    /// Key of the lock, as in `ticketlock lock KEY`.
    #[arg(add = ArgValueCompleter::new(complete_keys))]
    key: String,
    /// Reason, which other users see and the server writes to its audit log.
    #[arg(long)]
    reason: String,
    /// Format of the output.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  ticketlock hold deploy/web --for 3d --reason \"we move to another building\"\n\n\
    If the key is in use, the request waits in its queue, and the command returns at once. A restart of the server keeps the end."
)]
pub struct HoldArgs {
    /// Time from now until the end, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    #[command(flatten)]
    pub manual: ManualArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 changed, 75 not found, 69 server unavailable.")]
pub struct ExtendArgs {
    /// Time from now until the new end, up to 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive)]
    duration: Duration,
    #[command(flatten)]
    pub target: ReleaseArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: 0 changed, 75 not found, 69 server unavailable.")]
pub struct ReleaseArgs {
    /// Ticket that `hold` has printed. Only needed if the key was taken by hand several times.
    #[arg(long)]
    ticket: Option<u64>,
    #[command(flatten)]
    pub manual: ManualArgs,
}

pub async fn hold(HoldArgs { duration, manual }: HoldArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = &manual;
    let hold = as_operator(connection, async |client| {
        client.hold(key, duration, reason, client.owner()).await
    })
    .await?;

    if key.ends_with(['/', '*']) {
        print_message(&format!(
            "warning: this only holds the key with exactly this name, and not the keys below it. To stop those, use: ticketlock freeze {} \
             --at-least --for DURATION --reason REASON",
            shell_word(key.trim_end_matches('*'))
        ));
    }

    let ticket = hold.ticket;
    let until = time_text(hold.until);
    let state = if hold.is_held {
        "held"
    } else {
        "not free, so this request waits in the queue, and is then held"
    };
    let object = json!({ "key": key, "ticket": ticket, "held": hold.is_held, "until": until });
    let message = format!("{state} until {until}, ticket {ticket}");
    print_result(*output, key, &message, &object, 0)
}

pub async fn extend(ExtendArgs { duration, target }: ExtendArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = &target.manual;
    let until = as_operator(connection, async |client| {
        client
            .extend_hold(key, target.ticket, duration, reason, client.owner())
            .await
    })
    .await?;

    let until = until.map(time_text);
    let object = json!({ "key": key, "until": until });
    match until {
        Some(until) => print_result(*output, key, &format!("ends at {until}"), &object, 0),
        None => print_result(*output, key, &not_found("extend"), &object, exit::NOT_ACQUIRED),
    }
}

pub async fn release(ReleaseArgs { ticket, manual }: ReleaseArgs) -> anyhow::Result<ExitCode> {
    let ManualArgs {
        key,
        reason,
        output,
        connection,
    } = &manual;
    let released = as_operator(connection, async |client| {
        client.release_hold(key, ticket, reason, client.owner()).await
    })
    .await?;

    let (message, code) = if released {
        // The response does not say whether the hold had the lock, or still waited for it.
        ("the hold has ended".to_owned(), 0)
    } else {
        (not_found("release"), exit::NOT_ACQUIRED)
    };
    let object = json!({ "key": key, "released": released });
    print_result(*output, key, &message, &object, code)
}

fn not_found(subcommand: &str) -> String {
    format!(
        "nothing was changed, because the key has no such hold by hand. If it has several, choose one with --ticket: `ticketlock show` has \
         their numbers. {}",
        counterpart(subcommand).unwrap_or_default()
    )
}
