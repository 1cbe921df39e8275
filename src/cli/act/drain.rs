//! The subcommand `ticketlock drain`, which stops a server.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::Pid;
use serde_json::json;
use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Drained, Error};
use tokio::time::sleep;

use crate::cli::args::DrainArgs;
use crate::cli::client::operator_builder;
use crate::cli::output::Format;
use crate::cli::system;

/// How often to check whether the server still responds.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Stops a server, and returns when it has exited.
pub async fn run(args: DrainArgs) -> anyhow::Result<ExitCode> {
    let endpoints = &args.connection.server.endpoint;
    if endpoints.len() != 1 {
        let problem =
            "--endpoint lists multiple servers, but `ticketlock drain` stops only one; specify a single endpoint";
        return Err(Error::Argument(problem.to_owned()).into());
    }

    // Do not follow a standby's redirect, which would stop the active server instead.
    let client = operator_builder(&args.connection)
        .accept_standby(true)
        .connect()
        .await?;
    let by = client.owner().to_owned();
    let requested_at = BootClock.now();
    let drained = client.drain(&args.reason, &by).await?;
    wait_for_exit(&client, &drained, requested_at).await?;

    let kept = drained.kept;
    let mut stdout = std::io::stdout().lock();
    match args.output {
        Format::Json => writeln!(stdout, "{}", json!({ "locks_kept": kept }))?,
        Format::Table if kept => writeln!(stdout, "stopped; locks and queues are persisted in the store")?,
        Format::Table => writeln!(
            stdout,
            "stopped; all locks were lost because the server uses the memory store"
        )?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the process of the drained server has exited. `requested_at` is the time of the request on the boot
/// clock.
async fn wait_for_exit(client: &Client, drained: &Drained, requested_at: Duration) -> anyhow::Result<()> {
    if ticketlock::internals::system::process::pid_space().is_some_and(|space| space == drained.pid_space)
        && let Some(pid) = i32::try_from(drained.pid).ok().and_then(Pid::from_raw)
    {
        return system::wait_for_exit(pid).await;
    }
    // The server runs on another machine or in another container. It has exited when nothing responds at its address,
    // or when the server there was started after the request.
    while client
        .server_info()
        .await
        .is_ok_and(|info| info.uptime >= BootClock.now() - requested_at)
    {
        sleep(CHECK_EVERY).await;
    }
    Ok(())
}
