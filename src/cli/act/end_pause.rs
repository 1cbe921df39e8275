//! The `end-pause` subcommand, which resumes grants before all leases that the server may have lost have expired.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use serde_json::json;

use super::action::{as_operator, confirm, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::exit;
use crate::cli::output::json::ms;
use crate::cli::output::{Format, short_duration};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    ticketlock end-pause --reason \"the migration is stopped\"\n\n\
    First stop every \"forgotten holder\" logged by the server that began the pause, or all holders if it logged \
    none or was a standby. Otherwise, two clients can hold the same lock. Requires the `revoke` permission for all keys.\n\n\
    Exit status: 0 grants resumed, 75 grants were not paused, 69 server unavailable.")]
pub struct EndPauseArgs {
    /// Reason to record in the audit log.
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

pub async fn run(args: EndPauseArgs) -> anyhow::Result<ExitCode> {
    let question = "Grants will resume, including for keys that forgotten holders may still be using. Have you stopped those \
         holders?";
    if !args.yes && std::io::stdin().is_terminal() && !confirm(question)? {
        return Ok(ExitCode::FAILURE);
    }

    let (left, server) = as_operator(&args.connection, async |client| {
        let left = client.end_pause(&args.reason, client.owner()).await?;
        Ok((left, client.server_url()))
    })
    .await?;

    let (message, code) = match left {
        Some(left) => (format!("resumed grants {} early", short_duration(left)), 0),
        None => (
            "nothing was changed because grants are not paused on this server. To lift a freeze, use `ticketlock \
             thaw`"
                .to_owned(),
            exit::NOT_ACQUIRED,
        ),
    };
    let object = json!({ "server": server, "ended": left.is_some(), "pause_left_ms": left.map(ms) });
    print_result(args.output, &server, &message, &object, code)
}
