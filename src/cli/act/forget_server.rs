//! The `forget-server` subcommand, which removes a retired server from the list that `health` shows.

use std::process::ExitCode;

use serde_json::json;

use super::action::{as_operator, print_result};
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::exit;
use crate::cli::output::Format;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    ticketlock forget-server locks2:8476\n\n\
    A server that has stopped stays listed for a day, and raises TicketlockStandbyNotReady. Requires the `revoke` permission for all \
    keys.\n\n\
    Exit status: 0 removed, 75 no such server is stopped or missing, 69 server unavailable.")]
pub struct ForgetServerArgs {
    /// The retired server's host or address, as `ticketlock health` shows it.
    #[arg(value_name = "SERVER")]
    name: String,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

pub async fn run(args: ForgetServerArgs) -> anyhow::Result<ExitCode> {
    let hosts = as_operator(&args.connection, async |client| {
        client.forget_server(&args.name, client.owner()).await
    })
    .await?;

    let (message, code) = if hosts.is_empty() {
        let problem = "nothing was removed because `ticketlock health` lists no STOPPED or MISSING server with this host \
                       or address; pass it as `health` shows it, including the port";
        (problem, exit::NOT_ACQUIRED)
    } else {
        ("removed from the list of servers", 0)
    };
    print_result(args.output, &args.name, message, &json!({ "removed": hosts }), code)
}
